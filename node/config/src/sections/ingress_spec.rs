//! The model of an ingress that a running proxy uses, and its reload.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
    /// A reload can change the method, even to one that the kind or the lack of TLS makes impossible. Such an
    /// ingress must accept no client.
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

    /// Reports the keys in which `new` differs, and reverts those that need a restart.
    fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        let same_kind = discriminant(&self.protocol) == discriminant(&new.protocol);
        // A certificate can be renewed, but TLS cannot be enabled or disabled. ACME depends on the kind.
        let keeps_tls = self.has_tls() == new.has_tls() && (same_kind || new.acme.is_none());
        let effect = if keeps_tls {
            Effect::NewConnections
        } else {
            Effect::Restart
        };
        let tls = |spec: &Self| {
            (
                spec.certificates.clone(),
                spec.acme.clone(),
                spec.has_proxy_certificate,
            )
        };
        let mut new_tls = tls(new);
        report.compare(full_key(table, "tls"), effect, &tls(self), &mut new_tls);
        (new.certificates, new.acme, new.has_proxy_certificate) = new_tls;
        let same_listener = same_kind && self.range() == new.range();
        if self.auth != new.auth {
            let written = new.auth.clone();
            // The previous listener may reach more than the new one, so it gets no clients that it refuses now.
            let may_widen = same_listener && (keeps_tls || new.auth != AuthSpec::Open);
            if !may_widen && self.auth != AuthSpec::Open {
                new.auth = match (&self.auth, &new.auth) {
                    (AuthSpec::Tokens(old), AuthSpec::Tokens(next)) => {
                        AuthSpec::Tokens(old.intersection(next).into())
                    }
                    _ => self.auth.clone(),
                };
            }
            if new.auth != self.auth {
                report.changed.push(full_key(table, "auth"));
            }
            if new.auth != written {
                report.needs_restart.push(full_key(table, "auth"));
            }
        }
        if !same_kind {
            report.needs_restart.push(full_key(table, "kind"));
        }
        let (allowed, denied) = (new.allow_from.clone(), new.deny_from.clone());
        // Like `auth`, they only become stricter while the listener waits for a restart.
        if !(same_listener && keeps_tls) {
            new.allow_from = self.allow_from.intersection(&allowed);
            new.deny_from = self.deny_from.union(&denied);
        }
        for (name, old, applied, written) in [
            ("allow_from", &self.allow_from, &new.allow_from, &allowed),
            ("deny_from", &self.deny_from, &new.deny_from, &denied),
        ] {
            if applied != old {
                report.changed.push(full_key(table, name));
            }
            if applied != written {
                report.needs_restart.push(full_key(table, name));
            }
        }
        if !same_listener {
            *new = Self {
                keys: ListenerKeys {
                    connections_max: new.connections_max,
                    ..self.keys.clone()
                },
                certificates: new.certificates.clone(),
                acme: new.acme.clone(),
                has_proxy_certificate: new.has_proxy_certificate,
                auth: new.auth.clone(),
                allow_from: new.allow_from.clone(),
                deny_from: new.deny_from.clone(),
                ..self.clone()
            };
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
                // `redirect` excludes `tls`, so they change together.
                report.compare(full_key(table, "redirect"), effect, redirect, new);
            }
            (IngressProtocol::Socks5(old), IngressProtocol::Socks5(new))
            | (IngressProtocol::Connect(old), IngressProtocol::Connect(new)) => {
                old.reload(new, table, report);
            }
            _ => {}
        }
    }

    /// Whether both ingresses give the same clients access to the same things.
    pub(super) fn has_same_access(&self, other: &Self) -> bool {
        self.listen == other.listen
            && self.auth == other.auth
            && self.allow_from == other.allow_from
            && self.deny_from == other.deny_from
            && self.protocol == other.protocol
    }
}

/// Adds, changes and removes ingresses, which are identified by their ports. A change between a
/// specific address and all addresses on the same port needs a restart, because the port is free only
/// after the previous listener is closed. Returns the meaning of each key that it has reported.
pub(super) fn reload(
    running: &[IngressSpec],
    new: &mut Vec<IngressSpec>,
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
    let same: Vec<_> = new
        .iter()
        .map(|new| positions.get_mut(&new.range())?.pop_front())
        .collect();
    let mut removed: Vec<_> = positions.into_values().flatten().collect();
    removed.sort_by_key(|position| (running[*position].listen.port(), *position));
    let ranges = removed
        .iter()
        .map(|position| (*position, running[*position].range()));
    let blockers = blockers(
        &ranges.collect(),
        &Vec::from_iter(new.iter().map(IngressSpec::range)),
    );
    // The place in `new` of each previous ingress that stays until the restart.
    let mut kept: BTreeMap<usize, usize> = BTreeMap::new();
    for (index, (mut spec, blockers)) in std::mem::take(new).into_iter().zip(blockers).enumerate() {
        let mut fields = Reloaded::default();
        if let Some(position) = same[index] {
            running[position].reload(&mut spec, "", &mut fields);
            new.push(spec);
        } else if blockers.is_empty() {
            report.changed.push(key_of(IngressChange::Added(index)));
            new.push(spec);
        } else {
            fields.needs_restart.push("listen".into());
            for position in blockers {
                let place = *kept.entry(position).or_insert_with(|| {
                    new.push(running[position].clone());
                    new.len() - 1
                });
                let mut next = spec.clone();
                new[place].reload(&mut next, "", &mut fields);
                new[place] = next;
            }
        }
        let mut in_entry = |field| key_of(IngressChange::Changed(index, field));
        report
            .changed
            .extend(fields.changed.into_iter().map(&mut in_entry));
        report
            .needs_restart
            .extend(fields.needs_restart.into_iter().map(in_entry));
    }
    for position in removed
        .into_iter()
        .filter(|position| !kept.contains_key(position))
    {
        report
            .changed
            .push(key_of(IngressChange::Removed(running[position].range())));
    }
    changes
}

/// Returns for each range of `new` the positions of the `removed` ones that keep it from starting. One that needs a socket
/// of another address on the same port waits for a restart. All that it overlaps then stay, so their other successors wait too.
fn blockers(removed: &BTreeMap<usize, ListenRange>, new: &[ListenRange]) -> Vec<BTreeSet<usize>> {
    let ports: BTreeSet<(u16, usize)> = removed
        .iter()
        .flat_map(|(position, range)| range.ports().map(|port| (port, *position)))
        .filter(|(port, _)| *port != 0)
        .collect();
    let overlaps = |range: &ListenRange| -> BTreeSet<usize> {
        let (first, last) = range.ports().into_inner();
        let same_ports = ports
            .range((first, 0)..=(last, usize::MAX))
            .map(|(_, position)| *position);
        same_ports
            .filter(|position| shares_addresses(removed[position], *range))
            .collect()
    };
    let mut overlaps: Vec<_> = new.iter().map(overlaps).collect();
    let mut blockers = vec![BTreeSet::new(); new.len()];
    let mut kept = BTreeSet::new();
    loop {
        let is_blocked = |index: &usize| {
            let blocks = |position| {
                kept.contains(position) || removed[position].first.ip() != new[*index].first.ip()
            };
            overlaps[*index].iter().any(blocks)
        };
        let blocked: Vec<_> = (0..new.len()).filter(is_blocked).collect();
        if blocked.is_empty() {
            return blockers;
        }
        for index in blocked {
            blockers[index] = std::mem::take(&mut overlaps[index]);
            kept.extend(blockers[index].iter().copied());
        }
    }
}

fn shares_addresses(one: ListenRange, other: ListenRange) -> bool {
    let ips = [one, other].map(|range| range.first.ip());
    one.protocol == other.protocol && (ips[0] == ips[1] || ips.iter().any(IpAddr::is_unspecified))
}
