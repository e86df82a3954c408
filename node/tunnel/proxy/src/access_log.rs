//! The parts of the access log that dials and requests share: the agent's full name, and the lines of open connections.

pub(crate) mod logins;

use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_config::ListenRange;
use mesh_io::clock::whole_ms;
use mesh_proto::actor::UserAttributes;
use mesh_proto::name::{AgentRef, Cluster};
use mesh_proto::principal::Principal;
use mesh_proto::wire::TraceContext;

/// A shorter connection has only the line at its end.
const OPEN_AFTER: Duration = Duration::from_secs(1);

/// The line is repeated, so that the log of any day shows a connection that has lasted for weeks.
const OPEN_INTERVAL: Duration = Duration::from_secs(3600);

/// An agent as `a1.example.com`, however the client wrote it. Has the cluster of this proxy.
pub struct FullName<'a>(pub &'a AgentRef, pub &'a Cluster);

impl fmt::Display for FullName<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(agent, own) = self;
        if agent.as_str().contains('.') {
            agent.fmt(formatter)
        } else {
            write!(formatter, "{agent}.{own}")
        }
    }
}

/// Counts the lines that an open connection has had.
#[derive(Debug, Default)]
pub struct OpenLines(AtomicU64);

impl OpenLines {
    /// Whether the caller must write a line now.
    pub fn take_due(&self, age: Duration) -> bool {
        let due = 1 + age.as_secs() / OPEN_INTERVAL.as_secs();
        age >= OPEN_AFTER && self.0.fetch_max(due, Ordering::Relaxed) < due
    }
}

/// The line of a connection or a request that is still open. It has no bytes and no duration, so that sums over all
/// lines count those once.
pub struct OpenLine<'a> {
    pub agent: FullName<'a>,
    pub target: &'a dyn fmt::Display,
    pub principal: &'a Principal,
    pub attributes: &'a UserAttributes,
    pub claimed: Option<&'a Principal>,
    pub client: Option<IpAddr>,
    pub listen: Option<ListenRange>,
    pub site: Option<&'a str>,
    pub is_resumed: bool,
    pub probe_by: Option<&'a str>,
    pub claimed_probe_by: Option<&'a str>,
    pub age: Duration,
    pub trace: TraceContext,
}

impl OpenLine<'_> {
    pub fn write(&self) {
        tracing::info!(
            target: "access",
            kind = "open",
            agent = %self.agent.0,
            target = %self.target,
            principal = %self.principal,
            claimed = self.claimed.map(display),
            resumed = self.is_resumed.then_some(true),
            age_ms = whole_ms(self.age),
            trace = %self.trace.id(),
            agent_fqdn = %self.agent,
            client = self.client.map(display),
            listen = self.listen.map(display),
            site = self.site,
            probe_by = self.probe_by,
            claimed_probe_by = self.claimed_probe_by,
            groups = self.attributes.log_field(),
            "open"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_connection_has_a_line_soon_and_then_each_hour() {
        let lines = OpenLines::default();
        let ages = (0..8000).step_by(2);
        let due = ages.filter(|age| lines.take_due(Duration::from_secs(*age)));
        assert_eq!(due.collect::<Vec<_>>(), [2, 3600, 7200]);
    }
}
