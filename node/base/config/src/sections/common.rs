//! The settings that both roles have.

use std::sync::Arc;
use std::time::Duration;

use certs::Credentials;
use mesh_proto::name::{Cluster, NodeName};

use super::admin::{AdminConfig, MetricsConfig};
use super::log::LogConfig;
use super::proxy::ProxySection;
use super::quic::QuicConfig;
use crate::deny_list::DenyList;
use crate::full_key::name;
use crate::key::full_key;
use crate::reload::Reloaded;
use crate::role::Role;
use crate::setting::Setting;
use crate::spec::{NodeSpec, RoleConfig};
use crate::values::{duration, millis, seconds};

pub(crate) const DEFAULT_DRAIN_DEADLINE: Duration = seconds(30);

/// The settings that both roles have.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CommonConfig {
    /// The name of this node; it equals the name in its certificate.
    pub name: NodeName,
    /// The trust domain; it equals the cluster in the certificate.
    pub cluster: Cluster,
    /// The node's identity and the authority that it trusts.
    pub credentials: Arc<Credentials>,
    /// QUIC limits and timers.
    pub quic: QuicConfig,
    /// The log filter and format.
    pub log: LogConfig,
    /// The metrics listener, if any.
    pub metrics: Option<MetricsConfig>,
    /// The admin listener, if any.
    pub admin: Option<AdminConfig>,
    /// The time limit for the shutdown after a signal; the node then cuts the remaining streams. A proxy extends the
    /// default of 30 s if its agents need longer to move, and keeps any other value.
    pub drain_deadline: Duration,
}

impl CommonConfig {
    /// Configures a node with the identity in `credentials` and defaults for all other settings.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            name: credentials.identity().name.clone(),
            cluster: credentials.identity().cluster.clone(),
            credentials,
            quic: QuicConfig::default(),
            log: LogConfig::default(),
            metrics: None,
            admin: None,
            drain_deadline: DEFAULT_DRAIN_DEADLINE,
        }
    }
}

impl<C: RoleConfig> NodeSpec<C> {
    /// Reports the keys in which `new` and `deny` differ, and reverts those that need a restart.
    pub(super) fn reload_common(
        &self,
        new: &mut CommonConfig,
        deny: &DenyList,
        role: Role,
        report: &mut Reloaded,
    ) {
        let running = self.common();
        // The caller has checked that the identity is the same.
        new.name.clone_from(&running.name);
        new.cluster.clone_from(&running.cluster);
        if running.credentials.chain() != new.credentials.chain() {
            report.changed.push("tls.cert".into());
        }
        if !running.credentials.has_authorities_of(&new.credentials) {
            report.changed.push("tls.ca".into());
        }
        if self.deny.entries != deny.entries {
            report.changed.push("tls.deny".into());
        }
        running.quic.reload_keys(&mut new.quic, "quic", report);
        running.log.reload_keys(&mut new.log, "log", report);
        reload_listener(
            running.metrics.as_ref(),
            &mut new.metrics,
            "metrics",
            report,
            MetricsConfig::reload_keys,
        );
        reload_listener(
            running.admin.as_ref(),
            &mut new.admin,
            "admin",
            report,
            AdminConfig::reload,
        );
        ProxySection::drain_deadline().reload(
            &running.drain_deadline,
            &mut new.drain_deadline,
            role.as_str(),
            report,
        );
    }
}

/// The key `drain_deadline`, which each role has in its own section.
pub(super) fn drain_deadline() -> Setting<Duration> {
    duration(millis(1)..=seconds(24 * 3600))
        .or(DEFAULT_DRAIN_DEADLINE)
        .live()
}

/// Reloads the section of an optional listener.
fn reload_listener<T>(
    running: Option<&T>,
    new: &mut Option<T>,
    table: &str,
    report: &mut Reloaded,
    reload: fn(&T, &mut T, &str, &mut Reloaded),
) {
    match (running, new) {
        (Some(running), Some(new)) => reload(running, new, table, report),
        (None, None) => {}
        (Some(_), None) | (None, Some(_)) => {
            report.changed.push(full_key(table, name!(admin, listen)));
        }
    }
}
