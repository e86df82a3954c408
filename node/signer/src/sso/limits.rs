//! The limits of logins. Those of one client are lower than those of all, so that it cannot lock out the others.

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use http::header::FORWARDED;
use http::{HeaderMap, StatusCode};
use mesh_agent::extension::RequestError;
use mesh_proto::principal::Principal;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::registration::ClientKind;

/// A login makes three connections, and an office can have one address.
const CLIENT_PER_SECOND_MAX: u32 = 30;
const CLIENT_CONNECTIONS_MAX: u32 = 32;
/// A browser opens a folder of bookmarks at once, and the login of each tab makes two requests.
const BROWSER_PER_SECOND_MAX: u32 = 2 * CLIENT_CONNECTIONS_MAX;
/// The requests of a client in a minute that may fail before a provider confirms an account. Each can cost a request to
/// the provider, which limits those too, and a line in the log.
const CLIENT_FAILURES_MAX: u32 = 30;

const ALL_PER_SECOND_MAX: u32 = 200;

/// The origin of a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Client {
    /// The visitor of a site. One host has all addresses of an IPv6 network, so only the first 64 bits count.
    Address(IpAddr),
    Principal(Principal),
}

impl Client {
    /// Only an ingress is believed. It appends the last element of `Forwarded`.
    pub(super) fn of(principal: &Principal, headers: &HeaderMap) -> Self {
        let address = || {
            let header = headers.get_all(FORWARDED).into_iter().next_back()?;
            last_address(header.as_bytes())
        };
        let is_ingress = matches!(principal, Principal::Ingress(_));
        Self::at(principal, is_ingress.then(address).flatten())
    }

    /// The visitor whose address a proxy has reported, or else the principal.
    pub(super) fn at(principal: &Principal, address: Option<IpAddr>) -> Self {
        let address = address.map(host_of);
        address.map_or_else(|| Self::Principal(principal.clone()), Self::Address)
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address @ IpAddr::V4(_)) => write!(f, "{address}"),
            Self::Address(network @ IpAddr::V6(_)) => write!(f, "{network}/64"),
            Self::Principal(principal) => write!(f, "{principal}"),
        }
    }
}

fn last_address(header: &[u8]) -> Option<IpAddr> {
    let element = str::from_utf8(header.rsplit(|byte| *byte == b',').next()?).ok()?;
    let text = element.trim().split(';').next()?.strip_prefix("for=")?;
    text.trim_matches(['"', '[', ']']).parse().ok().map(host_of)
}

fn host_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(host) => Ipv6Addr::from_bits(host.to_bits() >> 64 << 64).into(),
        host @ IpAddr::V4(_) => host,
    }
}

#[derive(Debug, Clone)]
pub(super) struct ClientLimits {
    per_second_max: u32,
    usage: Arc<Mutex<Usage>>,
}

/// It has only the clients with an open connection, those that were admitted in the current second, and those that have
/// failed in the current minute.
#[derive(Debug, Default)]
struct Usage {
    second_began: Option<Instant>,
    minute_began: Option<Instant>,
    failures: HashMap<Client, u32>,
    admitted: u32,
    clients: HashMap<Client, ClientUsage>,
}

#[derive(Debug, Default, Clone, Copy)]
struct ClientUsage {
    admitted: u32,
    open: u32,
}

/// Counts an open connection of a client until it is dropped.
pub(super) struct ClientPermit(ClientLimits, Client);

impl ClientLimits {
    pub(super) fn new(kind: ClientKind) -> Self {
        Self {
            per_second_max: match kind {
                ClientKind::Native => CLIENT_PER_SECOND_MAX,
                ClientKind::Web => BROWSER_PER_SECOND_MAX,
            },
            usage: Arc::default(),
        }
    }

    pub(super) fn admit(&self, client: Client) -> Result<ClientPermit, RequestError> {
        let usage = &mut *self.usage.lock();
        let is_over = |began: Instant| began.elapsed() >= Duration::from_secs(1);
        if usage.second_began.is_none_or(is_over) {
            (usage.second_began, usage.admitted) = (Some(Instant::now()), 0);
            usage.clients.retain(|_, client| {
                client.admitted = 0;
                client.open > 0
            });
        }
        let is_over = |began: Instant| began.elapsed() >= Duration::from_secs(60);
        if usage.minute_began.is_none_or(is_over) {
            (usage.minute_began, usage.failures) = (Some(Instant::now()), HashMap::new());
        }
        let own = usage.clients.get(&client).copied().unwrap_or_default();
        if own.admitted >= self.per_second_max
            || own.open >= CLIENT_CONNECTIONS_MAX
            || usage.failures.get(&client) >= Some(&CLIENT_FAILURES_MAX)
        {
            let why = format!("too many logins from {client}: try again later");
            return Err(RequestError(StatusCode::TOO_MANY_REQUESTS, why));
        }
        if usage.admitted >= ALL_PER_SECOND_MAX {
            let why = "the signer serves too many logins: try again later".to_owned();
            return Err(RequestError(StatusCode::SERVICE_UNAVAILABLE, why));
        }
        usage.admitted += 1;
        let own = usage.clients.entry(client.clone()).or_default();
        own.admitted += 1;
        own.open += 1;
        Ok(ClientPermit(self.clone(), client))
    }

    pub(super) fn record_failure(&self, client: &Client) {
        *self
            .usage
            .lock()
            .failures
            .entry(client.clone())
            .or_default() += 1;
    }
}

impl ClientPermit {
    pub(super) fn client(&self) -> &Client {
        &self.1
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        if let Some(usage) = self.0.usage.lock().clients.get_mut(&self.1) {
            usage.open -= 1;
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_client_address,
    ["for=a, for=\"[2001:db8::1]\";proto=https", "for=192.0.2.1"],
    |data: &[u8]| {
        if let Some(IpAddr::V6(network)) = last_address(data) {
            assert_eq!(network.segments()[4..], [0; 4]);
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> Client {
        Client::Address([192, 0, 2, number].into())
    }

    #[test]
    fn only_the_element_of_the_ingress_names_the_client() {
        for (principal, header, client) in [
            ("ingress:web", "for=192.0.2.1;proto=https", "192.0.2.1"),
            ("ingress:web", "for=10.0.0.1, for=192.0.2.1", "192.0.2.1"),
            ("ingress:web", "for=\"[2001:db8::7]\"", "2001:db8::/64"),
            ("ingress:web", "for=\"[::ffff:192.0.2.1]\"", "192.0.2.1"),
            ("ingress:web", "for=10.0.0.1, for=unknown", "ingress:web"),
            ("user:bob", "for=192.0.2.1", "user:bob"),
        ] {
            let headers = HeaderMap::from_iter([(FORWARDED, header.parse().unwrap())]);
            let found = Client::of(&principal.parse().unwrap(), &headers);
            assert_eq!(found.to_string(), client);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_keeps_failing_waits_for_the_next_minute() {
        let limits = ClientLimits::new(ClientKind::Native);
        let mut failures = 0;
        for _ in 0..60 {
            if limits.admit(host(1)).is_ok() {
                limits.record_failure(&host(1));
                failures += 1;
            }
            assert!(limits.admit(host(2)).is_ok());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(failures, 30);
        assert!(limits.admit(host(1)).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_browser_logs_in_with_32_tabs_at_once() {
        let limits = ClientLimits::new(ClientKind::Web);
        let admit = || Vec::from_iter((0..99).flat_map(|_| limits.admit(host(1)))).len();
        assert_eq!([admit(), admit(), admit()], [32, 32, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_client_cannot_lock_out_the_others() {
        let limits = ClientLimits::new(ClientKind::Native);
        let admit = |number| Vec::from_iter((0..999).flat_map(|_| limits.admit(host(number))));
        let open = admit(1);
        assert_eq!((open.len(), admit(2).len()), (30, 30));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(admit(1).len(), 2, "30 are still open");
        drop(open);

        tokio::time::advance(Duration::from_secs(1)).await;
        let all: usize = (1..=255).map(|number| admit(number).len()).sum();
        assert_eq!(all, 200);
        assert_eq!(limits.usage.lock().clients.len(), 7);
    }
}
