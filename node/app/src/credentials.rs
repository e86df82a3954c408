//! The credentials of a running node, which both renewals and reloads replace.

use std::sync::Arc;

use mesh_config::{Reloaded, ReplacedCertificates, Settings};

use super::{ReloadError, ReloadHandle};

impl ReloadHandle {
    /// Applies settings. If the node has renewed its certificate, the renewed one stays, unless they no longer
    /// trust its authority.
    pub(crate) fn apply_reload_keeping_renewal(
        &self,
        mut settings: Settings,
    ) -> Result<Reloaded, ReloadError> {
        let history = self.renewals();
        let mut replaced = history.lock();
        let running = self.credentials();
        let loaded = &mut settings.0.base.common_mut().credentials;
        if let Some(kept) = replaced.successor(loaded) {
            *loaded = Arc::new(kept);
        } else if let Some(enrolment) = loaded.enrolment() {
            // Only a start enrols, so the file must be one that the running identity could have come from.
            let kept = running.with_authorities_of(loaded).ok();
            let kept = kept.filter(|kept| enrolment.has_prefix_of(kept.identity()));
            *loaded = Arc::new(kept.ok_or_else(|| ReloadError::Identity {
                was: running.identity().clone(),
                is: enrolment.prefix,
            })?);
        }
        let reloaded = self.apply_reload(settings)?;
        if self.credentials().chain() != running.chain() {
            *replaced = ReplacedCertificates::default();
        }
        Ok(reloaded)
    }
}
