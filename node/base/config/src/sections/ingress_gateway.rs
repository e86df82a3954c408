//! The ingresses `socks5` and `connect`, whose clients name the target.

use mesh_proto::remedy::Remedy;

use super::backend::AgentSelector;
use super::ingress_kind::KindSection;
use super::ingress_spec::IngressProtocol;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::reload::Reloaded;

/// The remedy for a `socks5` ingress that needs encryption or certificates.
pub(super) fn use_connect() -> Remedy {
    Remedy::from("use ")
        .entry("kind", "connect")
        .then(" with tls")
}

/// The protocol in which a client names its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayProtocol {
    Socks5,
    /// `CONNECT` and `GET http://…`.
    Connect,
}

/// The keys of these kinds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewaySpec {
    /// Without them, the client chooses an agent.
    pub agents: Option<AgentSelector>,
    pub sticky: bool,
}

impl GatewaySpec {
    fn read(check: &mut Checker<'_>, table: &FullKey) -> Option<Self> {
        let agents = KindSection::agent().optional().read(check, table);
        let sticky = KindSection::sticky().read(check, table);
        Some(Self {
            agents: agents?,
            sticky: sticky?,
        })
    }

    pub(super) fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        KindSection::agent().reload(&self.agents, &mut new.agents, table, report);
        KindSection::sticky().reload(&self.sticky, &mut new.sticky, table, report);
    }
}

impl IngressProtocol {
    /// Returns the keys of the kinds `socks5` and `connect`.
    pub fn gateway(&self) -> Option<&GatewaySpec> {
        let (Self::Socks5(spec) | Self::Connect(spec)) = self else {
            return None;
        };
        Some(spec)
    }
}

pub(super) fn read_socks5(check: &mut Checker<'_>, table: &FullKey) -> Option<IngressProtocol> {
    let key = key!(table as ingress, tls);
    if check.is_set(&key) {
        let what = "cannot work for kind \"socks5\": SOCKS clients do not speak TLS";
        check.error(&key, what, use_connect());
    }
    GatewaySpec::read(check, table).map(IngressProtocol::Socks5)
}

pub(super) fn read_connect(check: &mut Checker<'_>, table: &FullKey) -> Option<IngressProtocol> {
    GatewaySpec::read(check, table).map(IngressProtocol::Connect)
}
