//! The rules of a source, the proxy that shares its config with followers.
//!
//! A *snapshot* is one version of that config. Its *lineage* is its history, like that of a git commit: one lineage
//! *covers* another if it equals it or descends from it. Each follower sends a *report* with the lineage of its last
//! snapshot. [`crate::peers::snapshots`] has the state.
//!
//! A source publishes a new snapshot whenever its files change. But a source that was restored from a
//! backup has old files, which could bring back access that was removed. It therefore waits for the reports of its
//! followers when it starts. If a follower is *ahead*, that is, has changes that the source lacks, the source is
//! *closed*: it publishes nothing and admits no clients until the operator runs `mesh config recover`.
//!
//! [`Snapshots::refresh`] calls [`Snapshots::refresh_source`] after each change on either side.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use mesh_api::admin_api::{Follower, FollowerState};
use mesh_config::ProxySpec;
use mesh_config::snapshot::{SavedSnapshot, SharedFiles};
use mesh_proto::name::NodeName;
use mesh_proto::wire::MEMBERS_MAX;

use super::{Reports, Snapshots, State};
use crate::context::lifecycle::Closure;
use crate::log_target;
use crate::peers::history::PastPeer;

pub(super) const NO_SOURCE: &str =
    "this proxy is no source: run the command at the one with proxy.serve_config";

/// What a source offers its followers to fetch: the files that it currently uses.
pub(super) struct Offer {
    pub(super) files: Arc<SharedFiles>,
    /// Identifies the files.
    digest: String,
    /// The published snapshot as JSON, once a follower has requested it: without private keys at index 0, and with them
    /// at index 1.
    pub(super) encoded: [Option<Bytes>; 2],
}

impl fmt::Debug for Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offer").finish_non_exhaustive()
    }
}

impl Snapshots {
    /// Updates the state of a source whose shared `files` are in force, and publishes a snapshot if they have
    /// changed. Returns why the source is closed, if it is.
    pub(super) fn refresh_source(
        &self,
        state: &mut State,
        config: &ProxySpec,
        files: &Arc<SharedFiles>,
    ) -> Option<Closure> {
        let before = state.saved.clone();
        if state.saved.source.as_ref() != Some(&self.settings.name) {
            self.become_source(state, config);
        }

        state.end_following();

        // Reuse the offer, with its digest and its encodings, if nothing has changed.
        let unchanged = state
            .offer
            .take()
            .filter(|offer| Arc::ptr_eq(&offer.files, files));
        let mut offer = unchanged.unwrap_or_else(|| Offer {
            digest: files.digest_with_directory(),
            files: files.clone(),
            encoded: Default::default(),
        });

        let reports = self.reports();
        let saved = &mut state.saved;
        self.record_followers(saved, &reports, &offer.digest);
        // A starting source waits until each follower has sent its report, and the follower's denials are enforced
        // here. If it has lost its list of followers, it waits until `proxy.join_deadline` instead.
        let has_answered =
            |peer: &NodeName| reports.contains_key(peer) && self.links.has_merged_denials(peer);
        state.is_starting = state.is_starting
            && (state.lacks_followers || !saved.followers.iter().all(has_answered));
        let closure = match saved.ahead.is_empty() {
            true => state.is_starting.then_some(Closure::Starting),
            false => Some(Closure::Behind),
        };

        if closure.is_none() {
            // Drop the disconnected followers that `history` no longer lists: the operator has retired or denied them.
            let remembered = self.history.peers();
            saved.followers.retain(|follower| {
                reports.contains_key(follower)
                    || remembered.iter().any(|peer| peer.name == *follower)
            });

            // Publish the changed content as the next snapshot. The lineage records its number and `run`, a random id
            // of this start of the source. The followers learn of it from the next report of this proxy.
            if saved.digest != offer.digest {
                saved.lineage.advance(
                    *state
                        .run
                        .get_or_insert_with(|| u64::from_be_bytes(self.env.random.bytes())),
                );
                saved.digest.clone_from(&offer.digest);
                offer.encoded = Default::default();
                tracing::info!(target: log_target::PEERS, number = saved.lineage.number(), "published a snapshot of the shared config");
            }
        }

        if *saved != before {
            self.changes.notify();
        }
        state.offer = Some(offer);
        closure
    }

    /// Returns the followers of a source with their last addresses, without those that were forgotten or denied. For a
    /// source that has lost its list of followers, each former peer may be one. `peers/source_connect.rs` connects to
    /// them.
    pub(in crate::peers) fn remembered_followers(&self) -> Vec<PastPeer> {
        let state = self.state.lock();
        // This proxy is no source.
        if state.offer.is_none() {
            return Vec::new();
        }
        let mut peers = self.history.peers();
        if !state.lacks_followers {
            peers.retain(|peer| state.saved.followers.contains(&peer.name));
        }
        peers
    }

    /// Makes this proxy the source of the saved snapshot. A former follower continues the lineage of its copy.
    ///
    /// Other files than the copy begin a new lineage, because they may be older. The former source then counts as
    /// ahead, so that this one is closed even before a proxy follows it.
    fn become_source(&self, state: &mut State, config: &ProxySpec) {
        let former = std::mem::take(&mut state.saved);
        state.run = None;
        state.saved = SavedSnapshot {
            source: Some(self.settings.name.clone()),
            deny: former.deny,
            is_current: true,
            ..SavedSnapshot::default()
        };
        let Some((source, copy)) = former.source.zip(former.copy) else {
            return;
        };
        if config.continues_copy(&copy) {
            // The lineage of the files in force, which is older than `former.lineage` after a rejected snapshot.
            state.saved.lineage = former.applied;
        } else {
            state.saved.ahead.insert(source, former.lineage);
        }
    }

    /// Updates from the peers' `reports` which of them follow this source, and which of those are ahead. `own_digest`
    /// identifies the files in force here.
    fn record_followers(&self, saved: &mut SavedSnapshot, reports: &Reports, own_digest: &str) {
        for (peer, report) in reports {
            let follows = report.source.as_ref() == Some(&self.settings.name);
            match saved.followers.binary_search(peer) {
                Err(at) if follows && saved.followers.len() < MEMBERS_MAX => {
                    saved.followers.insert(at, peer.clone());
                }
                Ok(at) if !follows => drop(saved.followers.remove(at)),
                Ok(_) | Err(_) => {}
            }

            // Only a follower with a snapshot that this source does not know can be ahead.
            if !follows || saved.lineage.covers(&report.lineage) {
                continue;
            }
            if report.digest == own_digest {
                // The follower has a later snapshot, but with the same content. So this source only failed to save that
                // it had published it, as on a full disk. Clearing the digest makes it publish a snapshot that descends
                // from the follower's.
                saved.lineage.merge(&report.lineage);
                saved.digest.clear();
            } else if saved.ahead.len() < MEMBERS_MAX {
                saved.ahead.insert(peer.clone(), report.lineage.clone());
            }
        }
        saved
            .ahead
            .retain(|_, theirs| !saved.lineage.covers(theirs));
    }

    /// Executes `mesh config recover --keep`, with which the operator decides that the source's files win over those of
    /// the connected followers that are ahead.
    ///
    /// Fails unless `digest` is that of the source's current files. `who` names the caller for the audit log.
    ///
    /// A follower that is ahead and not connected closes this source again when it returns.
    pub(crate) fn keep(&self, digest: &str, who: &str) -> Result<(), String> {
        let mut state = self.state.lock();
        self.refresh_locked(&mut state);
        let offer = state.offer.as_ref().ok_or(NO_SOURCE)?;
        if offer.files.digest() != digest {
            return Err("other shared files are in force: reload the proxy, correct what `mesh status` shows, and try again".into());
        }

        for (peer, lineage) in std::mem::take(&mut state.saved.ahead) {
            tracing::info!(target: "audit", %who, action = "keep-shared-config", %peer, number = lineage.number(), "the files of this source replace the copy of a follower");
            if self.links.best(&peer).is_some() {
                state.saved.lineage.merge(&lineage);
            }
            // Makes the refresh below publish a snapshot, which descends from the merged lineages.
            state.saved.digest.clear();
        }
        self.changes.notify();
        self.refresh_locked(&mut state);
        Ok(())
    }

    /// Describes for the admin API whether each follower has applied the last snapshot.
    pub(super) fn followers(&self, saved: &SavedSnapshot) -> Vec<Follower> {
        // A closed source may have changes that it has not published, so no follower counts as up to date.
        let is_published = self.lifecycle.closure().is_none();
        let describe = |name: &NodeName| {
            let link = self
                .links
                .best(name)
                .filter(|link| !link.connection.is_silent());
            let report = link
                .as_ref()
                .and_then(|link| link.snapshot_report())
                .unwrap_or_default();
            let has_last = is_published && report.lineage == saved.lineage;
            Follower {
                name: name.to_string(),
                state: match link {
                    None => FollowerState::Down,
                    Some(_) if saved.ahead.contains_key(name) => FollowerState::Ahead,
                    Some(_) if has_last && report.is_current => FollowerState::Applied,
                    Some(_) if has_last && report.error.is_some() => FollowerState::Rejected,
                    Some(_) => FollowerState::Pending,
                },
                error: report.error.as_deref().filter(|_| has_last).map(printable),
                needs_restart: report
                    .needs_restart
                    .iter()
                    .map(|key| printable(key))
                    .collect(),
                shares_keys: report.shares_keys,
            }
        };
        saved.followers.iter().map(describe).collect()
    }
}

fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
