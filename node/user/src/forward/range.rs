//! Opens the ports of ranges.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::Network;
use mesh_proto::target::{IpProtocol, ports_from};

use super::{BindError, Forwarder, bind};
use crate::UserClient;
use crate::spec::{ForwardRange, Local};

impl Forwarder {
    /// Like [`Self::start`], for ranges and UDP. Replaces each local side in `ranges` with the actual address.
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
        leave_ipv6_to_others(ranges);
        let mut ranges: Vec<_> = ranges.iter_mut().collect();
        // Port 0 comes last, because the operating system could select a port that a range needs.
        ranges.sort_by_key(|range| range.has_free_port());
        for range in ranges {
            let mut first = None;
            match range.protocol() {
                IpProtocol::Tcp => {
                    let refusals = Arc::default();
                    for spec in range.specs() {
                        let (listeners, local) = bind::tcp(network, &spec.local)?;
                        first.get_or_insert_with(|| local.clone());
                        forwarder.add_listeners((listeners, local), spec, Arc::clone(&refusals));
                    }
                }
                IpProtocol::Udp => {
                    let mut ports = Vec::new();
                    for spec in range.specs() {
                        let (sockets, local) = bind::udp(network, &spec.local)?;
                        first.get_or_insert(local);
                        for socket in sockets {
                            ports.push((socket.local_addr(), socket, spec.request.clone()));
                        }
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

/// Limits a forward of `localhost` to 127.0.0.1 if another one names its port on ::1.
fn leave_ipv6_to_others(ranges: &mut [ForwardRange]) {
    let named: BTreeSet<_> = ranges
        .iter()
        .filter(|range| !range.has_free_port())
        .flat_map(|range| range.specs().map(|spec| (range.protocol(), spec.local)))
        .collect();
    for range in ranges {
        if let Local::Localhost(first) = range.first
            && ports_from(first, range.ports).any(|port| {
                let ipv6 = Local::Tcp((Ipv6Addr::LOCALHOST, port).into());
                named.contains(&(range.protocol(), ipv6))
            })
        {
            range.first = Local::Tcp((Ipv4Addr::LOCALHOST, first).into());
        }
    }
}
