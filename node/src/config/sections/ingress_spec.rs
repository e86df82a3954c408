//! The model of an ingress that a running proxy uses, and its reload.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;
use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::acme::AcmeSettings;
use super::auth::AuthSpec;
use super::authorities::Authorities;
use super::backend::{AgentSelector, Backend};
use super::clients::ClientNetworks;
use super::ingress::{IngressConfig, ListenerSection};
use super::ingress_gateway::GatewaySpec;
use super::ingress_kind::{IngressKind, KindSection};
use super::ingress_tls::IngressCertificate;
use crate::config::key::{Effect, full_key};
use crate::config::reload::Reloaded;

/// All settings of an ingress. [`IngressConfig`] can express only some of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IngressSpec {
    pub(crate) listen: SocketAddr,
    pub(crate) connections_max: u32,
    pub(crate) hosts: Vec<String>,
    /// The certificates from files. The first one serves the names that no other covers.
    pub(crate) certificates: Vec<Arc<IngressCertificate>>,
    /// The source of the certificates for all other sites.
    pub(crate) acme: Option<AcmeSettings>,
    /// Whether it presents the proxy's current certificate, in place of `certificates`.
    pub(crate) has_proxy_certificate: bool,
    /// Without a final slash.
    pub(crate) public_url: Option<String>,
    /// A reload can change the method, even to one that the kind or the lack of TLS makes impossible. Such an
    /// ingress must accept no client.
    pub(crate) auth: AuthSpec,
    pub(crate) allow_from: ClientNetworks,
    pub(crate) bytes_per_second: Option<u64>,
    /// The authorities of `https` targets; `None`: the system's.
    pub(crate) upstream_ca: Option<Authorities>,
    /// The peers whose forwarded fields are used; `None` if the key is absent.
    pub(crate) trusted_proxies: Option<Vec<IpNet>>,
    /// The peers whose connections begin with a PROXY header.
    pub(crate) accept_proxy: Vec<IpNet>,
    pub(crate) protocol: IngressProtocol,
}

/// What an ingress serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum IngressProtocol {
    Http,
    /// With `redirect`, it needs no authentication and must reach no target.
    Sites {
        redirect: bool,
    },
    Socks5(GatewaySpec),
    Connect(GatewaySpec),
    Tcp(Backend),
}

impl From<IngressConfig> for IngressSpec {
    fn from(config: IngressConfig) -> Self {
        let (protocol, upstream_ca) = match config.kind {
            IngressKind::Http { upstream_ca } => (IngressProtocol::Http, upstream_ca),
            IngressKind::Tcp { agent, target } => {
                let backend = Backend {
                    agents: AgentSelector::One(agent),
                    target,
                    sticky: false,
                    send_proxy: None,
                };
                (IngressProtocol::Tcp(backend), None)
            }
        };
        Self {
            listen: config.listen,
            connections_max: config.connections_max,
            hosts: config.hosts,
            certificates: Vec::from_iter(config.tls.map(IngressCertificate::new)),
            acme: None,
            has_proxy_certificate: false,
            public_url: None,
            auth: config.auth.into(),
            allow_from: ClientNetworks::default(),
            bytes_per_second: None,
            upstream_ca: upstream_ca.map(Authorities::from),
            trusted_proxies: None,
            accept_proxy: Vec::new(),
            protocol,
        }
    }
}

impl IngressSpec {
    /// Whether clients connect with TLS.
    pub(crate) fn has_tls(&self) -> bool {
        !self.certificates.is_empty() || self.acme.is_some() || self.has_proxy_certificate
    }

    /// Whether nodes can open their WebSockets on this port.
    pub(crate) fn can_accept_nodes(&self) -> bool {
        matches!(
            self.protocol,
            IngressProtocol::Http | IngressProtocol::Sites { .. }
        ) && !matches!(self.auth, AuthSpec::ClientCa(_) | AuthSpec::Users)
    }

    /// Whether clients reach the targets of sites through this ingress.
    pub(crate) fn serves_sites(&self) -> bool {
        self.protocol == IngressProtocol::Sites { redirect: false }
    }

    /// Returns the public form, unless it would lose a setting.
    pub(crate) fn to_config(&self) -> Option<IngressConfig> {
        let kind = match &self.protocol {
            IngressProtocol::Http => IngressKind::Http {
                upstream_ca: self
                    .upstream_ca
                    .as_ref()
                    .map(|it| it.certificates().to_vec()),
            },
            IngressProtocol::Socks5(_) | IngressProtocol::Connect(_) => return None,
            IngressProtocol::Tcp(Backend {
                agents: AgentSelector::One(agent),
                target,
                ..
            }) => IngressKind::Tcp {
                agent: agent.clone(),
                target: target.clone(),
            },
            IngressProtocol::Tcp(_) | IngressProtocol::Sites { .. } => return None,
        };
        let config = IngressConfig {
            listen: self.listen,
            hosts: self.hosts.clone(),
            connections_max: self.connections_max,
            tls: self.certificates.first().map(|it| it.tls.clone()),
            auth: self.auth.to_public()?,
            kind,
        };
        (Self::from(config.clone()) == *self).then_some(config)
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
        let same_listener = same_kind && self.listen == new.listen;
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
        let written = new.allow_from.clone();
        // Like `auth`, it only becomes stricter while the listener waits for a restart.
        if !(same_listener && keeps_tls) {
            new.allow_from = self.allow_from.intersection(&written);
        }
        if new.allow_from != self.allow_from {
            report.changed.push(full_key(table, "allow_from"));
        }
        if new.allow_from != written {
            report.needs_restart.push(full_key(table, "allow_from"));
        }
        if !same_listener {
            *new = Self {
                connections_max: new.connections_max,
                certificates: new.certificates.clone(),
                acme: new.acme.clone(),
                has_proxy_certificate: new.has_proxy_certificate,
                auth: new.auth.clone(),
                allow_from: new.allow_from.clone(),
                ..self.clone()
            };
        }
        ListenerSection::bytes_per_second().reload(
            &self.bytes_per_second,
            &mut new.bytes_per_second,
            table,
            report,
        );
        ListenerSection::hosts().reload(&self.hosts, &mut new.hosts, table, report);
        ListenerSection::connections_max().reload(
            &self.connections_max,
            &mut new.connections_max,
            table,
            report,
        );
        KindSection::upstream_ca().reload(&self.upstream_ca, &mut new.upstream_ca, table, report);
        KindSection::public_url().reload(&self.public_url, &mut new.public_url, table, report);
        KindSection::trusted_proxies().reload(
            &self.trusted_proxies,
            &mut new.trusted_proxies,
            table,
            report,
        );
        KindSection::accept_proxy().reload(
            &self.accept_proxy,
            &mut new.accept_proxy,
            table,
            report,
        );
        match (&self.protocol, &mut new.protocol) {
            (IngressProtocol::Tcp(old), IngressProtocol::Tcp(new)) => {
                KindSection::agent().reload(&old.agents, &mut new.agents, table, report);
                KindSection::target().reload(&old.target, &mut new.target, table, report);
                KindSection::sticky().reload(&old.sticky, &mut new.sticky, table, report);
                KindSection::send_proxy().reload(
                    &old.send_proxy,
                    &mut new.send_proxy,
                    table,
                    report,
                );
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
            && self.protocol == other.protocol
    }
}

/// Adds, changes and removes ingresses, which are identified by their address. A change between a
/// specific address and all addresses on the same port needs a restart, because the port is free only
/// after the previous listener is closed.
pub(super) fn reload(running: &[IngressSpec], new: &mut [IngressSpec], report: &mut Reloaded) {
    let mut positions: BTreeMap<SocketAddr, VecDeque<usize>> = BTreeMap::new();
    for (position, old) in running.iter().enumerate() {
        // Several ingresses can have the port 0.
        positions.entry(old.listen).or_default().push_back(position);
    }
    let same: Vec<_> = new
        .iter()
        .map(|new| positions.get_mut(&new.listen)?.pop_front())
        .collect();
    // The previous ingresses that have no new one at their address, by port and position.
    let mut unmatched: BTreeMap<(u16, usize), &IngressSpec> = positions
        .into_values()
        .flatten()
        .map(|position| {
            (
                (running[position].listen.port(), position),
                &running[position],
            )
        })
        .collect();
    for (index, (new, same)) in new.iter_mut().zip(same).enumerate() {
        let table = format!("ingress[{index}]");
        let port = new.listen.port();
        let mut same_port = unmatched.range((port, 0)..=(port, usize::MAX));
        if let Some(position) = same {
            running[position].reload(new, &table, report);
        } else if let Some((&key, &old)) =
            same_port.find(|(_, old)| share_a_port(old.listen, new.listen))
        {
            unmatched.remove(&key);
            report.needs_restart.push(full_key(&table, "listen"));
            old.reload(new, &table, report);
        } else {
            report.changed.push(table);
        }
    }
    for IngressSpec { listen, .. } in unmatched.values() {
        report.changed.push(format!("ingress (without {listen})"));
    }
}

/// Whether two different addresses conflict because one of them covers all addresses of the same port.
fn share_a_port(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    is_any && one.port() == other.port() && one.port() != 0
}
