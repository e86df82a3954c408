//! Checks that a target is allowed, resolves it, and connects to it.
//!
//! A *target* is the destination of a dial: an IP address or a host name with a port, a Unix socket, or the name of a
//! service, which is a name for one of the others. This is the last step of a dial. Agents use it with their allow list
//! `agent.allow`, and proxies use it for the targets that they reach without an agent (`proxy.allow`).
//!
//! If a name were resolved once for the check and again for the connection, a resolver could bypass the check by
//! changing its answer. A name is therefore resolved once, and only addresses that passed the check are dialled.
//!
//! | method of [`Targets`] | purpose | resolves host names |
//! |---|---|---|
//! | [`connect`](Targets::connect) | opens a TCP or Unix connection | yes |
//! | [`probe`](Targets::probe) | checks that such a connection can be opened | yes |
//! | [`connect_flow`](Targets::connect_flow) | opens the UDP sockets of a *flow*, which is a dial for UDP | yes |
//! | [`check`](Targets::check) | checks a target again when its stream is resumed | only without a peer address |
//! | [`check_open`](Targets::check_open) | checks an open connection after a reload | no |
//! | [`check_flow`](Targets::check_flow) | checks an open flow after a reload | no |

mod attempts;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use futures_util::stream;
use mesh_config::{ServiceConfig, WorkloadConfig, writable_volumes};
use mesh_io::net::race::{Addresses as _, Alternating, Race};
use mesh_io::net::{Network, Socket, pipe};
use mesh_proto::allow::AllowList;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{HostName, IpProtocol, Target};
use mesh_proto::wire::Refused;
use tokio::time::Instant;

pub use self::attempts::AttemptLimits;
use crate::flow::{FlowAddresses, RouteWatch, TargetEnd};
use crate::paths;

/// The most addresses of one name that are tried.
const ADDRESSES_MAX: usize = 16;

/// Connects to the targets that an allow list permits.
///
/// It only borrows the node's settings, and has no state of its own. The caller builds one for each dial or check, from
/// the config of that moment.
#[derive(Debug, Clone, Copy)]
pub struct Targets<'a> {
    pub network: &'a Arc<dyn Network>,
    /// Limits the unanswered TCP connection attempts to each address.
    pub attempts: &'a AttemptLimits,
    pub allow: &'a AllowList,
    /// The services that a [`Target::Service`] can name.
    pub services: &'a [ServiceConfig],
    /// The workloads of developer sessions. Developers can write to some of their volumes, and could replace a Unix
    /// socket there with a symbolic link. A link in such a volume is therefore followed only within the volume.
    pub workloads: &'a [WorkloadConfig],
    /// The role of this node in messages to users: "the agent".
    pub role: &'a str,
    /// The name of this node in messages to users.
    pub name: &'a NodeName,
    /// The name of the allow list in messages to users.
    pub list: &'a str,
    /// Whether the allow list is in an agent's config file that no installer writes. A refusal then marks its remedy as
    /// a rule that `mesh setup allow` can add.
    pub is_own_config: bool,
    /// Whether refusals may reveal how names that are not allowed resolve. Otherwise, a client without access could
    /// query this host's resolver.
    pub reveals_dns: bool,
}

/// Why a target was not connected.
#[derive(Debug)]
pub struct TargetError {
    /// The kind of failure, for programs.
    pub reason: Reason,
    /// The cause and the remedy, for people.
    pub diagnosis: Diagnosis,
}

impl TargetError {
    fn new(reason: Reason, diagnosis: impl Into<Diagnosis>) -> Self {
        Self {
            reason,
            diagnosis: diagnosis.into(),
        }
    }
}

impl From<TargetError> for Refused {
    fn from(error: TargetError) -> Self {
        let refused = Self::of(error.reason, &error.diagnosis);
        if error.reason == Reason::NotAllowed {
            // An allow list does not depend on who dials, so the target is marked as forbidden for every principal.
            refused.for_everyone()
        } else {
            refused
        }
    }
}

/// What an attempt at a TCP address does.
#[derive(Debug, Clone, Copy)]
enum Attempt {
    Connect,
    Probe,
}

impl Targets<'_> {
    /// Connects to a target over TCP or a Unix socket.
    ///
    /// `until` limits only the attempts at the addresses of a host name. The caller must limit the total time.
    ///
    /// # Errors
    /// Returns the refusal to send to the client.
    pub async fn connect(
        &self,
        target: &Target,
        until: Instant,
    ) -> Result<Box<dyn Socket>, TargetError> {
        self.open(target, until, Attempt::Connect).await
    }

    /// Like [`Self::connect`], but only [probes](Network::probe) a TCP address. Its socket is then one in memory that
    /// the other side has closed, so that a dial can end as any other does.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub async fn probe(
        &self,
        target: &Target,
        until: Instant,
    ) -> Result<Box<dyn Socket>, TargetError> {
        self.open(target, until, Attempt::Probe).await
    }

    async fn open(
        &self,
        target: &Target,
        until: Instant,
        kind: Attempt,
    ) -> Result<Box<dyn Socket>, TargetError> {
        let target = self.resolve_service(IpProtocol::Tcp, target)?;
        match target {
            Target::Address(address) if self.allow.permits_address(*address) => {
                let connected = self.connect_tcp(*address, kind).await;
                connected.map_err(|error| self.failed(&target.to_string(), &error))
            }
            Target::Unix(path) if self.allow.permits_unix(path) => {
                let connected = self.connect_unix(Path::new(path.as_str())).await;
                connected.map_err(|error| unix_failure(target, &error))
            }
            Target::Address(_) | Target::Unix(_) => Err(self.not_allowed(target, "")),
            Target::Host { host, port } => {
                self.connect_host(target, host, *port, until, kind).await
            }
            Target::Service(_) => Err(TargetError::new(
                Reason::BadTarget,
                "a service's address must not be another service",
            )),
        }
    }

    /// Checks that a TCP or Unix target is allowed, without connecting.
    ///
    /// `peer` is the remote address of a connection that is already open. If it is given, that address is checked,
    /// whichever address the target has now. Otherwise a host name is resolved, and one of its addresses must be
    /// allowed.
    pub async fn check(
        &self,
        target: &Target,
        peer: Option<SocketAddr>,
    ) -> Result<(), TargetError> {
        let allow = self.allow;
        let tcp = IpProtocol::Tcp;
        let target = self.resolve_service(tcp, target)?;
        let is_allowed = match (target, peer) {
            (Target::Host { host, .. }, Some(peer)) => allow.permits_resolved(tcp, host, peer),
            (Target::Host { host, port }, None) => {
                return self.allowed_addresses(tcp, host, *port).await.map(drop);
            }
            (_, Some(peer)) => allow.permits_address(peer),
            (_, None) => allow.permits(tcp, target),
        };
        is_allowed
            .then_some(())
            .ok_or_else(|| self.not_allowed(target, ""))
    }

    /// Checks that an open connection to `target`, whose remote address is `peer`, may stay open. It resolves no host
    /// name.
    ///
    /// It suffices that either the target or `peer` is allowed. A connection to a service therefore survives if the
    /// service has moved to another allowed address, but not if the service was removed.
    pub fn check_open(&self, target: &Target, peer: Option<SocketAddr>) -> Result<(), String> {
        let allow = self.allow;
        let tcp = IpProtocol::Tcp;
        let text = |error: TargetError| error.diagnosis.to_string();
        let target = self.resolve_service(tcp, target).map_err(text)?;
        let is_allowed = if let Target::Host { host, port } = target {
            match peer {
                Some(peer) => allow.permits_resolved(tcp, host, (peer.ip(), *port).into()),
                None => allow.may_permit_name(host, *port),
            }
        } else {
            allow.permits(tcp, target)
        };
        if is_allowed || peer.is_some_and(|peer| allow.permits_address(peer)) {
            return Ok(());
        }
        Err(text(self.not_allowed(target, "")))
    }

    /// Checks that `target` still means the `addresses` of an open flow, and that these are allowed. It resolves no
    /// host name.
    pub fn check_flow(&self, target: &Target, addresses: &FlowAddresses) -> Result<(), String> {
        if self.permits_flow(target, addresses) {
            return Ok(());
        }
        let target = IpProtocol::Udp.to(target);
        let list = self.list;
        Err(format!(
            "{target} has another address, or is no longer in {list}"
        ))
    }

    fn permits_flow(&self, target: &Target, addresses: &FlowAddresses) -> bool {
        let udp = IpProtocol::Udp;
        let remotes = &addresses.remotes;
        match self.resolve_service(udp, target) {
            Ok(target @ Target::Address(address)) => {
                *remotes == [*address] && self.allow.permits(udp, target)
            }
            Ok(Target::Host { host, port }) => {
                addresses.host.as_ref() == Some(host)
                    && remotes.iter().all(|remote| {
                        remote.port() == *port && self.allow.permits_resolved(udp, host, *remote)
                    })
            }
            Ok(Target::Unix(_) | Target::Service(_)) | Err(_) => false,
        }
    }

    /// Connects UDP sockets to a target. The caller must limit the time.
    ///
    /// UDP has no handshake that shows which address of a host name works. The result therefore has up to two sockets:
    /// one for the first allowed IPv4 address, and one for the first allowed IPv6 address.
    pub async fn connect_flow(&self, target: &Target) -> Result<TargetEnd, TargetError> {
        let target = IpProtocol::Udp.to(self.resolve_service(IpProtocol::Udp, target)?);
        let (addresses, host) = match &target.target {
            Target::Address(address) if self.allow.permits(IpProtocol::Udp, &target.target) => {
                (vec![*address], None)
            }
            Target::Host { host, port } => {
                let addresses = self.allowed_addresses(IpProtocol::Udp, host, *port).await?;
                (addresses, Some(host.clone()))
            }
            Target::Address(_) | Target::Unix(_) | Target::Service(_) => {
                return Err(self.not_allowed(&target, ""));
            }
        };

        // IPv4 comes first: a service on 0.0.0.0 is common, and many hosts never report a closed port.
        let of_family = |is_ipv4| {
            addresses
                .iter()
                .find(|address| address.is_ipv4() == is_ipv4)
        };
        let remotes: Vec<SocketAddr> = [true, false]
            .into_iter()
            .filter_map(of_family)
            .copied()
            .collect();

        let mut sockets = Vec::new();
        let mut failure = io::Error::from(io::ErrorKind::NotFound);
        for address in &remotes {
            match self.network.connect_flow(*address) {
                Ok(socket) => sockets.push(socket),
                Err(error) => failure = error,
            }
        }

        let mut sockets = sockets.into_iter();
        let first = sockets
            .next()
            .ok_or_else(|| self.failed(&target.to_string(), &failure))?;
        let route = RouteWatch::new(Arc::clone(self.network), host, remotes);
        Ok(TargetEnd::new(first, sockets.next(), route))
    }

    async fn connect_tcp(&self, address: SocketAddr, kind: Attempt) -> io::Result<Box<dyn Socket>> {
        let attempt = || match kind {
            Attempt::Connect => self.network.connect(address),
            Attempt::Probe => Box::pin(async move {
                self.network.probe(address).await?;
                let (socket, _closed) = pipe::pair();
                Ok(socket)
            }),
        };
        self.attempts.connect(address, attempt).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<Box<dyn Socket>> {
        paths::connect(&**self.network, writable_volumes(self.workloads), path).await
    }

    /// Returns the address of a service, and other targets unchanged.
    ///
    /// # Errors
    /// If there is no service of that name, or if it does not use `protocol`.
    pub fn resolve_service<'t>(
        &'t self,
        protocol: IpProtocol,
        target: &'t Target,
    ) -> Result<&'t Target, TargetError> {
        let Target::Service(name) = target else {
            return Ok(target);
        };
        let role = self.role;
        let node = self.name;
        let diagnosis = match self.services.iter().find(|service| service.name == *name) {
            Some(service) if service.protocol.ip_protocol() == protocol => {
                return Ok(&service.address);
            }
            Some(service) => Diagnosis::new(
                format!(
                    "the service `{name}` of {role} {node} has the protocol {}",
                    service.protocol
                ),
                format!(
                    "dial {}, which needs a port or forward of that protocol, or correct the `protocol` of its [[service]]",
                    service.protocol.ip_protocol().to(target)
                ),
            ),
            None => Diagnosis::new(
                format!("{role} {node} has no service `{name}`"),
                "check the [[service]] sections in its config",
            ),
        };
        Err(TargetError::new(Reason::BadTarget, diagnosis))
    }

    /// Returns the error for a target that the allow list does not permit. `what` is appended to the target in the
    /// message.
    fn not_allowed(&self, target: &impl fmt::Display, what: &str) -> TargetError {
        let cause = format!("{} {} does not allow {target}{what}", self.role, self.name);
        let remedy = format!("add a rule that covers it to {}", self.list);
        let diagnosis = Diagnosis::new(cause, remedy).needing_allow_rule(self.is_own_config);
        TargetError::new(Reason::NotAllowed, diagnosis)
    }

    /// Resolves a name, and returns those of its addresses that are allowed. There is at least one.
    async fn allowed_addresses(
        &self,
        protocol: IpProtocol,
        host: &HostName,
        port: u16,
    ) -> Result<Vec<SocketAddr>, TargetError> {
        let resolved = self.network.resolve(host.as_str(), port).await;
        let target = protocol.to(&Target::Host {
            host: host.clone(),
            port,
        });

        // A failed lookup is no secret if the allow list permits the name itself.
        let reveals_dns = self.reveals_dns || self.allow.permits(protocol, &target.target);
        let resolved = match resolved {
            Ok(addresses) if !addresses.is_empty() => addresses,
            _ if !reveals_dns => return Err(self.not_allowed(&target, "")),
            Ok(_) => return Err(self.unresolved(host, "it has no address")),
            Err(error) => return Err(self.unresolved(host, &error.to_string())),
        };

        let allowed: Vec<SocketAddr> = resolved
            .iter()
            .copied()
            .filter(|address| self.allow.permits_resolved(protocol, host, *address))
            .take(ADDRESSES_MAX)
            .collect();
        if !allowed.is_empty() {
            return Ok(allowed);
        }

        let addresses: Vec<_> = resolved
            .iter()
            .map(|address| address.ip().to_string())
            .collect();
        let what = if self.reveals_dns {
            format!(" (which is {})", addresses.join(", "))
        } else {
            String::new()
        };
        Err(self.not_allowed(&target, &what))
    }

    /// Resolves `host`, and races connections to its allowed addresses, alternating between the address families. If
    /// all fail, it returns the last failure.
    async fn connect_host(
        &self,
        target: &Target,
        host: &HostName,
        port: u16,
        until: Instant,
        kind: Attempt,
    ) -> Result<Box<dyn Socket>, TargetError> {
        let allowed = self.allowed_addresses(IpProtocol::Tcp, host, port).await?;
        let mut addresses = Alternating::default();
        addresses.add(allowed);
        let attempt = |address| async move {
            tokio::time::timeout_at(until, self.connect_tcp(address, kind))
                .await
                .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
                .map_err(|error| self.failed(&format!("{target} ({address})"), &error))
        };

        let failures = match Race::TCP
            .run(&mut addresses, stream::empty(), attempt)
            .await
        {
            Ok(socket) => return Ok(socket),
            Err(failures) => failures,
        };
        let last = failures.into_iter().next_back();
        Err(last.unwrap_or_else(|| self.not_allowed(target, "")))
    }

    fn unresolved(&self, host: &HostName, why: &str) -> TargetError {
        let cause = format!("{} {} cannot resolve {host} ({why})", self.role, self.name);
        let remedy = format!("the name is looked up on {}'s host", self.role);
        TargetError::new(Reason::ResolveFailed, Diagnosis::new(cause, remedy))
    }

    /// Turns the error of a TCP or UDP socket into the reason and the message of a refusal.
    fn failed(&self, target: &str, error: &io::Error) -> TargetError {
        let role = self.role;
        if error.kind() == io::ErrorKind::ConnectionRefused {
            let cause = format!("{target} refused {role}'s connection");
            let remedy = "does the service run, and on that port?";
            TargetError::new(Reason::Refused, Diagnosis::new(cause, remedy))
        } else if error.kind() == io::ErrorKind::TimedOut {
            let message = format!("{target} did not answer {role} in time");
            TargetError::new(Reason::Timeout, message)
        } else {
            let message = format!("{role} cannot reach {target}: {error}");
            let is_full = error.kind() == io::ErrorKind::QuotaExceeded;
            TargetError::new(
                if is_full {
                    Reason::Overloaded
                } else {
                    Reason::Unreachable
                },
                message,
            )
        }
    }
}

fn unix_failure(target: &Target, error: &io::Error) -> TargetError {
    use io::ErrorKind::{ConnectionRefused, PermissionDenied};
    let reason = if matches!(error.kind(), ConnectionRefused | PermissionDenied) {
        Reason::Refused
    } else {
        Reason::Unreachable
    };
    TargetError::new(reason, format!("{target}: {error}"))
}
