//! The access lines of refused logins.
//!
//! Programs such as fail2ban block the addresses in these lines. A line therefore has no text that a client chooses, and
//! the filter in the manual depends on the order of its first fields.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::source::source_of;

/// The time for which the two limits apply.
const WINDOW: Duration = Duration::from_secs(10);

/// The most lines for one IPv4 address or IPv6 /64, so that its flood hides no other client.
const SOURCE_LINES_MAX: u32 = 30;

/// The most lines for all clients. This also limits the number of remembered addresses.
const LINES_MAX: u32 = 1000;

/// What a refused client has presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secret {
    /// Nothing that the listener compares. Many clients send their secret only after such a refusal.
    Missing,
    Wrong,
}

impl Secret {
    pub fn wrong_if(is_wrong: bool) -> Self {
        if is_wrong { Self::Wrong } else { Self::Missing }
    }
}

/// One refusal.
pub struct RefusedLogin<'a> {
    pub secret: Secret,
    pub client: Option<IpAddr>,
    pub listen: &'a dyn Display,
    /// The name and path of the site, as in the config.
    pub site: Option<&'a str>,
    pub trace: Option<TraceId>,
}

/// Logs the refused logins of one listener. Each kind of [`Secret`] has its own limits, so that requests without a secret
/// cannot hide guesses.
#[derive(Debug)]
pub struct LoginLog {
    /// The kind of the ingress, or `admin`.
    listener: &'static str,
    missing: Mutex<LineBudget>,
    wrong: Mutex<LineBudget>,
}

impl LoginLog {
    pub fn new(listener: &'static str) -> Self {
        Self {
            listener,
            missing: Mutex::default(),
            wrong: Mutex::default(),
        }
    }

    pub fn record(&self, login: &RefusedLogin<'_>) {
        let (secret, budget) = match login.secret {
            Secret::Missing => ("missing", &self.missing),
            Secret::Wrong => ("wrong", &self.wrong),
        };
        let Some(suppressed) = budget.lock().take(login.client, Instant::now()) else {
            return;
        };
        tracing::info!(
            target: "access",
            kind = "login",
            secret,
            client = login.client.map(|client| display(client.to_canonical())),
            result = Reason::NotAllowed.as_str(),
            listener = self.listener,
            listen = %login.listen,
            site = login.site,
            trace = login.trace.map(display),
            suppressed = (suppressed > 0).then_some(suppressed),
            "login"
        );
    }
}

/// The lines of the current window.
#[derive(Debug, Default)]
struct LineBudget {
    began: Option<Instant>,
    lines: u32,
    by_source: BTreeMap<Option<IpAddr>, u32>,
    suppressed: u64,
}

impl LineBudget {
    /// If the client gets a line, returns how many refusals have had none since the previous line.
    fn take(&mut self, client: Option<IpAddr>, now: Instant) -> Option<u64> {
        if self.began.is_none_or(|began| now - began >= WINDOW) {
            (self.began, self.lines) = (Some(now), 0);
            self.by_source.clear();
        }
        if self.lines < LINES_MAX {
            let of_source = self.by_source.entry(client.map(source_of)).or_default();
            if *of_source < SOURCE_LINES_MAX {
                *of_source += 1;
                self.lines += 1;
                return Some(std::mem::take(&mut self.suppressed));
            }
        }
        self.suppressed += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn a_flood_from_one_network_hides_no_other_client() {
        let (mut budget, now) = (LineBudget::default(), Instant::now());
        let hosts = (0..5000).map(|host| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host));
        let lines = hosts.filter_map(|host| budget.take(Some(host.into()), now));
        assert_eq!(lines.count(), 30);
        let other = Some(Ipv4Addr::new(192, 0, 2, 1).into());
        assert_eq!(budget.take(other, now), Some(4970));
        assert_eq!(budget.take(other, now), Some(0));
    }

    #[test]
    fn a_flood_from_many_addresses_is_bounded_in_each_window() {
        let (mut budget, now) = (LineBudget::default(), Instant::now());
        for (now, suppressed) in [(now, 0), (now + WINDOW, 4000)] {
            let hosts = (0..5000).map(Ipv4Addr::from_bits);
            let lines: Vec<_> = hosts
                .filter_map(|host| budget.take(Some(host.into()), now))
                .collect();
            assert_eq!((lines.len(), lines[0]), (1000, suppressed));
            assert_eq!(budget.by_source.len(), 1000);
        }
    }
}
