//! Applies new settings to a running node.

mod access;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use certs::{Credentials, Identity};
use mesh_config::{
    AuthFile, AuthFiles, CommonConfig, ConfigErrors, DenyList, Reloaded, RoleSpec, Settings,
};
use mesh_io::live::Live;
use mesh_link::observe::problems::{LastReload, Rejection};
use mesh_link::renewal::RenewalHistory;
use mesh_log::Log;

use crate::admin::ListenerControl;
use crate::bound::Role;
use crate::log_target;

/// A reload was rejected. The node keeps its config.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// The config is invalid.
    #[error(transparent)]
    Config(ConfigErrors),
    /// The config is for the other role.
    #[error("the role of a running node cannot change; restart it")]
    Role,
    /// The config's certificate is that of another node.
    #[error(
        "the identity of a running node cannot change, but the certificate is {is}, not {was}; restart it"
    )]
    Identity {
        /// The identity of the running node.
        was: Identity,
        /// The identity in the config.
        is: Identity,
    },
    /// The proxy cannot use the config's certificates.
    #[cfg(feature = "proxy")]
    #[error(transparent)]
    Proxy(#[from] mesh_proxy::StartError),
}

impl ReloadError {
    /// Returns the rejection that the admin API reports.
    #[doc(hidden)]
    pub fn rejection(&self) -> Rejection {
        if let Self::Config(errors) = self {
            return Rejection::from_errors(errors);
        }
        Rejection::from_message(self.to_string())
    }
}

/// Compares the files of a config with those that the node has last read. The program that reads them implements this.
pub trait ChangeCheck: Debug + Send + Sync {
    /// It blocks on the disk.
    fn has_unread_changes(&self) -> bool;
}

/// `None` if the settings do not come from watched files, as in an embedding program.
pub(crate) type LiveChangeCheck = Arc<Live<Option<Arc<dyn ChangeCheck>>>>;

/// Applies settings to a node, also while it drains, which may take hours. It does not keep the node running.
#[derive(Debug, Clone)]
pub struct ReloadHandle {
    pub(crate) role: RoleHandle,
    pub(crate) listeners: ListenerControl,
    pub(crate) log: Option<Log>,
    pub config_text: Arc<Live<String>>,
    pub(crate) change_check: LiveChangeCheck,
}

#[derive(Debug, Clone)]
pub(crate) enum RoleHandle {
    #[cfg(feature = "proxy")]
    Proxy(Arc<mesh_proxy::ProxyReload>),
    Agent(Arc<mesh_agent::AgentContext>),
}

impl RoleHandle {
    pub(crate) fn of(role: &Role) -> Self {
        match role {
            #[cfg(feature = "proxy")]
            Role::Proxy(proxy) => Self::Proxy(Arc::new(proxy.reload_handle())),
            Role::Agent(agent) => Self::Agent(agent.shared()),
        }
    }

    pub(crate) fn last_reload(&self) -> &LastReload {
        match self {
            #[cfg(feature = "proxy")]
            Self::Proxy(proxy) => &proxy.settings.last_reload,
            Self::Agent(agent) => &agent.last_reload,
        }
    }
}

impl ReloadHandle {
    /// Applies the settings that a running node can change. An error changes nothing.
    pub fn apply(&self, settings: Settings) -> Result<Reloaded, ReloadError> {
        let result = self.apply_reload_keeping_renewal(settings);
        if let Ok(reloaded) = &result {
            self.last_reload()
                .set_needs_restart(reloaded.needs_restart.clone());
        }
        self.reloaded(result.as_ref().map(|_| ()).map_err(ReloadError::rejection));
        result
    }

    /// Records that new settings could not be loaded, for the node's status and metrics. Returns the error of that reload.
    pub fn reject(&self, errors: ConfigErrors) -> ReloadError {
        let error = ReloadError::Config(errors);
        self.reloaded(Err(error.rejection()));
        error
    }

    /// Reports the errors despite which the node has started, until a reload succeeds.
    pub fn report_tolerated(&self, errors: &ConfigErrors) {
        self.reloaded(Err(Rejection::at_start(errors)));
    }

    /// Call this only after the node has applied or rejected the files that it has read, because clients of the admin API
    /// then stop waiting.
    pub fn set_change_check(&self, check: Arc<dyn ChangeCheck>) {
        self.change_check.replace(Some(check));
    }

    /// Applies a deny list, and nothing else.
    pub fn replace_deny_list(&self, list: &Arc<DenyList>) {
        match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => proxy.settings.revoke(list),
            RoleHandle::Agent(agent) => agent.revoke(list),
        }
    }

    /// Returns the files on the disk with the tokens and the authorities of clients that are in force.
    pub fn auth_files(&self) -> BTreeSet<AuthFile> {
        match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => {
                let mut files = proxy.settings.config().auth_files();
                files.retain(|file| mesh_config::snapshot::name_in_copy(file.path()).is_none());
                files
            }
            RoleHandle::Agent(agent) => agent.config().auth_files(),
        }
    }

    /// Limits these tokens and authorities to those that `files` contain.
    pub fn limit_auth(&self, files: &AuthFiles) -> Result<(), ReloadError> {
        // A renewal must not replace the credentials meanwhile.
        let _renewals = self.renewals().lock();
        match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => proxy.limit_auth(files)?,
            RoleHandle::Agent(agent) => agent.limit_auth(files),
        }
        self.listeners.apply(&self.common());
        Ok(())
    }

    pub fn last_reload(&self) -> &LastReload {
        self.role.last_reload()
    }

    pub fn renewals(&self) -> &RenewalHistory {
        match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => &proxy.settings.renewals,
            RoleHandle::Agent(agent) => &agent.renewals,
        }
    }

    /// Returns the settings in force, without the cluster's deny list.
    pub(crate) fn settings(&self) -> Settings {
        let mut settings = match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => {
                Arc::unwrap_or_clone(proxy.settings.config()).into_settings()
            }
            RoleHandle::Agent(agent) => Arc::unwrap_or_clone(agent.config()).into_settings(),
        };
        Arc::make_mut(&mut settings.0.deny).shared = None;
        settings
    }

    pub(super) fn credentials(&self) -> Arc<Credentials> {
        self.common().credentials
    }

    pub(super) fn apply_reload(&self, settings: Settings) -> Result<Reloaded, ReloadError> {
        let is = settings.credentials().identity();
        let was = self.credentials().identity().clone();
        if is.kind == was.kind && *is != was {
            return Err(ReloadError::Identity {
                was,
                is: is.clone(),
            });
        }
        let log_filter = settings.log().filter.clone();
        let mut reloaded = match (&self.role, settings.0.into_role()) {
            #[cfg(feature = "proxy")]
            (RoleHandle::Proxy(proxy), RoleSpec::Proxy(spec)) => {
                // A snapshot must not arrive between these two steps; the caller holds the lock of the renewals.
                proxy.apply(
                    proxy
                        .with_current_copy(*spec)
                        .map_err(ReloadError::Config)?,
                )?
            }
            (RoleHandle::Agent(agent), RoleSpec::Agent(spec)) => agent.reload(*spec),
            #[cfg(feature = "proxy")]
            (RoleHandle::Proxy(_), RoleSpec::Agent(_)) => return Err(ReloadError::Role),
            (RoleHandle::Agent(_), RoleSpec::Proxy(_)) => return Err(ReloadError::Role),
        };
        self.listeners.apply(&self.common());
        match &self.log {
            Some(log) => {
                if let Err(error) = log.configure(&log_filter) {
                    tracing::error!(target: log_target::CONFIG, %error, "invalid log filter; keeping the previous one");
                }
            }
            // The application owns the log.
            None => reloaded.changed.retain(|key| key != "log.level"),
        }
        Ok(reloaded)
    }

    fn common(&self) -> CommonConfig {
        match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => proxy.settings.config().common.clone(),
            RoleHandle::Agent(agent) => agent.config().common.clone(),
        }
    }

    /// Stores the result of a reload of the config.
    pub(crate) fn reloaded(&self, result: Result<(), Rejection>) {
        match &self.role {
            #[cfg(feature = "proxy")]
            RoleHandle::Proxy(proxy) => proxy.settings.reloaded(result),
            RoleHandle::Agent(agent) => agent.reloaded(result),
        }
    }
}
