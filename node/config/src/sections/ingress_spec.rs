//! The model of an ingress that a running proxy uses, and its reload.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use mesh_proto::IpProtocol;

use super::acme::AcmeSettings;
use super::auth::AuthSpec;
use super::clients::ClientNetworks;
use super::ingress::ListenerKeys;
use super::ingress_gateway::GatewaySpec;
use super::ingress_kind::KindKeys;
use super::ingress_port::{PortSpec, UdpSpec};
use super::ingress_tls::IngressCertificate;
use super::listeners::ListenRange;
use crate::key::{Effect, full_key};
use crate::reload::{IngressChange, IngressChanges, Reloaded};

/// The released order of these keys in the report of a reload.
const REPORT_ORDER: [&str; 7] = [
    "bytes_per_second",
    "hosts",
    "connections_max",
    "upstream_ca",
    "public_url",
    "trusted_proxies",
    "accept_proxy",
];

/// All settings of an ingress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressSpec {
    /// The address of the first port.
    pub listen: SocketAddr,
    /// The IP address that this proxy binds for a shared ingress, in place of that of `listen`.
    pub socket_ip: Option<IpAddr>,
    /// More than 1 only for the kinds `tcp` and `udp`.
    pub port_count: u16,
    /// The keys with a default that all kinds have, to which this struct dereferences.
    pub keys: ListenerKeys,
    /// Those of other kinds have their defaults.
    pub kind_keys: KindKeys,
    /// The certificates from files. The first one serves the names that no other covers.
    pub certificates: Vec<Arc<IngressCertificate>>,
    /// The source of the certificates for all other sites.
    pub acme: Option<AcmeSettings>,
    /// Whether it presents the proxy's current certificate, in place of `certificates`.
    pub has_proxy_certificate: bool,
    /// A program can set a method that the kind or the lack of TLS makes impossible. Such an ingress must accept no
    /// client.
    pub auth: AuthSpec,
    pub allow_from: ClientNetworks,
    pub deny_from: ClientNetworks,
    pub protocol: IngressProtocol,
}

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

impl Deref for IngressSpec {
    type Target = ListenerKeys;

    fn deref(&self) -> &ListenerKeys {
        &self.keys
    }
}

impl DerefMut for IngressSpec {
    fn deref_mut(&mut self) -> &mut ListenerKeys {
        &mut self.keys
    }
}

impl IngressSpec {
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
        ) && !matches!(self.auth, AuthSpec::ClientCa(_) | AuthSpec::Users)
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
        let mut stored = Reloaded::default();
        self.keys.reload(&mut new.keys, table, &mut stored);
        self.kind_keys
            .reload(&mut new.kind_keys, table, &mut stored);
        for name in REPORT_ORDER {
            stored.move_to_end(&full_key(table, name));
        }
        report.changed.append(&mut stored.changed);
        report.needs_restart.append(&mut stored.needs_restart);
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
    running: &[IngressSpec],
    new: &mut [IngressSpec],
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
