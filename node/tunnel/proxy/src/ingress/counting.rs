//! Counts the results of an ingress's connections, for its metrics and for the health of a port.

use std::time::Duration;

use mesh_config::{IngressProtocol, PortSpec, UdpSpec};
use mesh_proto::refusal::Reason;

use super::{Ingress, IngressSettings, RunningPort};
use crate::context::metrics::outcomes::Outcome;
use crate::router::DialEntry;

impl Ingress {
    /// The entry of a dial that serves one client.
    pub(super) fn entry(&self, site: Option<&str>) -> DialEntry {
        DialEntry::Ingress {
            listen: self.name,
            site: site.map(Into::into),
            is_pooled: false,
            is_published: self.settings().config.protocol.gateway().is_none(),
        }
    }

    /// Counts a connection or a flow that needs one dial.
    pub fn count(&self, kind: &str, site: Option<&str>, refused: Option<Reason>) {
        let metrics = &self.context.env.metrics;
        metrics.ingress_dial(kind, refused);
        if refused.is_some() {
            metrics.traffic.failed(self.name, site);
        }
    }

    /// Records whether a client that a `tcp` or `udp` ingress has admitted reached the target.
    pub(super) fn record_outcome(
        &self,
        refused: Option<Reason>,
        is_anonymous: bool,
        took: Duration,
    ) {
        // Most ports of a range are closed, as with passive FTP, and scanners try them all.
        let is_range = || port_spec(&self.settings()).is_some_and(|it| it.targets.count() > 1);
        if refused == Some(Reason::Refused) && is_range() {
            return;
        }
        let status = refused.map_or(200, Reason::http_status);
        if let Some(outcome) = Outcome::of(status, refused, true, is_anonymous) {
            self.outcomes.record(outcome, took);
        }
    }

    pub(super) fn as_port(&self) -> Option<RunningPort> {
        Some(RunningPort {
            spec: port_spec(&self.settings())?.clone(),
            label: self.name.to_string(),
            outcomes: self.outcomes.clone(),
        })
    }
}

fn port_spec(settings: &IngressSettings) -> Option<&PortSpec> {
    let (IngressProtocol::Tcp(ports) | IngressProtocol::Udp(UdpSpec { ports, .. })) =
        &settings.config.protocol
    else {
        return None;
    };
    Some(ports)
}
