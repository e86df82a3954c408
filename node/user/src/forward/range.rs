//! Opens the ports of ranges.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::{FlowSocket, Network};
use mesh_proto::target::IpProtocol;

use super::{BindError, Forwarder, bind};
use crate::UserClient;
use crate::spec::{ForwardRange, Local};

impl Forwarder {
    /// Like [`Self::start`], for ranges and UDP. Replaces each port 0 in `ranges` with the actual port.
    #[doc(hidden)]
    pub fn start_ranges(
        client: &UserClient,
        network: &dyn Network,
        ranges: &mut [ForwardRange],
        connections_max: usize,
        idle_timeout: Duration,
    ) -> Result<Self, BindError> {
        let mut forwarder =
            Self::with_listeners(client.dialer(), Vec::new(), connections_max, None);
        let flows = client
            .dialer()
            .flow_ports(connections_max, "--connections-max");
        let mut ranges: Vec<_> = ranges.iter_mut().collect();
        // Port 0 comes last, because the operating system could select a port that a range needs.
        ranges.sort_by_key(|range| range.has_free_port());
        for range in ranges {
            let mut first = None;
            match range.protocol() {
                IpProtocol::Tcp => {
                    let refusals = Arc::default();
                    for spec in range.specs() {
                        let (listener, local) = bind(network, &spec.local)?;
                        first.get_or_insert_with(|| local.clone());
                        forwarder.add_listener((listener, local), spec, Arc::clone(&refusals));
                    }
                }
                IpProtocol::Udp => {
                    let mut ports = Vec::new();
                    for spec in range.specs() {
                        let socket = bind_udp(network, spec.local)?;
                        first.get_or_insert_with(|| Local::Tcp(socket.local_addr()));
                        ports.push((socket.local_addr(), socket, spec.request));
                    }
                    forwarder.add_flows(&flows, ports, idle_timeout);
                }
            }
            if let Some(first) = first {
                range.first = first;
            }
        }
        Ok(forwarder)
    }
}

fn bind_udp(network: &dyn Network, local: Local) -> Result<Arc<dyn FlowSocket>, BindError> {
    let bound = match &local {
        Local::Tcp(address) => network.listen_flows(*address),
        Local::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
    };
    bound.map_err(|error| BindError {
        local,
        error: io::Error::new(error.kind(), format!("UDP: {error}")),
    })
}
