//! Applies the snapshots of the source to a follower.

use std::sync::Arc;
use std::time::Duration;

use mesh_config::snapshot::{SavedSnapshot, SharedFiles, name_in_copy};
use mesh_config::{AuthFiles, ConfigErrors, ProxySpec};
use mesh_io::tasks::sleep_until;
use mesh_link::observe::problems::{Rejection, listed};
use mesh_proto::backoff::Backoff;
use tokio::time::Instant;

use super::reload::ProxyReload;
use crate::directory::peer_links::{PeerLink, PeerLinks};
use crate::log_target;

/// The delays before the same snapshot is tried again. A port that it needs may have become free.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

/// The settings with the files of a snapshot; `None` if those are in force.
type Combined = Option<Result<ProxySpec, ConfigErrors>>;

impl ProxyReload {
    /// Returns `new` with the copy in force, which may be newer than the saved one with which it was loaded.
    pub fn with_current_copy(&self, new: ProxySpec) -> Result<ProxySpec, ConfigErrors> {
        match self.snapshots.copy() {
            Some(copy) if new.follow.is_some() && new.sharing.files.as_ref() != Some(&copy) => {
                new.with_copy(&copy, self.env.clock.unix_time())
            }
            Some(_) | None => Ok(new),
        }
    }

    /// Fetches and applies each new snapshot. Never completes.
    pub(super) async fn follow(self, links: Arc<PeerLinks>) {
        let (mut reloads, mut reports) = (self.settings.written.changes(), links.changes());
        let (mut tried, mut backoff, mut retry_at) = (None, RETRY_BACKOFF, Instant::now());
        loop {
            let wanted = self.snapshots.wanted();
            if let Some((link, report)) = &wanted {
                let attempt = Some((
                    link.since,
                    report.lineage.clone(),
                    self.settings.written.version(),
                ));
                if attempt != tried || retry_at <= Instant::now() {
                    if attempt != tried {
                        backoff.reset();
                    }
                    if let Err(error) = Box::pin(self.take_snapshot(link)).await {
                        self.snapshots.record_fetch_error(error);
                    }
                    (tried, retry_at) = (attempt, Instant::now() + backoff.next_delay());
                    continue;
                }
            }
            tokio::select! {
                biased;
                () = reloads.changed() => {}
                () = reports.changed() => {}
                () = sleep_until(wanted.map(|_| retry_at)) => {}
            }
        }
    }

    async fn take_snapshot(&self, link: &PeerLink) -> Result<(), String> {
        let json = self
            .snapshots
            .fetch(link)
            .await
            .map_err(|error| error.to_string())?;
        let written = self.settings.written.now();
        let (own, copy, now) = (
            written.clone(),
            self.snapshots.copy(),
            self.env.clock.unix_time(),
        );
        #[expect(
            clippy::disallowed_methods,
            reason = "a large config takes long to check, and this thread serves connections"
        )]
        let checked = mesh_io::tasks::spawn_blocking(move || {
            let snapshot = SavedSnapshot::from_json(&json).map_err(|error| error.to_string())?;
            let files = snapshot.copy.clone().ok_or("it has no files")?;
            let combined = (copy != snapshot.copy).then(|| own.with_copy(&files, now));
            Ok::<_, String>((snapshot, files, combined))
        });
        let (mut snapshot, files, combined) =
            checked.await.map_err(|error| error.to_string())??;
        // Reloads and renewals hold this lock too.
        let _exclusive = self.settings.renewals.lock();
        if !Arc::ptr_eq(&written, &self.settings.written.now()) {
            // The caller tries again at once.
            return Ok(());
        }
        if snapshot.source.as_ref() != Some(&link.name) || !self.snapshots.accepts(&snapshot) {
            return Err("it does not descend from the copy of this proxy".into());
        }
        let applied = self.apply_combined(combined);
        let removals = self.apply_removals(&files);
        match &applied {
            Ok(changed) => {
                let (source, number) = (&link.name, snapshot.lineage.number());
                tracing::info!(target: log_target::PEERS, %source, number, changed = listed(changed), "applied a snapshot of the shared config");
            }
            Err(_) => {
                let limit =
                    |copy: Arc<SharedFiles>| Arc::new(removals.limit_shared(&copy, &name_in_copy));
                snapshot.copy = self.snapshots.copy().map(limit);
            }
        }
        self.snapshots.record(snapshot, applied.err());
        Ok(())
    }

    /// Returns the changed keys.
    fn apply_combined(&self, combined: Combined) -> Result<Vec<String>, String> {
        let Some(combined) = combined else {
            return Ok(Vec::new());
        };
        let mut new =
            combined.map_err(|errors| Rejection::from_errors(&errors).reason().to_owned())?;
        for warning in &new.sharing.tolerated {
            tracing::warn!(target: log_target::PEERS, "{warning}");
        }
        // These can change without a reload.
        let running = self.settings.config();
        new.base.common.credentials = running.common.credentials.clone();
        new.deny = running.deny.clone();
        new.limit_auth(&running.sharing.removals);
        let reloaded = self.replace(new, None).map_err(|error| error.to_string())?;
        self.settings
            .last_reload
            .set_needs_restart(reloaded.needs_restart);
        Ok(reloaded.changed)
    }

    fn apply_removals(&self, files: &SharedFiles) -> AuthFiles {
        let removals = AuthFiles::in_snapshot(self.settings.config().auth_files(), files);
        if let Err(error) = self.limit_auth(&removals) {
            tracing::error!(target: log_target::PEERS, %error, "cannot apply the removals from tokens_file and client_ca; restart the node");
        }
        removals
    }
}
