//! Opens the ports of forwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::{FlowSocket, Listener, Network};
use mesh_proto::flow::IDLE_TIMEOUT;
use mesh_proto::target::{IpProtocol, ports_from};

use super::bind::{self, Bound};
use super::{BindError, Forwarder, Listening};
use crate::spec::{ForwardSpec, Local};
use crate::{Request, UserClient};

/// The sockets and the target of each port of one forward.
enum BoundPorts {
    Tcp(Vec<(Bound<Box<dyn Listener>>, Request)>),
    Udp(Vec<(Bound<Arc<dyn FlowSocket>>, Request)>),
}

impl Forwarder {
    /// Starts all forwards. They share the limit of `connections_max` concurrent connections, and as many UDP flows.
    ///
    /// # Errors
    /// Returns a [`BindError`] if any local side cannot be listened on. No forward is active then.
    pub fn start(
        client: &UserClient,
        network: &dyn Network,
        specs: &[ForwardSpec],
        connections_max: usize,
    ) -> Result<Self, BindError> {
        let specs = &mut specs.to_vec();
        Self::start_with_idle_timeout(client, network, specs, connections_max, IDLE_TIMEOUT)
    }

    /// Like [`Self::start`], with the idle timeout of UDP flows. Replaces each local side in `specs` with the actual
    /// address.
    #[doc(hidden)]
    pub fn start_with_idle_timeout(
        client: &UserClient,
        network: &dyn Network,
        specs: &mut [ForwardSpec],
        connections_max: usize,
        idle_timeout: Duration,
    ) -> Result<Self, BindError> {
        let bound = bind_all(network, specs)?;
        let dialer = client.dialer();
        let flows = dialer.flow_ports(connections_max, "--connections-max");
        let mut forwarder = Self::with_listeners(dialer, Vec::new(), connections_max, None);
        for ports in bound {
            match ports {
                BoundPorts::Tcp(ports) => {
                    let refusals = Arc::default();
                    for (listeners, request) in ports {
                        forwarder.add_listeners(listeners, request, Arc::clone(&refusals));
                    }
                }
                BoundPorts::Udp(ports) => {
                    let mut all_sockets = Vec::new();
                    for ((sockets, local), request) in ports {
                        for socket in sockets {
                            all_sockets.push((socket.local_addr(), socket, request.clone()));
                        }
                        forwarder.listening.push(Listening { local, request });
                    }
                    forwarder.add_flows(&flows, all_sockets, idle_timeout);
                }
            }
        }
        Ok(forwarder)
    }
}

/// Binds all ports, and returns them in the order of `specs`.
fn bind_all(
    network: &dyn Network,
    specs: &mut [ForwardSpec],
) -> Result<Vec<BoundPorts>, BindError> {
    leave_ipv6_to_others(specs);
    let mut specs: Vec<_> = specs.iter_mut().enumerate().collect();
    // Port 0 comes last, because the operating system could select a port that a range needs.
    specs.sort_by_key(|(_, spec)| spec.has_free_port());

    let mut bound = BTreeMap::new();
    for (position, spec) in specs {
        let ports = match spec.protocol() {
            IpProtocol::Tcp => {
                BoundPorts::Tcp(bind_ports(spec, |local| bind::tcp(network, local))?)
            }
            IpProtocol::Udp => {
                BoundPorts::Udp(bind_ports(spec, |local| bind::udp(network, local))?)
            }
        };
        bound.insert(position, ports);
    }
    Ok(bound.into_values().collect())
}

/// Binds the ports of one forward, and replaces its local side with the actual address.
fn bind_ports<S>(
    spec: &mut ForwardSpec,
    bind: impl Fn(&Local) -> Result<Bound<S>, BindError>,
) -> Result<Vec<(Bound<S>, Request)>, BindError> {
    let mut ports = Vec::new();
    for (local, request) in spec.each_port() {
        ports.push((bind(&local)?, request));
    }
    if let Some(((_, first), _)) = ports.first() {
        spec.local = first.clone();
    }
    Ok(ports)
}

/// Limits a forward of `localhost` to 127.0.0.1 if another one names its port on ::1.
fn leave_ipv6_to_others(specs: &mut [ForwardSpec]) {
    let named: BTreeSet<_> = specs
        .iter()
        .filter(|spec| !spec.has_free_port())
        .flat_map(|spec| spec.each_port().map(|(local, _)| (spec.protocol(), local)))
        .collect();
    for spec in specs {
        if let Local::Localhost(first) = spec.local
            && ports_from(first, spec.ports).any(|port| {
                let ipv6 = Local::Tcp((Ipv6Addr::LOCALHOST, port).into());
                named.contains(&(spec.protocol(), ipv6))
            })
        {
            spec.local = Local::Tcp((Ipv4Addr::LOCALHOST, first).into());
        }
    }
}
