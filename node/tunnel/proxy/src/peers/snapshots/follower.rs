//! Decides which versions of a shared config this proxy takes, if it is a *follower*: a proxy that copies its config
//! from another proxy, its *source*.
//!
//! A *snapshot* is one version of the source's config files. The *copy* is the files that are in force at
//! the follower. The *lineage* is a snapshot's ancestry: `a.covers(b)` means that `a` equals `b` or descends from it.
//! Both proxies send each other a *report* that describes their last snapshot. [`crate::peers::snapshots`] has the
//! state.
//!
//! A follower takes each snapshot of its source that descends from its own, so it never returns to an older config.
//! `start/follow.rs` calls these methods in order:
//!
//! 1. [`Snapshots::wanted`] returns the snapshot to fetch.
//! 2. [`Snapshots::accepts`] checks the fetched snapshot.
//! 3. The caller tries to apply its files. [`Snapshots::record`] stores the result, which the source receives in the
//!    next report.

use std::sync::Arc;

use mesh_config::snapshot::{SavedSnapshot, SharedFiles, SnapshotReport};
use mesh_proto::name::NodeName;
use mesh_proto::text::truncated;

use super::{Snapshots, State};
use crate::context::lifecycle::Closure;
use crate::directory::peer_links::PeerLink;
use crate::log_target;

/// The longest reason for a rejection, in characters, so that a report fits into a frame.
const REJECTION_CHARS_MAX: usize = 2000;

impl Snapshots {
    /// Updates the state of a follower of `source`. Returns why it must admit no clients, if that is so.
    pub(super) fn refresh_follower(&self, state: &mut State, source: &NodeName) -> Option<Closure> {
        state.offer = None;
        if state.saved.source.as_ref() == Some(&self.settings.name) {
            // This proxy was a source before the operator made it a follower, so discard its own snapshot. If it
            // reported that snapshot, the new source would consider itself outdated and stop admitting clients.
            state.saved = SavedSnapshot {
                deny: std::mem::take(&mut state.saved.deny),
                ..SavedSnapshot::default()
            };
            self.changes.notify();
        }

        // The start is over when this follower has applied or rejected the snapshot that the source offers now.
        let has_offered_snapshot = self.offered(source).is_some_and(|(_, report)| {
            report.lineage == state.saved.lineage && self.links.has_merged_denials(source)
        });
        let is_applied_or_rejected = state.saved.is_current || state.rejection.is_some();
        if has_offered_snapshot && is_applied_or_rejected {
            state.is_starting = false;
        }
        match state.is_starting {
            true => Some(Closure::Starting),
            false => state.saved.copy.is_none().then_some(Closure::NoCopy),
        }
    }

    /// Returns the connection to the source and its report, if it offers a snapshot.
    fn offered(&self, source: &NodeName) -> Option<(Arc<PeerLink>, Arc<SnapshotReport>)> {
        let link = self.links.best(source)?;
        let report = link.snapshot_report()?;
        report.is_offer_of(source).then_some((link, report))
    }

    /// Returns the connection to the source and its report, if this follower should fetch the offered snapshot.
    ///
    /// The snapshot must cover the follower's own, and must not be in force yet. A rejected snapshot is therefore still
    /// wanted.
    pub(crate) fn wanted(&self) -> Option<(Arc<PeerLink>, Arc<SnapshotReport>)> {
        let (link, report) = self.offered(self.settings.config().follow.as_ref()?)?;
        let saved = &self.state.lock().saved;
        let is_applied = saved.is_current && saved.lineage == report.lineage;
        (!is_applied && report.lineage.covers(&saved.lineage)).then_some((link, report))
    }

    /// Whether `snapshot` comes from the source of this follower, and descends from its own.
    pub(crate) fn accepts(&self, snapshot: &SavedSnapshot) -> bool {
        snapshot.source == self.settings.config().follow
            && snapshot.lineage.covers(&self.state.lock().saved.lineage)
    }

    /// The files in force at a follower.
    pub(crate) fn copy(&self) -> Option<Arc<SharedFiles>> {
        self.state.lock().saved.copy.clone()
    }

    /// Records a snapshot after the attempt to apply it. `rejection` is the reason if that attempt has failed.
    ///
    /// The caller sets `snapshot.copy` to the files that are now in force. After a rejection, those are the earlier
    /// files.
    pub(crate) fn record(&self, mut snapshot: SavedSnapshot, rejection: Option<String>) {
        let mut state = self.state.lock();
        let own = env!("CARGO_PKG_VERSION");
        let theirs = &snapshot.version;
        let rejection = rejection.map(|reason| {
            let reason = match own == theirs {
                true => reason,
                false => {
                    format!("this proxy has version {own}, and the source has {theirs}: {reason}")
                }
            };
            truncated(&reason, REJECTION_CHARS_MAX).replace(char::is_control, " ")
        });

        if let Some(error) = &rejection
            && rejection != state.rejection
        {
            let number = snapshot.lineage.number();
            tracing::error!(target: log_target::PEERS, number, error, "rejected a snapshot of the source; only its removals from tokens_file and client_ca apply");
        }

        // These lines may deny proxies, which the key of the source must not be able to do or to undo.
        snapshot.deny.clone_from(&state.saved.deny);
        // `lineage` is that of the last snapshot received, and `applied` is that of the files in force.
        snapshot.is_current = rejection.is_none();
        snapshot.applied = if snapshot.is_current {
            snapshot.lineage.clone()
        } else {
            state.saved.applied.clone()
        };
        state.rejection = rejection;
        state.fetch_error = None;
        if state.saved != snapshot {
            state.saved = snapshot;
            self.changes.notify();
        }
        self.refresh_locked(&mut state);
    }

    /// Drops the saved copy if a starting follower cannot use it, for example because a port is in use. The follower
    /// can then start without a copy, and a later snapshot can correct the `error`.
    pub(crate) fn reject_saved(&self, error: String) {
        tracing::error!(target: log_target::PEERS, error, "cannot start with the saved copy; waiting for a snapshot of the source");
        let mut state = self.state.lock();
        state.saved.copy = None;
        state.saved.is_current = false;
        state.rejection = Some(error);
    }

    /// Records why a fetch has failed, for the admin API. Logs the error unless it repeats the last one.
    pub(crate) fn record_fetch_error(&self, error: String) {
        let mut state = self.state.lock();
        if state.fetch_error.as_ref() != Some(&error) {
            tracing::warn!(target: log_target::PEERS, error, "cannot fetch the snapshot of the source; retrying");
        }
        state.fetch_error = Some(error);
    }
}
