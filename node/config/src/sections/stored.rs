//! The stored keys of the sections that have no private struct of their own.

use std::collections::BTreeMap;

use super::RootKeys;
use super::admin::{AdminKeys, MetricsKeys};
use super::agent::ServiceKeys;
use super::kubernetes::KubernetesKeys;
use super::log::LogKeys;
use super::quic::QuicKeys;
use super::sso::SsoKeys;
use super::store::StoreKeys;
use super::tls::TlsKeys;
use super::trust::TrustKeys;
use crate::Reloaded;

/// The keys of a node, by section. Those of a role, an ingress, a site and a workload are in its own struct.
#[derive(Debug, Clone, Default)]
pub struct NodeKeys {
    /// The top level.
    pub root: RootKeys,
    pub tls: TlsKeys,
    pub quic: QuicKeys,
    pub log: LogKeys,
    pub metrics: MetricsKeys,
    pub admin: AdminKeys,
    pub store: StoreKeys,
    pub kubernetes: KubernetesKeys,
    pub sso: SsoKeys,
    /// By the name of the service. One that a program has added is absent, and has the defaults.
    pub service: BTreeMap<String, ServiceKeys>,
    /// By the name of the cluster.
    pub trust: BTreeMap<String, TrustKeys>,
}

impl NodeKeys {
    /// Reports the keys in which `new` differs, and reverts those that need a restart.
    pub(crate) fn reload(&self, new: &mut Self, report: &mut Reloaded) {
        self.root.reload(&mut new.root, "", report);
        self.tls.reload(&mut new.tls, "tls", report);
        self.quic.reload(&mut new.quic, "quic", report);
        self.log.reload(&mut new.log, "log", report);
        self.metrics.reload(&mut new.metrics, "metrics", report);
        self.admin.reload(&mut new.admin, "admin", report);
        self.store.reload(&mut new.store, "store", report);
        self.kubernetes
            .reload(&mut new.kubernetes, "kubernetes", report);
        self.sso.reload(&mut new.sso, "sso", report);
        let mut entries = Reloaded::default();
        for (name, new) in &mut new.service {
            if let Some(running) = self.service.get(name) {
                running.reload(new, "service", &mut entries);
            }
        }
        for (name, new) in &mut new.trust {
            if let Some(running) = self.trust.get(name) {
                running.reload(new, "trust", &mut entries);
            }
        }
        report.add_changed(entries.changed);
        report.add_restarts(entries.needs_restart);
    }

    /// Takes the values in which `after` differs from `before`.
    pub(crate) fn follow(&mut self, before: &Self, after: &Self) {
        self.root.follow(&before.root, &after.root);
        self.tls.follow(&before.tls, &after.tls);
        self.quic.follow(&before.quic, &after.quic);
        self.log.follow(&before.log, &after.log);
        self.metrics.follow(&before.metrics, &after.metrics);
        self.admin.follow(&before.admin, &after.admin);
        self.store.follow(&before.store, &after.store);
        self.kubernetes
            .follow(&before.kubernetes, &after.kubernetes);
        self.sso.follow(&before.sso, &after.sso);
        // Programs cannot set these.
        self.service.clone_from(&after.service);
        self.trust.clone_from(&after.trust);
    }
}
