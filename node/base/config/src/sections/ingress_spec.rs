//! What an ingress serves, its creation in code, and its reload.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;
use std::net::SocketAddr;

use mesh_proto::IpProtocol;
use mesh_proto::name::AgentRef;
use mesh_proto::target::Target;
use rustls::pki_types::CertificateDer;

use super::agent_choice::Preference;
use super::auth::IngressAuth;
use super::authorities::Authorities;
use super::backend::AgentSelector;
use super::ingress::IngressConfig;
use super::ingress_gateway::GatewaySpec;
use super::ingress_port::{PortSpec, UdpSpec};
use super::ingress_tls::{IngressCertificate, IngressTls};
use super::listeners::ListenRange;
use crate::key::{Effect, full_key};
use crate::reload::{IngressChange, IngressChanges, Reloaded};

/// What an ingress serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressProtocol {
    Http,
    /// With `redirect`, it needs no authentication and must reach no target.
    Sites {
        redirect: bool,
    },
    Socks5(GatewaySpec),
    Connect(GatewaySpec),
    Tcp(PortSpec),
    Udp(UdpSpec),
}

/// The kinds of ingresses that a program can create with [`IngressConfig::new`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressKind {
    /// `/client/<agent>/<scheme>/<host:port>/<path>`.
    Http {
        /// The authorities of `https` targets; `None` means the system's.
        upstream_ca: Option<Vec<CertificateDer<'static>>>,
    },
    /// A port that leads to one target of one agent.
    Tcp {
        /// The name of the agent.
        agent: AgentRef,
        /// The target that the agent dials.
        target: Target,
    },
}

impl IngressConfig {
    /// Configures a plain ingress at `listen` without authentication. On an address that other hosts can reach, it
    /// needs `auth` or `open`.
    #[must_use]
    pub fn new(listen: SocketAddr, kind: IngressKind) -> Self {
        match kind {
            IngressKind::Http { upstream_ca } => {
                let mut ingress = Self::with_defaults(listen, IngressProtocol::Http);
                ingress.kind_keys.upstream_ca = upstream_ca.map(Authorities::from);
                ingress
            }
            IngressKind::Tcp { agent, target } => {
                let ports = PortSpec {
                    agents: AgentSelector::One(agent),
                    targets: IpProtocol::Tcp.to(&target).into(),
                    is_monitored: true,
                    standby: None,
                    prefer: Preference::Any,
                    sticky: false,
                    send_proxy: None,
                };
                Self::with_defaults(listen, IngressProtocol::Tcp(ports))
            }
        }
    }

    /// Serves TLS with this certificate, in place of any others.
    pub fn set_tls(&mut self, tls: IngressTls) {
        self.certificates = vec![IngressCertificate::new(tls)];
        self.acme = None;
        self.has_proxy_certificate = false;
    }

    /// Returns the ports, which identify the ingress.
    pub fn range(&self) -> ListenRange {
        let is_udp = matches!(self.protocol, IngressProtocol::Udp(_));
        ListenRange {
            protocol: if is_udp {
                IpProtocol::Udp
            } else {
                IpProtocol::Tcp
            },
            first: self.listen,
            count: self.port_count,
        }
    }

    /// Returns the addresses of its sockets.
    pub fn bound_range(&self) -> ListenRange {
        let mut range = self.range();
        if let Some(ip) = self.socket_ip {
            range.first.set_ip(ip);
        }
        range
    }

    /// Whether clients connect with TLS.
    pub fn has_tls(&self) -> bool {
        !self.certificates.is_empty() || self.acme.is_some() || self.has_proxy_certificate
    }

    /// Whether nodes can open their WebSockets on this port.
    pub fn can_accept_nodes(&self) -> bool {
        matches!(
            self.protocol,
            IngressProtocol::Http | IngressProtocol::Sites { .. }
        ) && !matches!(self.auth, IngressAuth::ClientCa(_) | IngressAuth::Users)
    }

    /// Whether clients reach the targets of sites through this ingress.
    pub fn serves_sites(&self) -> bool {
        self.protocol == IngressProtocol::Sites { redirect: false }
    }

    /// Whether both have the same kind, and both or neither have TLS. Only then can one continue the connections of the
    /// other.
    pub fn speaks_like(&self, other: &Self) -> bool {
        discriminant(&self.protocol) == discriminant(&other.protocol)
            && self.has_tls() == other.has_tls()
    }

    /// Reports the keys in which `new` differs.
    fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        let has_same_tls = self.certificates == new.certificates
            && self.acme == new.acme
            && self.has_proxy_certificate == new.has_proxy_certificate;
        let has_same_kind = discriminant(&self.protocol) == discriminant(&new.protocol);
        for (name, is_same) in [
            ("listen", self.socket_ip == new.socket_ip),
            ("tls", has_same_tls),
            ("auth", self.auth == new.auth),
            ("kind", has_same_kind),
            ("allow_from", self.allow_from == new.allow_from),
            ("deny_from", self.deny_from == new.deny_from),
        ] {
            if !is_same {
                report.changed.push(full_key(table, name));
            }
        }
        self.reload_keys(new, table, report);
        self.kind_keys.reload(&mut new.kind_keys, table, report);
        match (&self.protocol, &mut new.protocol) {
            (IngressProtocol::Tcp(old), IngressProtocol::Tcp(new)) => {
                old.reload(new, table, report);
            }
            (IngressProtocol::Udp(old), IngressProtocol::Udp(new)) => {
                old.reload(new, table, report);
            }
            (IngressProtocol::Sites { redirect }, IngressProtocol::Sites { redirect: new }) => {
                report.compare(full_key(table, "redirect"), Effect::AtOnce, redirect, new);
            }
            (IngressProtocol::Socks5(old), IngressProtocol::Socks5(new))
            | (IngressProtocol::Connect(old), IngressProtocol::Connect(new)) => {
                old.reload(new, table, report);
            }
            _ => {}
        }
    }
}

/// Reports the added, changed and removed ingresses, which are identified by their ports. Returns the meaning of each
/// key that it has reported.
pub(super) fn reload(
    running: &[IngressConfig],
    new: &mut [IngressConfig],
    report: &mut Reloaded,
) -> IngressChanges {
    let mut changes = IngressChanges::new();
    let mut key_of = |change: IngressChange| {
        let key = change.to_string();
        changes.insert(key.clone(), change);
        key
    };
    let mut positions: BTreeMap<ListenRange, VecDeque<usize>> = BTreeMap::new();
    for (position, old) in running.iter().enumerate() {
        // Several ingresses can have the port 0.
        positions
            .entry(old.range())
            .or_default()
            .push_back(position);
    }
    for (index, spec) in new.iter_mut().enumerate() {
        let same = positions.get_mut(&spec.range());
        let Some(position) = same.and_then(VecDeque::pop_front) else {
            report.changed.push(key_of(IngressChange::Added(index)));
            continue;
        };
        let mut fields = Reloaded::default();
        running[position].reload(spec, "", &mut fields);
        let mut in_entry = |field| key_of(IngressChange::Changed(index, field));
        report
            .changed
            .extend(fields.changed.into_iter().map(&mut in_entry));
        report
            .needs_restart
            .extend(fields.needs_restart.into_iter().map(in_entry));
    }
    let mut removed: Vec<_> = positions.into_values().flatten().collect();
    removed.sort_by_key(|position| (running[*position].listen.port(), *position));
    for position in removed {
        report
            .changed
            .push(key_of(IngressChange::Removed(running[position].range())));
    }
    changes
}
