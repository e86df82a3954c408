//! Shares the config of one proxy with the others, so that an operator edits it in one place.
//!
//! | term | meaning |
//! |---|---|
//! | *source* | the proxy with `proxy.serve_config`, whose files are shared |
//! | *follower* | a proxy with `proxy.follow`, which names its source |
//! | *snapshot* | one version of the source's shared files: [`SavedSnapshot`] |
//! | *copy* | the files of a snapshot that are in force at a follower |
//! | *lineage* | the ancestry of a snapshot. It *covers* another lineage if it equals it or descends from it |
//! | *run* | a random id in the lineage for the snapshots that a source publishes during one start |
//! | *report* | what a source or follower sends its peers about its last snapshot: [`SnapshotReport`] |
//! | *offer* | the current snapshot of a source, which followers may fetch |
//! | *ahead* | a follower has changes that its source lacks, as after the source was restored from a backup |
//! | *closed* | the proxy admits no clients, for one of the reasons in [`Closure`] |
//!
//! A follower fetches the snapshot that its source reports, and `start/follow.rs` applies it. An outdated config could
//! bring back access that was removed, so the reports also decide whether a proxy is closed.
//!
//! This file has the state of both roles. [`source`] and [`follower`] have their rules, [`transfer`] sends and fetches
//! snapshots, and [`problems`] describes the state for the admin API. The snapshots of routes are unrelated.

mod follower;
mod problems;
mod source;
mod transfer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::snapshot::{SavedSnapshot, SnapshotReport};
use mesh_config::{DenyEntry, ProxySpec};
use mesh_io::changes::Changes;
use mesh_io::live::Live;
use mesh_link::state_file::{StateFileWriter, write_json};
use mesh_proto::name::NodeName;
use parking_lot::Mutex;

use self::source::Offer;
pub(super) use self::transfer::wants_keys;
use super::history::History;
use crate::context::environment::Environment;
use crate::context::lifecycle::{Closure, Lifecycle};
use crate::context::settings::ProxySettings;
use crate::directory::peer_links::PeerLinks;
use crate::log_target;

const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The reports of the connected peers, as far as they have arrived.
type Reports = BTreeMap<NodeName, Arc<SnapshotReport>>;

/// Returns a key that orders followers by how recent their copies are: the number of the snapshot, and then whether it
/// was applied. A follower that is not connected has `None`, which is the lowest.
fn recency(reports: &Reports, peer: &NodeName) -> Option<(u64, bool)> {
    reports
        .get(peer)
        .map(|report| (report.lineage.number(), report.is_current))
}

/// Returns the follower with the most recent copy among those that are ahead. A former source has no copy.
fn newest_ahead<'a>(saved: &'a SavedSnapshot, reports: &Reports) -> Option<&'a NodeName> {
    let ahead = saved.ahead.keys();
    ahead
        .filter(|peer| saved.followers.contains(peer))
        .max_by_key(|peer| recency(reports, peer))
}

/// The shared config at this proxy, which may be a source, a follower or neither, and may change its role in a reload.
///
/// Call [`open_saved`] and [`Self::new`] at the start, and then spawn [`Self::run`] and [`Self::store`].
/// [`Self::refresh`] derives the role from the config, updates the state from the peers' reports, and then sets this
/// proxy's own report and whether it is closed. It can be called at any time.
#[derive(Debug)]
pub(crate) struct Snapshots {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    links: Arc<PeerLinks>,
    history: Arc<History>,
    state: Mutex<State>,
    /// The report that the peers receive.
    pub(super) report: Live<SnapshotReport>,
    /// Notified when `State::saved` changes, so that it is written to the disk.
    changes: Changes,
    /// Why the last write of the file failed.
    save_error: Live<Option<String>>,
}

/// The mutable state of [`Snapshots`].
#[derive(Debug, Default)]
struct State {
    /// The last snapshot that this proxy has published or received. Only this field survives a restart.
    saved: SavedSnapshot,
    /// Whether the proxy still waits for its source or its followers to confirm that its config is the newest. The wait
    /// ends at `proxy.join_deadline` at the latest, and never begins again.
    is_starting: bool,
    /// Whether the proxy has started without a usable list of followers. A source then cannot know whom to wait for,
    /// and waits until the deadline.
    lacks_followers: bool,
    /// A random id of this start of a source, drawn when it first publishes. Snapshots are numbered within it, because
    /// a source that was restored from a backup would otherwise reuse the numbers of other snapshots.
    run: Option<u64>,
    /// Set while this proxy is a source, even a closed one.
    offer: Option<Offer>,
    /// Why a follower has rejected the last snapshot.
    rejection: Option<String>,
    fetch_error: Option<String>,
}

impl State {
    /// Clears the errors of a follower.
    fn end_following(&mut self) {
        self.rejection = None;
        self.fetch_error = None;
    }
}

/// Reads the saved snapshot. At a follower, also replaces the shared files in `config` with the saved copy, if they
/// differ. Returns `None` if there is no readable snapshot. `now` is in Unix seconds. Blocks.
pub(crate) fn open_saved(config: &mut ProxySpec, now: i64) -> Option<SavedSnapshot> {
    let file = SavedSnapshot::path(config.state_dir.as_deref()?);
    let saved = SavedSnapshot::read(&file).inspect_err(|error| {
        tracing::warn!(target: log_target::PEERS, file = %file.display(), %error, "cannot read the saved snapshot; continuing without it");
    });
    let mut saved = saved.ok()??;
    if let Some(copy) = &saved.copy
        && config.follow.is_some()
        && config.sharing.files != saved.copy
    {
        match config.with_copy(copy, now) {
            Ok(combined) => *config = combined,
            // Drop the copy. The errors are reported when the next snapshot is applied.
            Err(_) => {
                saved.copy = None;
                saved.is_current = false;
            }
        }
    }
    Some(saved)
}

impl Snapshots {
    /// Creates the state. A source or a follower can begin closed, so call this before the proxy accepts a client.
    pub(crate) fn new(
        saved: Option<SavedSnapshot>,
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        links: Arc<PeerLinks>,
        history: Arc<History>,
    ) -> Self {
        let config = settings.config();
        if let Some(saved) = &saved
            && (config.follow.is_some() || config.serve_config.is_some())
        {
            settings.denials.inherit(saved.denials(&settings.cluster));
        }
        let state = State {
            is_starting: true,
            // The number 0 means that a source saved this state before it had published a snapshot. It may not have met
            // its followers by then.
            lacks_followers: saved
                .as_ref()
                .is_none_or(|saved| saved.source.is_some() && saved.lineage.number() == 0),
            saved: saved.unwrap_or_default(),
            ..State::default()
        };
        let snapshots = Self {
            env,
            settings,
            lifecycle,
            links,
            history,
            state: Mutex::new(state),
            report: Live::new(SnapshotReport::default()),
            changes: Changes::default(),
            save_error: Live::new(None),
        };
        snapshots.refresh();
        snapshots
    }

    /// Follows the changes of the config and of the peers' reports. Never completes.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut own = self.settings.changes();
        let mut peers = self.links.changes();
        // A starting source waits until each follower has reported, and that follower's deny entries are in force here.
        // So the wait can also end when the operator removes a follower.
        let mut denials = self.settings.denials.status.changes();
        let mut forgotten = self.history.changes.watch();
        let deadline = self.lifecycle.started + self.settings.config().join_deadline;
        self.drop_lifted_lines();
        loop {
            self.refresh();
            let is_starting = self.state.lock().is_starting;
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline), if is_starting => {
                    self.state.lock().is_starting = false;
                    tracing::warn!(target: log_target::PEERS, "within proxy.join_deadline, no proxy has confirmed that the shared config is the newest; no longer waiting");
                }
                () = own.changed() => {}
                () = peers.changed() => {}
                () = denials.changed() => self.drop_lifted_lines(),
                () = forgotten.changed() => {}
            }
        }
    }

    /// Removes the lifted entries from the lines that version 0.6.0 has saved. They would deny again when a rotation of
    /// the CA ends the liftings.
    fn drop_lifted_lines(&self) {
        let is_kept = |line: &&str| {
            let entry = DenyEntry::parse(line.trim_end(), &self.settings.cluster);
            !entry.is_ok_and(|entry| self.settings.denials.is_line_lifted(&entry))
        };
        let saved = &mut self.state.lock().saved;
        let kept: String = saved.deny.split_inclusive('\n').filter(is_kept).collect();
        if kept != saved.deny {
            saved.deny = kept;
            self.changes.notify();
        }
    }

    /// Writes the file after each change. Never completes.
    pub(crate) async fn store(self: Arc<Self>, state_dir: PathBuf) {
        let file = StateFileWriter::new(SavedSnapshot::path(&state_dir), SAVE_RETRY_INTERVAL);
        let report = |error: Option<&std::io::Error>| {
            if let Some(error) = error {
                tracing::warn!(target: log_target::PEERS, %error, "cannot save the snapshot of the shared config, which is in force; retrying");
            }
            self.save_error.replace(error.map(ToString::to_string));
        };
        let owner = self.clone();
        let write = move |path: &Path| {
            let value = owner.state.lock().saved.clone();
            write_json(path, &value)
        };
        file.maintain(&self.changes, write, report).await;
    }

    /// Updates the state, the own report and the closure from the current config and the peers' reports.
    pub(crate) fn refresh(&self) {
        self.refresh_locked(&mut self.state.lock());
    }

    fn refresh_locked(&self, state: &mut State) {
        let config = self.settings.config();
        // A proxy with `follow` is a follower, even if it has `sharing.files`: those are then its copy. Otherwise a
        // proxy with such files is a source, and offers them.
        let (source, closure) = match (&config.follow, &config.sharing.files) {
            (Some(source), _) => (Some(source), self.refresh_follower(state, source)),
            (None, Some(files)) => (
                Some(&self.settings.name),
                self.refresh_source(state, &config, files),
            ),
            (None, None) => {
                state.end_following();
                // Drop the copy, which would be outdated when this proxy follows again.
                if state.saved.copy.take().is_some() {
                    state.saved.is_current = false;
                    self.changes.notify();
                }
                state.is_starting = false;
                state.offer = None;
                (None, None)
            }
        };
        self.assert_invariants(state, closure);
        let closure = closure.or(self
            .settings
            .has_lost_denials()
            .then_some(Closure::LostDenials));

        let report = source.map_or_else(SnapshotReport::default, |source| SnapshotReport {
            source: Some(source.clone()),
            lineage: state.saved.lineage.clone(),
            digest: state.saved.digest.clone(),
            // At a source, this flag makes the report an offer, so a closed source offers nothing.
            is_current: closure.is_none() && state.saved.is_current,
            error: state.rejection.clone(),
            needs_restart: self.settings.last_reload.first_restart_keys(),
            shares_keys: config.share_acme_keys,
        });
        if *self.report.now() != report {
            self.report.replace(report);
        }

        // `set_closure` returns whether the closure has changed.
        if self.lifecycle.set_closure(closure) {
            // A closed proxy must not serve requests on pooled connections to targets. Those are valid for only one
            // version of the config, and this empty edit raises the version.
            self.settings.config.edit(|_| {});
            if let Some(closure @ (Closure::NoCopy | Closure::Behind)) = closure {
                tracing::warn!(target: log_target::PEERS, "{closure}");
            }
        }
    }

    /// Checks what holds after each refresh, whose result is `closure`.
    fn assert_invariants(&self, state: &State, closure: Option<Closure>) {
        if state.offer.is_some() {
            // A source owns the saved snapshot, and is closed while a follower is ahead.
            debug_assert_eq!(state.saved.source.as_ref(), Some(&self.settings.name));
            debug_assert_eq!(
                closure == Some(Closure::Behind),
                !state.saved.ahead.is_empty()
            );
        }
        // A proxy admits no clients while it waits for the confirmation of its config.
        debug_assert!(!state.is_starting || closure.is_some());
    }

    fn reports(&self) -> Reports {
        let links = self.links.all().into_iter();
        links
            .filter_map(|link| Some((link.name.clone(), link.snapshot_report()?)))
            .collect()
    }
}
