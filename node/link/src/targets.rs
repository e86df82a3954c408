//! Checks that a target is allowed, resolves it, and connects to it.
//!
//! A name is resolved once, and only addresses that passed the check are dialled. A resolver that changes its
//! answer can therefore not bypass the check.

mod attempts;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use futures_util::stream;
use mesh_config::{ServiceConfig, WorkloadConfig, writable_volumes};
use mesh_io::net::race::{Addresses as _, Alternating, Race};
use mesh_io::net::{Network, Socket};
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
#[derive(Debug, Clone, Copy)]
pub struct Targets<'a> {
    pub network: &'a Arc<dyn Network>,
    pub attempts: &'a AttemptLimits,
    pub allow: &'a AllowList,
    pub services: &'a [ServiceConfig],
    /// Their developers may be able to replace a Unix socket with a link.
    pub workloads: &'a [WorkloadConfig],
    /// The role of this node in messages to users: "the agent".
    pub role: &'a str,
    pub name: &'a NodeName,
    /// The name of the allow list in messages to users.
    pub list: &'a str,
    /// Whether that list is in an agent's config file that no installer writes.
    pub is_own_config: bool,
    /// Whether refusals may reveal how names that are not allowed resolve. Otherwise, a client without access could
    /// query this host's resolver.
    pub reveals_dns: bool,
}

/// Why a target was not connected.
#[derive(Debug)]
pub struct TargetError {
    pub reason: Reason,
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
            refused.for_everyone()
        } else {
            refused
        }
    }
}

impl Targets<'_> {
    /// Connects to a target. `until` limits the attempts at the addresses of a name; the caller limits the total time.
    ///
    /// # Errors
    /// Returns the refusal to send to the client.
    pub async fn connect(
        &self,
        target: &Target,
        until: Instant,
    ) -> Result<Box<dyn Socket>, TargetError> {
        let target = self.resolve_service(IpProtocol::Tcp, target)?;
        match target {
            Target::Address(address) if self.allow.permits_address(*address) => {
                let connected = self.connect_tcp(*address).await;
                connected.map_err(|error| self.failed(&target.to_string(), &error))
            }
            Target::Unix(path) if self.allow.permits_unix(path) => {
                let connected = self.connect_unix(Path::new(path.as_str())).await;
                connected.map_err(|error| unix_failure(target, &error))
            }
            Target::Address(_) | Target::Unix(_) => Err(self.not_allowed(target, "")),
            Target::Host { host, port } => self.connect_host(target, host, *port, until).await,
            Target::Service(_) => Err(TargetError::new(
                Reason::BadTarget,
                "a service's address must not be another service",
            )),
        }
    }

    /// Checks a target without connecting. With the `peer` of an open connection, that address is checked, whatever the
    /// target means now.
    pub async fn check(
        &self,
        target: &Target,
        peer: Option<SocketAddr>,
    ) -> Result<(), TargetError> {
        let (allow, tcp) = (self.allow, IpProtocol::Tcp);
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

    /// Checks the right to an open connection to `target`, which has reached `peer`. It resolves no host name, and a
    /// service may have moved to another allowed address.
    pub fn check_open(&self, target: &Target, peer: Option<SocketAddr>) -> Result<(), String> {
        let (allow, tcp) = (self.allow, IpProtocol::Tcp);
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

    /// Checks that `target` still means the `addresses` of an open flow, and that these are allowed. It resolves no host name.
    pub fn check_flow(&self, target: &Target, addresses: &FlowAddresses) -> Result<(), String> {
        if self.permits_flow(target, addresses) {
            return Ok(());
        }
        let (target, list) = (IpProtocol::Udp.to(target), self.list);
        Err(format!(
            "{target} has another address, or is no longer in {list}"
        ))
    }

    fn permits_flow(&self, target: &Target, addresses: &FlowAddresses) -> bool {
        let (udp, remotes) = (IpProtocol::Udp, &addresses.remotes);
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

    /// Connects a UDP socket to a target. The caller limits the time.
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
        let (mut sockets, mut failure) = (Vec::new(), io::Error::from(io::ErrorKind::NotFound));
        let remotes: Vec<SocketAddr> = [true, false]
            .into_iter()
            .filter_map(of_family)
            .copied()
            .collect();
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

    async fn connect_tcp(&self, address: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let attempt = || self.network.connect(address);
        self.attempts.connect(address, attempt).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<Box<dyn Socket>> {
        paths::connect(&**self.network, writable_volumes(self.workloads), path).await
    }

    /// Returns the address of a service, and other targets unchanged.
    pub fn resolve_service<'t>(
        &'t self,
        protocol: IpProtocol,
        target: &'t Target,
    ) -> Result<&'t Target, TargetError> {
        let Target::Service(name) = target else {
            return Ok(target);
        };
        let (role, node) = (self.role, self.name);
        let diagnosis = match self.services.iter().find(|service| service.name == *name) {
            Some(service) if service.protocol.ip_protocol() == protocol => {
                return Ok(&service.address);
            }
            Some(service) => Diagnosis::new(
                format!(
                    "the service `{name}` of {role} {node} has the protocol {}",
                    service.protocol
                ),
                format!("dial {}", service.protocol.ip_protocol().to(target)),
            ),
            None => Diagnosis::new(
                format!("{role} {node} has no service `{name}`"),
                "check the [[service]] sections in its config",
            ),
        };
        Err(TargetError::new(Reason::BadTarget, diagnosis))
    }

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

    async fn connect_host(
        &self,
        target: &Target,
        host: &HostName,
        port: u16,
        until: Instant,
    ) -> Result<Box<dyn Socket>, TargetError> {
        let allowed = self.allowed_addresses(IpProtocol::Tcp, host, port).await?;
        let mut addresses = Alternating::default();
        addresses.add(allowed);
        let attempt = |address| async move {
            tokio::time::timeout_at(until, self.connect_tcp(address))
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
