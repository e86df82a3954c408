//! Makes the ports of the host's localhost reachable in the namespace, and those of the namespace on the host.
//!
//! Each port that a program has opened on one side gets a *mirror* on the other: sockets of the session, in both
//! families, that forward to the program. Closed ports therefore still refuse connections. pasta can do the same, but
//! its versions differ in the addresses that they reach, and all detect a new port only after a delay.

mod ports;
mod relay;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use mesh_io::http::executor::TrackedExecutor;
use mesh_io::tasks::Tasks;
use mesh_proto::target::IpProtocol;
use tokio::sync::{Semaphore, mpsc};

use self::ports::{Binding, Port, PortReader};
use self::relay::Program;
use super::{Side, Sides};

/// The most mirrors of a session. Each has two sockets.
const MIRRORS_MAX: usize = 2048;

/// The most TCP connections through all mirrors.
const CONNECTIONS_MAX: usize = 4096;

pub(super) struct Mirrors {
    sides: Sides,
    ports: PortReader,
    /// The session's own TCP listeners in the namespace, which other users of the host must not reach.
    own_ports: Vec<u16>,
    /// By the side on which the mirror listens.
    open: BTreeMap<(Side, Port), Mirror>,
    /// The ports whose failure was reported.
    reported: HashSet<Port>,
    connections: TrackedExecutor,
    permits: Arc<Semaphore>,
    warnings: mpsc::Sender<String>,
}

struct Mirror {
    binding: Binding,
    tasks: Tasks,
}

impl Mirrors {
    pub(super) async fn new(
        sides: Sides,
        init_pid: u32,
        own_ports: Vec<u16>,
        connections: TrackedExecutor,
        warnings: mpsc::Sender<String>,
    ) -> Self {
        Self {
            ports: PortReader::open(&sides.directory, init_pid).await,
            sides,
            own_ports,
            open: BTreeMap::new(),
            reported: HashSet::new(),
            connections,
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            warnings,
        }
    }

    /// Opens and closes mirrors to match the ports of programs.
    pub(super) async fn refresh(&mut self) {
        let Ok(mut programs) = self.ports.read().await else {
            return;
        };
        programs.retain(|key, _| !self.open.contains_key(key) && !self.is_excluded(*key));
        let is_stale = |(side, port): &(Side, Port), mirror: &mut Mirror| {
            programs.get(&(side.other(), *port)) != Some(&mirror.binding)
        };
        for (_, mut mirror) in self.open.extract_if(.., is_stale).collect::<Vec<_>>() {
            // Otherwise the next read could take its sockets for those of a program.
            mirror.tasks.shutdown(Duration::ZERO).await;
        }
        for (&(side, port), &binding) in &programs {
            let key = (side.other(), port);
            if self.open.contains_key(&key) || programs.contains_key(&key) {
                continue;
            }
            match self.open_mirror(side, port, binding).await {
                Ok(tasks) => drop(self.open.insert(key, Mirror { binding, tasks })),
                // A program has just taken the port, or uses it at another address.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => self.report(side, port, &error),
            }
        }
        let mirrored = self
            .open
            .keys()
            .filter(|(_, port)| port.protocol == IpProtocol::Tcp);
        self.sides
            .set_mirrored(mirrored.map(|(side, port)| (*side, port.number)).collect());
    }

    /// A connection to the port of a sidecar leads to the agent, with the developer's identity.
    fn is_excluded(&self, (side, port): (Side, Port)) -> bool {
        let is_own = match side {
            Side::Namespace => self.own_ports.contains(&port.number),
            Side::Host => self.sides.is_kept_free(port.number),
        };
        match port.protocol {
            IpProtocol::Tcp => is_own || self.sides.is_sidecar(port.number),
            IpProtocol::Udp => self.sides.is_udp_sidecar(port.number),
        }
    }

    /// Opens the mirror of a program on `side`.
    async fn open_mirror(&self, side: Side, port: Port, binding: Binding) -> io::Result<Tasks> {
        if self.open.len() == MIRRORS_MAX {
            return Err(io::Error::other(format!(
                "the session forwards {MIRRORS_MAX} ports, which is the limit"
            )));
        }
        // Other hosts reach a program of the session only if it listens on all addresses.
        let (any_ipv4, any_ipv6) = (
            side == Side::Namespace && (binding.any_ipv4 || binding.any_ipv6),
            side == Side::Namespace && binding.any_ipv6,
        );
        let ipv4: IpAddr = if any_ipv4 {
            Ipv4Addr::UNSPECIFIED
        } else {
            Ipv4Addr::LOCALHOST
        }
        .into();
        let ipv6: IpAddr = if any_ipv6 {
            Ipv6Addr::UNSPECIFIED
        } else {
            Ipv6Addr::LOCALHOST
        }
        .into();
        let program = Program {
            sides: self.sides.clone(),
            side,
            port: port.number,
            binding,
        };
        let mut tasks = Tasks::new("mirror of a port");
        for ip in [ipv4, ipv6] {
            let (program, address) = (program.clone(), (ip, port.number).into());
            let opened = match port.protocol {
                IpProtocol::Tcp => self
                    .sides
                    .listen(side.other(), address)
                    .await
                    .map(|listener| {
                        tasks.spawn(program.serve_tcp(
                            listener,
                            self.connections.clone(),
                            self.permits.clone(),
                        ));
                    }),
                IpProtocol::Udp => self
                    .sides
                    .bind_udp(side.other(), address)
                    .await
                    .map(|socket| tasks.spawn(program.serve_udp(socket))),
            };
            // The host may have no IPv6.
            if ip.is_ipv4() {
                opened?;
            }
        }
        Ok(tasks)
    }

    fn report(&mut self, side: Side, port: Port, error: &io::Error) {
        if self.reported.len() < MIRRORS_MAX && self.reported.insert(port) {
            let place = match side {
                Side::Namespace => "inside",
                Side::Host => "outside",
            };
            let remedy = if error.kind() == io::ErrorKind::PermissionDenied {
                "; to reach it from this host, use a port from 1024"
            } else {
                ""
            };
            let _ = self.warnings.try_send(format!(
                "port {} can be reached only {place} the session: {error}{remedy}",
                port.number
            ));
        }
    }
}
