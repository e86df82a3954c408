//! The state of a proxy that is a source (`proxy.serve_config`) or a follower (`proxy.follow`).
//!
//! Each of them reports its last snapshot to its peers. A follower fetches the snapshot that its source reports, and
//! `start/follow.rs` applies it. The reports also decide whether a proxy admits clients.

mod follower;
mod problems;
mod source;
mod transfer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::ProxySpec;
use mesh_config::snapshot::{SavedSnapshot, SnapshotReport};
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

const LOG_TARGET: &str = "node::proxy::follow";

const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The reports of the connected peers, as far as they have arrived.
type Reports = BTreeMap<NodeName, Arc<SnapshotReport>>;

/// Orders the copies of followers. One that is not connected has `None`.
fn recency(reports: &Reports, peer: &NodeName) -> Option<(u64, bool)> {
    reports
        .get(peer)
        .map(|it| (it.lineage.number(), it.is_current))
}

#[derive(Debug)]
pub(crate) struct Snapshots {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    links: Arc<PeerLinks>,
    history: Arc<History>,
    state: Mutex<State>,
    /// As the peers receive it.
    pub(super) report: Live<SnapshotReport>,
    /// The changes of `State::saved`.
    changes: Changes,
    save_error: Live<Option<String>>,
}

#[derive(Debug, Default)]
struct State {
    saved: SavedSnapshot,
    /// The proxy has not heard from its source or its followers since its start, and still waits for them.
    is_starting: bool,
    /// A source cannot know which followers it has.
    lacks_followers: bool,
    /// A source's run in the lineage, from its first change on.
    run: Option<u64>,
    offer: Option<Offer>,
    /// Whether a follower enforces `saved.deny`.
    has_inherited: bool,
    /// Why a follower has rejected the last snapshot.
    rejection: Option<String>,
    fetch_error: Option<String>,
}

/// Reads the saved snapshot, and makes the config of a follower match it. Blocks.
pub(crate) fn open_saved(config: &mut ProxySpec, now: i64) -> Option<SavedSnapshot> {
    let file = SavedSnapshot::path(config.state_dir.as_deref()?);
    let saved = SavedSnapshot::read(&file).inspect_err(|error| {
        tracing::warn!(target: LOG_TARGET, file = %file.display(), %error, "cannot read the saved snapshot; continuing without it");
    });
    let mut saved = saved.ok()??;
    if let Some(copy) = &saved.copy
        && config.follow.is_some()
        && config.sharing.files != saved.copy
    {
        match config.with_copy(copy, now) {
            Ok(combined) => *config = combined,
            // The next snapshot reports the errors.
            Err(_) => (saved.copy, saved.is_current) = (None, false),
        }
    }
    Some(saved)
}

impl Snapshots {
    /// Closes a source or a follower, so call it before the proxy accepts a client.
    pub(crate) fn new(
        saved: Option<SavedSnapshot>,
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        links: Arc<PeerLinks>,
        history: Arc<History>,
    ) -> Self {
        let state = State {
            is_starting: true,
            lacks_followers: saved
                .as_ref()
                .is_none_or(|it| it.source.is_some() && it.lineage.number() == 0),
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
        let (mut own, mut peers) = (self.settings.changes(), self.links.changes());
        let mut adopted = self.settings.adoption.denials.changes();
        let mut forgotten = self.history.changes.watch();
        let deadline = self.lifecycle.started + self.settings.config().join_deadline;
        loop {
            self.refresh();
            let is_starting = self.state.lock().is_starting;
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline), if is_starting => {
                    self.state.lock().is_starting = false;
                    tracing::warn!(target: LOG_TARGET, "within proxy.join_deadline, no proxy has confirmed that the shared config is the newest; no longer waiting");
                }
                () = own.changed() => {}
                () = peers.changed() => {}
                () = adopted.changed() => {}
                () = forgotten.changed() => {}
            }
        }
    }

    /// Writes the file after each change. Never completes.
    pub(crate) async fn store(self: Arc<Self>, state_dir: PathBuf) {
        let file = StateFileWriter::new(SavedSnapshot::path(&state_dir), SAVE_RETRY_INTERVAL);
        let report = |error: Option<&std::io::Error>| {
            if let Some(error) = error {
                tracing::warn!(target: LOG_TARGET, %error, "cannot save the snapshot of the shared config, which is in force; retrying");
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

    pub(crate) fn refresh(&self) {
        self.refresh_locked(&mut self.state.lock());
    }

    fn refresh_locked(&self, state: &mut State) {
        let config = self.settings.config();
        let (source, closure) = match (&config.follow, &config.sharing.files) {
            (Some(source), _) => (Some(source), self.refresh_follower(state, source)),
            (None, Some(files)) => (Some(&self.settings.name), self.refresh_source(state, files)),
            (None, None) => {
                self.end_following(state);
                // It would be outdated when this proxy follows again.
                if state.saved.copy.take().is_some() {
                    state.saved.is_current = false;
                    self.changes.notify();
                }
                (state.is_starting, state.offer) = (false, None);
                (None, None)
            }
        };
        let report = source.map_or_else(SnapshotReport::default, |source| SnapshotReport {
            source: Some(source.clone()),
            lineage: state.saved.lineage.clone(),
            digest: state.saved.digest.clone(),
            is_current: closure.is_none() && state.saved.is_current,
            error: state.rejection.clone(),
            needs_restart: self.settings.last_reload.first_restart_keys(),
            shares_keys: config.share_acme_keys,
        });
        if *self.report.now() != report {
            self.report.replace(report);
        }
        if self.lifecycle.set_closure(closure) {
            // Idle connections to targets are valid only for one version of the config.
            self.settings.config.edit(|_| {});
            if let Some(closure @ (Closure::NoCopy | Closure::Behind)) = closure {
                tracing::warn!(target: LOG_TARGET, "{closure}");
            }
        }
    }

    fn reports(&self) -> Reports {
        let links = self.links.all().into_iter();
        links
            .filter_map(|link| Some((link.name.clone(), link.snapshot_report()?)))
            .collect()
    }
}
