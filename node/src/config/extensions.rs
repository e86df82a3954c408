//! Settings that are not fields of a [`NodeConfig`](super::NodeConfig).

use super::reload::Reloaded;
use super::sections::transport::TransportSettings;
use super::sections::workload::SessionsConfig;

/// Further settings of a node. Unlike the other config structs, this one can get new fields without
/// breaking the code that builds it.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Extensions {
    /// What an agent offers to developer sessions.
    pub sessions: SessionsConfig,
    /// How QUIC packets travel between nodes.
    pub transport: TransportSettings,
}

impl Extensions {
    /// Returns these settings with the changes of `new` that a running node can apply.
    pub(crate) fn apply_reload(&self, mut new: Self, report: &mut Reloaded) -> Self {
        self.transport.reload(&mut new.transport, report);
        for key in self.sessions.changed_keys(&new.sessions) {
            if !report.changed.contains(&key) {
                report.changed.push(key);
            }
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{TransportMode, WebSocketListen};

    #[test]
    fn only_the_listener_needs_a_restart() {
        let mut running = Extensions::default();
        running.transport.http_proxy = "http://me:old@squid:3128".parse().ok();
        let mut new = Extensions::default();
        new.transport.http_proxy = "http://me:new@squid:3128".parse().ok();
        new.transport.mode = TransportMode::WebSocket;
        new.transport.websocket_listen = WebSocketListen::Off;

        let mut report = Reloaded::default();
        let applied = running.apply_reload(new.clone(), &mut report);
        assert_eq!(report.changed, ["quic.transport", "quic.http_proxy"]);
        assert_eq!(report.needs_restart, ["quic.websocket_listen"]);
        new.transport.websocket_listen = WebSocketListen::SameAsQuic;
        assert_eq!(applied.transport, new.transport);
    }
}
