//! Queries how many processes are connected under the name of an agent.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_config::{NodeConfig, NodeSpec, TransportMode};
use mesh_link::connect::{AddressUse, ClientRole};
use mesh_proto::transport_selection::PacketTransport;

use super::CONCURRENCY;
use super::path::ADDRESSES_MAX;
use super::prober::Prober;

const RESOLVE_MAX: Duration = Duration::from_secs(5);

/// Returns the first answer of a proxy, because each one knows the agents of its peers. Returns `None` without an
/// answer, and for the config of a proxy.
pub(crate) async fn connected_processes(spec: &NodeSpec<NodeConfig>) -> Option<u8> {
    let NodeConfig::Agent(agent) = &spec.base else {
        return None;
    };
    let prober = Prober::new(spec.common(), &spec.transport, ClientRole::Agent).ok()?;
    let mut paths = Vec::new();
    for address in &agent.proxies {
        let remotes = prober
            .transports
            .resolve(address, AddressUse::Configured, RESOLVE_MAX);
        for remote in remotes
            .await
            .unwrap_or_default()
            .into_iter()
            .take(ADDRESSES_MAX)
        {
            if prober.mode != TransportMode::WebSocket && remote.udp().is_some() {
                paths.push((remote.clone(), PacketTransport::Udp));
            }
            if prober.mode != TransportMode::Udp {
                paths.push((remote, PacketTransport::WebSocket));
            }
        }
    }
    let mut attempts = stream::iter(&paths)
        .map(|(remote, transport)| prober.attempt(remote, *transport))
        .buffer_unordered(CONCURRENCY);
    loop {
        if let Ok(accepted) = attempts.next().await? {
            let processes = accepted.processes;
            accepted.close().await;
            return Some(processes);
        }
    }
}
