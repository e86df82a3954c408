//! Settings that are not fields of a [`NodeConfig`](super::NodeConfig).

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_proto::ServiceName;
use mesh_proto::site::SiteTable;

use super::files::ReloadTrigger;
use super::reload::Reloaded;
use super::sections::rebalance::RebalanceSettings;
use super::sections::renewal::RenewalSettings;
use super::sections::transport::TransportSettings;
use super::sections::workload::SessionsConfig;
use super::{
    CommonConfig, DenyEntry, DenyList, HealthCheck, IngressSpec, InvalidDenyEntry, ProxyConfig,
    Site,
};

/// The most ingresses that a load stores in [`ProxyConfig::ingresses`], where each has a copy of its certificates.
const PUBLIC_INGRESSES_MAX: usize = 256;

/// Further settings of a node. Unlike the other config structs, this one can get new fields without
/// breaking the code that builds it.
///
/// [`load`](super::load()) also stores sites, health checks, and the ingresses that an
/// [`IngressConfig`](super::IngressConfig) cannot express here, and all ingresses after the first 256 that it can.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Extensions {
    /// What an agent offers to developer sessions.
    pub sessions: SessionsConfig,
    /// How QUIC packets travel between nodes.
    pub transport: TransportSettings,
    /// How the node renews its certificate.
    pub renewal: RenewalSettings,
    /// Whether agents move connections, so that the proxies hold even shares.
    pub rebalance: RebalanceSettings,
    /// When the binary reads its config again.
    pub(crate) reload_on: ReloadTrigger,
    /// The file of `tls.deny`, with its entries for single certificates.
    pub(crate) deny: DenyList,
    /// The sites of a proxy.
    pub(crate) sites: Arc<SiteTable<Site>>,
    /// The health checks of an agent's services.
    pub(crate) checks: BTreeMap<ServiceName, HealthCheck>,
    /// The ingresses that are not in [`ProxyConfig::ingresses`], by their position among all.
    pub(crate) extended_ingresses: BTreeMap<usize, IngressSpec>,
}

impl Extensions {
    /// Adds an entry of `tls.deny`, such as `agent:a1 issued-before 2026-12-20T10:00:00Z`. A whole identity is added
    /// to [`CommonConfig::denied`].
    ///
    /// # Errors
    /// If the entry is invalid.
    pub fn deny(&mut self, common: &mut CommonConfig, entry: &str) -> Result<(), InvalidDenyEntry> {
        let entry = DenyEntry::parse(entry, &common.cluster)?;
        if let DenyEntry::Identity(who) = &entry {
            common.denied.insert(who.clone());
        }
        self.deny.entries.insert(entry);
        Ok(())
    }

    /// Returns these settings with another deny list.
    pub(crate) fn reload_deny_list(&self, deny: DenyList, report: &mut Reloaded) -> Self {
        self.apply_reload(
            Self {
                deny,
                ..self.clone()
            },
            report,
        )
    }

    /// Returns all ingresses of a proxy, in the order of the config.
    pub(crate) fn ingresses(&self, config: &ProxyConfig) -> Vec<IngressSpec> {
        let mut all: Vec<_> = config
            .ingresses
            .iter()
            .cloned()
            .map(IngressSpec::from)
            .collect();
        for (position, ingress) in &self.extended_ingresses {
            all.insert(all.len().min(*position), ingress.clone());
        }
        all
    }

    /// Returns the ingresses that serve the sites, in the order of the config.
    pub(crate) fn sites_ingresses(&self) -> impl Iterator<Item = &IngressSpec> {
        self.extended_ingresses
            .values()
            .filter(|ingress| ingress.serves_sites())
    }

    /// Replaces all ingresses of a proxy. Each is stored whole in one place, so that a program that drops the
    /// extensions never runs an ingress without some of its restrictions.
    pub(crate) fn set_ingresses(&mut self, config: &mut ProxyConfig, all: Vec<IngressSpec>) {
        let public_max = config.ingresses.len().max(PUBLIC_INGRESSES_MAX);
        config.ingresses.clear();
        self.extended_ingresses.clear();
        for (position, ingress) in all.into_iter().enumerate() {
            if config.ingresses.len() < public_max
                && let Some(public) = ingress.to_config()
            {
                config.ingresses.push(public);
            } else {
                self.extended_ingresses.insert(position, ingress);
            }
        }
    }

    /// Returns these settings with the changes of `new` that a running node can apply. Ingresses are
    /// compared by [`ProxyConfig::apply_reload_extended`].
    pub(crate) fn apply_reload(&self, mut new: Self, report: &mut Reloaded) -> Self {
        self.renewal.reload(&mut new.renewal, report);
        self.transport.reload(&mut new.transport, report);
        self.rebalance.reload(&mut new.rebalance, report);
        let mut changed = self.sessions.changed_keys(&new.sessions);
        changed.extend((self.reload_on != new.reload_on).then(|| "reload_on".to_owned()));
        changed.extend((self.checks != new.checks).then(|| "service".to_owned()));
        changed.extend((self.sites != new.sites).then(|| "site".to_owned()));
        changed.extend((self.deny.entries != new.deny.entries).then(|| "tls.deny".to_owned()));
        for key in changed {
            if !report.changed.contains(&key) {
                report.changed.push(key);
            }
        }
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{TransportMode, WebSocketListen};

    #[test]
    fn only_the_listener_needs_a_restart() {
        let mut running = Extensions::default();
        running.transport.http_proxy = "http://me:old@squid:3128".parse().ok();
        let mut new = Extensions::default();
        new.transport.http_proxy = "http://me:new@squid:3128".parse().ok();
        new.transport.mode = TransportMode::WebSocket;
        new.transport.websocket_listen = WebSocketListen::Off;

        let mut report = Reloaded::default();
        let applied = running.apply_reload(new.clone(), &mut report);
        assert_eq!(report.changed, ["quic.transport", "quic.http_proxy"]);
        assert_eq!(report.needs_restart, ["quic.websocket_listen"]);
        new.transport.websocket_listen = WebSocketListen::SameAsQuic;
        assert_eq!(applied.transport, new.transport);
    }
}
