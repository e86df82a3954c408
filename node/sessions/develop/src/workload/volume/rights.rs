//! Identifies a mount, and checks it against the config.

use std::sync::Arc;

use http::StatusCode;
use mesh_api::workload::WorkloadName;
use mesh_config::{KindName, PodVolumeAccess, VolumeConfig};
use mesh_proto::actor::Actor;
use mesh_proto::name::{NodeName, ServiceName};
use serde::Deserialize;

use super::{Developer, RequestError};
use crate::DevelopContext;
use crate::remedy::{Remedy, in_config, in_own_table};

#[derive(PartialEq, Eq, Deserialize)]
pub(in crate::workload) struct MountQuery {
    mount: u64,
    #[serde(default)]
    pub(super) write: bool,
    /// Set by sessions that send no `READDIR` before the previous one has its response.
    #[serde(default)]
    pub(super) rewind: bool,
}

pub(super) struct MountKey {
    pub(super) user: Actor,
    pub(super) workload: WorkloadName,
    pub(super) volume: ServiceName,
    pub(super) query: MountQuery,
}

/// The part of the config on which a mount depends. A change ends the mount.
#[derive(PartialEq, Eq)]
pub(super) enum MountConfig {
    /// Its `write` is that of the mount.
    Directory(VolumeConfig),
    /// The keys that select the volumes of a pod.
    Pod {
        default_namespace: NodeName,
        kind: Option<KindName>,
        container: Option<NodeName>,
        replacements: Vec<VolumeConfig>,
    },
}

/// A mount continues after its user has got a certificate with other groups.
impl PartialEq for MountKey {
    fn eq(&self, other: &Self) -> bool {
        self.user.principal == other.user.principal
            && self.workload == other.workload
            && self.volume == other.volume
            && self.query == other.query
    }
}

impl MountKey {
    pub(super) fn audit(&self, why: Option<&str>, message: &str) {
        tracing::info!(
            target: "audit", who = %self.user, action = %"volume", name = %self.volume,
            write = self.query.write, workload = %self.workload, why, "{message}"
        );
    }

    /// Succeeds if the current config permits this mount. A pod may still lack the volume.
    pub(super) fn authorize(
        &self,
        agent: &Arc<DevelopContext>,
    ) -> Result<MountConfig, RequestError> {
        let developer = Developer {
            agent: agent.clone(),
            user: self.user.clone(),
        };
        let table = developer.table(&self.workload)?;
        let table = table.ok_or_else(|| self.not_found(agent))?;
        let check_write = |is_permitted: bool, remedy: &str| {
            if is_permitted || !self.query.write {
                return Ok(());
            }
            let (agent, name) = (&agent.name, &self.volume);
            let message = format!(
                "{agent} does not permit writing to the volume {name}: leave out --write, or set {remedy} at {agent}"
            );
            Err(RequestError(StatusCode::FORBIDDEN, message))
        };
        if let Some(volume) = table.volumes.iter().find(|it| it.name == self.volume) {
            let has_secrets = agent
                .config()
                .sessions
                .secret_volumes
                .contains(&volume.path);
            if has_secrets && !self.user.is_in(&table.secrets_for) {
                let setting = Remedy::Secrets.name_in(&table);
                let message = format!(
                    "the volume {} contains secrets, and needs {setting} at {}",
                    self.volume, agent.name
                );
                return Err(RequestError(StatusCode::FORBIDDEN, message));
            }
            check_write(volume.write, &in_config("write = true in workload.volumes"))?;
            return Ok(MountConfig::Directory(VolumeConfig {
                write: self.query.write,
                ..volume.clone()
            }));
        }
        let config = agent.config();
        let kubernetes = &config.sessions.kubernetes;
        let is_on = kubernetes.tap_image.is_some() && table.pod_volumes != PodVolumeAccess::None;
        let namespace = kubernetes.namespaces.first().filter(|_| is_on);
        let default_namespace = namespace.ok_or_else(|| self.not_found(agent))?.clone();
        let may_write = table.pod_volumes == PodVolumeAccess::Write;
        check_write(may_write, &Remedy::WriteVolumes.name_in(&table))?;
        Ok(MountConfig::Pod {
            default_namespace,
            kind: table.kind,
            container: table.container,
            replacements: table.volumes,
        })
    }

    pub(super) fn not_found(&self, agent: &DevelopContext) -> RequestError {
        let (name, user) = (&self.volume, &self.user);
        let config = agent.config();
        let (kubernetes, table) = (
            &config.sessions.kubernetes,
            config.sessions.workload(&self.workload),
        );
        let has_pods = !kubernetes.namespaces.is_empty();
        let setting = match table {
            None => Remedy::Who.name().into(),
            Some(table) if !user.is_in(&table.who) => Remedy::Who.name_in(table),
            Some(_) if has_pods && kubernetes.tap_image.is_none() => Remedy::Tap.name().into(),
            Some(table) if has_pods && table.pod_volumes == PodVolumeAccess::None => {
                Remedy::ReadVolumes.name_in(table)
            }
            Some(_) => in_own_table("workload.volumes"),
        };
        let agent = &agent.name;
        let message = format!(
            "{agent} offers no volume \"{name}\" to {user}: check the name, and {setting} at {agent}"
        );
        RequestError(StatusCode::NOT_FOUND, message)
    }
}
