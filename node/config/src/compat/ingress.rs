//! The released view of an ingress.

use std::net::SocketAddr;

use mesh_proto::IpProtocol;
use mesh_proto::name::AgentRef;
use mesh_proto::target::Target;
use rustls::pki_types::CertificateDer;

use crate::{
    AgentSelector, AuthSpec, Authorities, ClientNetworks, IngressAuth, IngressCertificate,
    IngressProtocol, IngressSpec, IngressTls, KindKeys, ListenerKeys, PortSpec, Preference,
};

/// A listener for users on a proxy.
#[derive(Debug, Clone)]
pub struct IngressConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The `Host` names or IP addresses that an `http` ingress serves. On a loopback address, the loopback names are
    /// served too. On another address, an empty list serves every name.
    pub hosts: Vec<String>,
    /// The most connections of users at one time; further ones wait in the kernel's queue.
    pub connections_max: u32,
    /// The certificate for TLS; without one, the ingress is plain.
    pub tls: Option<IngressTls>,
    /// The authentication of users.
    pub auth: IngressAuth,
    /// The protocol.
    pub kind: IngressKind,
}

/// The protocol of an ingress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressKind {
    /// `/client/<agent>/<scheme>/<host:port>/<path>`.
    Http {
        /// Authorities (PEM) that `https` targets are verified against; `None`: the system's.
        upstream_ca: Option<Vec<CertificateDer<'static>>>,
    },
    /// A port bound to one agent's target.
    Tcp {
        /// The name of the agent.
        agent: AgentRef,
        /// The target that the agent dials.
        target: Target,
    },
}

impl IngressConfig {
    /// Configures a plain ingress at `listen` without authentication, for embedding and tests: set
    /// `auth` before listening on an address that other hosts can reach.
    #[must_use]
    pub fn new(listen: SocketAddr, kind: IngressKind) -> Self {
        let defaults = ListenerKeys::default();
        Self {
            listen,
            hosts: defaults.hosts,
            connections_max: defaults.connections_max,
            tls: None,
            auth: IngressAuth::Open,
            kind,
        }
    }
}

impl From<IngressConfig> for IngressSpec {
    fn from(config: IngressConfig) -> Self {
        let (protocol, upstream_ca) = match config.kind {
            IngressKind::Http { upstream_ca } => (IngressProtocol::Http, upstream_ca),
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
                (IngressProtocol::Tcp(ports), None)
            }
        };
        Self {
            listen: config.listen,
            socket_ip: None,
            port_count: 1,
            keys: ListenerKeys {
                connections_max: config.connections_max,
                hosts: config.hosts,
                ..ListenerKeys::default()
            },
            kind_keys: KindKeys {
                upstream_ca: upstream_ca.map(Authorities::from),
                ..KindKeys::default()
            },
            certificates: Vec::from_iter(config.tls.map(IngressCertificate::new)),
            acme: None,
            has_proxy_certificate: false,
            auth: config.auth.into(),
            allow_from: ClientNetworks::default(),
            deny_from: ClientNetworks::empty(),
            protocol,
        }
    }
}

impl IngressSpec {
    /// Returns the view, unless it would lose a setting.
    pub(crate) fn to_config(&self) -> Option<IngressConfig> {
        let kind = match &self.protocol {
            IngressProtocol::Http => IngressKind::Http {
                upstream_ca: self
                    .kind_keys
                    .upstream_ca
                    .as_ref()
                    .map(|it| it.certificates().to_vec()),
            },
            IngressProtocol::Socks5(_) | IngressProtocol::Connect(_) => return None,
            IngressProtocol::Tcp(PortSpec {
                agents: AgentSelector::One(agent),
                targets,
                ..
            }) => IngressKind::Tcp {
                agent: agent.clone(),
                target: targets.first().target.clone(),
            },
            IngressProtocol::Tcp(_) | IngressProtocol::Udp(_) | IngressProtocol::Sites { .. } => {
                return None;
            }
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

    /// Whether an [`IngressConfig`] can express the ingress. Does not copy its authorities, which may be large.
    pub(crate) fn is_plain(&self) -> bool {
        let mut bare = self.clone();
        bare.kind_keys.upstream_ca = None;
        if matches!(bare.auth, AuthSpec::ClientCa(_)) {
            bare.auth = AuthSpec::Open;
        }
        bare.to_config().is_some()
    }
}
