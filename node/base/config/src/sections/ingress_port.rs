//! The ingresses `tcp` and `udp`, each of whose ports leads to one target.

use std::sync::Arc;
use std::time::Duration;

use mesh_proto::remedy::Remedy;
use mesh_proto::target::{TargetRange, UnequalPorts};
use mesh_proto::{IpProtocol, Principal, Target};

use super::agent_choice::{AgentChoice, Preference};
use super::auth::IngressAuth;
use super::backend::{AgentSelector, AliasRule, Backend, ProxyVersion};
use super::ingress::ListenerSection;
use super::ingress_kind::{KindSection, KindSpec};
use super::ingress_spec::IngressProtocol;
use super::listeners::ListenRange;
use crate::checker::Checker;
use crate::full_key::{FullKey, key, name};
use crate::reload::Reloaded;
use crate::values::is_loopback;

/// The keys of all listeners that `udp` cannot have, each with the reason and the remedy.
fn not_for_udp() -> [(&'static str, &'static str, Remedy); 3] {
    [
        (
            name!(ingress, auth),
            "packets carry no credentials",
            Remedy::from("write ")
                .entry("open", true)
                .then(" with allow_from, or let users run ")
                .command("forward"),
        ),
        (
            name!(ingress, tls),
            "TLS needs TCP",
            "remove it; a target's own encryption, such as DTLS, passes unchanged".into(),
        ),
        (
            name!(ingress, bytes_per_second),
            "packets cannot be slowed down",
            "remove it, and limit the rate in the firewall".into(),
        ),
    ]
}

/// The destinations of the ports of an ingress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortSpec {
    pub agents: AgentSelector,
    /// One target, or one for each port.
    pub targets: TargetRange,
    pub is_monitored: bool,
    pub(crate) standby: Option<Arc<AgentSelector>>,
    pub(crate) prefer: Preference,
    pub(crate) sticky: bool,
    pub(crate) send_proxy: Option<ProxyVersion>,
}

impl PortSpec {
    /// Returns the destination of the port that is `offset` above the first.
    pub fn backend(&self, offset: u16) -> Backend {
        Backend {
            agents: self.agents.clone(),
            standby: self.standby.clone(),
            prefer: self.prefer,
            target: self.targets.at(offset).target,
            sticky: self.sticky,
            send_proxy: self.send_proxy,
            aliases: AliasRule::Allow,
        }
    }

    pub fn choice(&self) -> AgentChoice<'_> {
        AgentChoice {
            agents: &self.agents,
            standby: self.standby.as_deref(),
            prefer: self.prefer,
        }
    }

    /// Describes the destination, as in `service:db of a1`.
    pub fn destination(&self) -> String {
        format!("{} of {}", self.targets, self.agents)
    }

    fn read(check: &mut Checker<'_>, table: &FullKey, protocol: IpProtocol) -> Option<Self> {
        let agents = KindSection::agent().read(check, table);
        let targets = read_targets(check, table, protocol);
        let sticky = KindSection::sticky().read(check, table);
        let standby = KindSection::standby().read(check, table);
        let prefer = KindSection::prefer().read(check, table);
        let is_monitored = KindSection::monitor().read(check, table);
        let send_proxy = match protocol {
            IpProtocol::Tcp => KindSection::send_proxy().read(check, table),
            IpProtocol::Udp => Some(None),
        };
        Some(Self {
            agents: agents?,
            targets: targets?,
            is_monitored: is_monitored?,
            standby: standby?,
            prefer: prefer?,
            sticky: sticky?,
            send_proxy: send_proxy?,
        })
    }

    pub(super) fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        KindSection::agent().reload(&self.agents, &mut new.agents, table, report);
        KindSection::target().reload(&self.targets, &mut new.targets, table, report);
        KindSection::monitor().reload(&self.is_monitored, &mut new.is_monitored, table, report);
        KindSection::sticky().reload(&self.sticky, &mut new.sticky, table, report);
        KindSection::standby().reload(&self.standby, &mut new.standby, table, report);
        KindSection::prefer().reload(&self.prefer, &mut new.prefer, table, report);
        KindSection::send_proxy().reload(&self.send_proxy, &mut new.send_proxy, table, report);
    }
}

/// The keys of the kind `udp`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UdpSpec {
    pub ports: PortSpec,
    pub idle_timeout: Duration,
}

impl UdpSpec {
    pub(super) fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        self.ports.reload(&mut new.ports, table, report);
        KindSection::idle_timeout().reload(
            &self.idle_timeout,
            &mut new.idle_timeout,
            table,
            report,
        );
    }
}

pub(super) fn read_tcp(check: &mut Checker<'_>, table: &FullKey) -> Option<IngressProtocol> {
    PortSpec::read(check, table, IpProtocol::Tcp).map(IngressProtocol::Tcp)
}

pub(super) fn read_udp(check: &mut Checker<'_>, table: &FullKey) -> Option<IngressProtocol> {
    for (name, why, remedy) in not_for_udp() {
        let key = table.entry(name);
        if check.is_set(&key) {
            check.error(&key, format!("cannot work for kind \"udp\": {why}"), remedy);
        }
    }
    let ports = PortSpec::read(check, table, IpProtocol::Udp);
    let idle_timeout = KindSection::idle_timeout().read(check, table);
    Some(IngressProtocol::Udp(UdpSpec {
        ports: ports?,
        idle_timeout: idle_timeout?,
    }))
}

/// Requires `open` for a `udp` ingress that other hosts can reach.
pub(super) fn permit_udp(
    check: &mut Checker<'_>,
    table: &FullKey,
    listener: &ListenerSection,
) -> Option<IngressAuth> {
    let key = key!(table as ingress, listen);
    let listen = ListenRange::written(check, &key)?;
    if is_loopback(listen.first) {
        return Some(IngressAuth::Open);
    }
    if !listener.open? {
        let what = format!("{listen} can be reached from other hosts, and has no authentication");
        let remedy = Remedy::from("add ")
            .entry("open", true)
            .then(" to accept every client, and allow_from to name their networks");
        return check.reject(&key, what, remedy);
    }
    if !listener.allow_from.as_ref()?.is_restricted() {
        check.warn(
            &key!(table as ingress, open),
            format!(
                "every client that reaches {listen} may use it, also with a forged address: \
                 add allow_from unless that is intended"
            ),
        );
    }
    Some(IngressAuth::Open)
}

/// Returns the number of ports in `listen`.
pub(super) fn read_port_count(
    check: &mut Checker<'_>,
    table: &FullKey,
    kind: &KindSpec,
) -> Option<u16> {
    let key = key!(table as ingress, listen);
    let listen = ListenRange::written(check, &key)?;
    if listen.count > 1 && !matches!(kind.name, "tcp" | "udp") {
        let what = "is a range, which only the kinds \"tcp\" and \"udp\" accept";
        return check.reject(&key, what, "write one port");
    }
    if Principal::ingress(listen.to_string()).is_err() {
        let what = "is too long for the name of a principal";
        return check.reject(&key, what, "leave the zone out");
    }
    Some(listen.count)
}

pub(super) fn read_targets(
    check: &mut Checker<'_>,
    table: &FullKey,
    protocol: IpProtocol,
) -> Option<TargetRange> {
    let setting = match protocol {
        IpProtocol::Tcp => KindSection::target(),
        IpProtocol::Udp => KindSection::target().example(r#""udp:10.0.0.7:53""#),
    };
    let targets = setting.read(check, table)?;
    let key = key!(table as ingress, target);
    if targets.first().protocol != protocol {
        let (what, remedy) = match (protocol, &targets.first().target) {
            (IpProtocol::Tcp, _) => (
                "is a UDP target, and this ingress is of kind \"tcp\"",
                Remedy::from("write ")
                    .entry("kind", "udp")
                    .then(", or leave udp: out"),
            ),
            (IpProtocol::Udp, Target::Unix(_)) => (
                "is a Unix socket, which is not reached by UDP",
                "write udp:host:port or udp:service:name".into(),
            ),
            (IpProtocol::Udp, _) => (
                "is a TCP target, and this ingress is of kind \"udp\"",
                format!("write \"udp:{targets}\"").into(),
            ),
        };
        return check.reject(&key, what, remedy);
    }
    let listen = ListenRange::written(check, &key!(table as ingress, listen))?;
    if let Err(UnequalPorts { target, listen }) = targets.check_count(listen.count) {
        let what = format!("has {target} ports, and listen has {listen}");
        return check.reject(&key, what, UnequalPorts::REMEDY);
    }
    Some(targets)
}
