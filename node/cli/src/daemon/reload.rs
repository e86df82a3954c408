//! Reloads the config of a running node and logs the result: on SIGHUP, after a file has changed, and
//! again after a failure, because only some of the files may have been replaced yet.
//!
//! A reload waits until the files are settled, and is discarded if one changes while it reads. After [`SETTLE_MAX`] it
//! proceeds, but never with an unsettled config file or deny list: half of either permits more than the whole.
//!
//! A file that does not respond counts as unchanged, so that it delays no other. Another reload follows when it responds.

mod apply;
mod change_check;
mod denials;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_app::{ReloadError, ReloadHandle};
use mesh_config::{
    AuthFiles, ConfigErrors, ConfigFiles, ConfigTexts, LastRead, ReloadTrigger, Resolved, Sources,
};
use mesh_io::clock::WallClock;
use mesh_io::disk;
use mesh_io::tasks::Blocking;
use mesh_io::tasks::sleep_until;
use mesh_link::observe::problems::reload_delayed;
use mesh_link::renewal::RenewalHistory;
use mesh_os::signals::Reload;
use mesh_proto::backoff::Backoff;
use tokio::runtime::Handle;
use tokio::time::Instant;

use self::denials::Denials;
use crate::log_target;
use crate::process::watch::{FileWatch, Scan, Scanner};
use crate::terminal::error::CliError;

/// The delays before an invalid config is read again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The longest wait for files to settle.
const SETTLE_MAX: Duration = Duration::from_secs(10);

/// The wait after which new entries of the deny list are applied ahead of the reload.
const DENIAL_WAIT_MAX: Duration = Duration::from_secs(2);

/// The interval between checks whether hung files respond again.
const HUNG_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Reads the config again when necessary.
pub(super) struct Reloader {
    sources: Sources,
    hangups: Reload,
    /// Those of the running node.
    renewals: RenewalHistory,
    files: FileWatch,
    /// The files as the last reload has read them, even if it was rejected.
    last_read: LastRead,
    running: RunningConfig,
    /// The reload that waits for the files to settle, or is being read, and since when.
    pending: Option<(Reason, Instant)>,
    reading: Option<Reading>,
    /// The files that the last reload did not wait for. Another reload follows when they are settled.
    unsettled: Vec<PathBuf>,
    /// Only a part of the last config was applied, before the start. The rest is due when the node serves.
    is_partly_applied: bool,
    /// The next attempt after a failure.
    retry: Option<Retry>,
    /// The warnings of the last valid config; they are not logged again.
    warnings: BTreeSet<String>,
    /// The errors despite which the node starts.
    tolerated: Option<ConfigErrors>,
}

/// The parts of the config in force that later reloads need.
struct RunningConfig {
    trigger: ReloadTrigger,
    texts: ConfigTexts,
    denials: Denials,
}

impl RunningConfig {
    fn of(loaded: &Resolved) -> Self {
        Self {
            trigger: loaded.settings.0.keys.root.reload_on,
            texts: loaded.texts.clone(),
            denials: Denials::of(loaded),
        }
    }

    fn is_config_file(&self, file: &Path) -> bool {
        self.texts.contains_key(file) || file.extension().is_some_and(|end| end == "toml")
    }
}

/// A read in progress.
struct Reading {
    task: Blocking<(Read, AuthFiles, Scan)>,
    unsettled: Vec<PathBuf>,
    /// It uses the previous texts of all config files, which only make sense together.
    keeps_texts: bool,
}

struct Retry {
    at: Instant,
    /// The number of retries that have failed.
    attempts: u32,
    /// The last error; it is not logged again.
    error: String,
}

impl Retry {
    fn after(attempts: u32, error: String) -> Self {
        Self {
            at: Instant::now() + RETRY_BACKOFF.delay(attempts),
            attempts,
            error,
        }
    }
}

/// The reason to read the config again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Hangup,
    Files,
    Retry,
}

/// A config, and the time at which the read started, in nanoseconds since 1970.
pub(super) struct Read {
    pub(super) loaded: Result<Resolved, ConfigErrors>,
    at: i128,
    files: LastRead,
}

/// The input of a reload.
pub(super) struct Update {
    loaded: Result<Resolved, ConfigErrors>,
    /// The files of the `auth` tables in force. Their removals apply even if `loaded` is rejected.
    auth_files: AuthFiles,
    /// It has no earlier contents in place of a file that was being written, or that did not respond.
    is_complete: bool,
}

/// Reads the config for a start.
pub(super) fn read(sources: &Sources) -> Read {
    let at = unix_nanos();
    let (loaded, files) = LastRead::default().repeat(|| mesh_config::load_at_start(sources));
    Read { loaded, at, files }
}

fn unix_nanos() -> i128 {
    i128::from(WallClock::system().unix_millis()) * 1_000_000
}

/// The effective config as TOML, without secrets.
pub(super) fn text(loaded: &Resolved) -> String {
    loaded
        .effective
        .to_toml()
        .unwrap_or_else(|error| format!("# it cannot be written as TOML: {error}\n"))
}

impl Reloader {
    /// Creates a reloader for a node that runs with the config in `read`. `runtime` watches the files;
    /// it should serve no connections.
    ///
    /// # Errors
    /// If the config is invalid.
    pub(super) fn new(
        sources: Sources,
        read: Read,
        hangups: Reload,
        runtime: &Handle,
    ) -> Result<Self, CliError> {
        let loaded = read
            .loaded
            .map_err(|errors| CliError::Usage(errors.to_string()))?;
        Ok(Self {
            sources,
            hangups,
            renewals: RenewalHistory::default(),
            files: FileWatch::new(Scanner::new(runtime).watch(&loaded.files), read.at),
            last_read: read.files,
            running: RunningConfig::of(&loaded),
            pending: None,
            reading: None,
            unsettled: Vec::new(),
            is_partly_applied: false,
            retry: None,
            warnings: loaded.warnings.iter().map(ToString::to_string).collect(),
            tolerated: loaded.tolerated,
        })
    }

    /// Connects the reloader with the node, after the node has started.
    pub(super) fn attach(&mut self, node: &ReloadHandle) {
        self.renewals = node.renewals().clone();
        if let Some(errors) = self.tolerated.take() {
            node.report_tolerated(&errors);
        }
        self.update_change_check(node, !self.is_partly_applied);
    }

    /// Waits until the config is to be read. Cancel safe.
    pub(super) async fn due(&mut self, node: &ReloadHandle) -> Reason {
        if std::mem::take(&mut self.is_partly_applied) {
            self.request(Reason::Files);
        }
        self.next_reason(Some(node)).await
    }

    /// Waits for the next valid config of a node that has not started yet. Cancel safe.
    pub(super) async fn read_before_start(&mut self) -> Resolved {
        loop {
            let reason = self.next_reason(None).await;
            match self.read(None).await.map(|update| update.loaded) {
                Some(Ok(loaded)) => {
                    self.is_partly_applied = true;
                    self.retry = None;
                    self.tolerated = None;
                    self.running = RunningConfig::of(&loaded);
                    return loaded;
                }
                Some(Err(errors)) => self.failed(&ReloadError::Config(errors), reason),
                None => {}
            }
        }
    }

    async fn next_reason(&mut self, node: Option<&ReloadHandle>) -> Reason {
        if let (Some((reason, _)), Some(_)) = (self.pending, &self.reading) {
            return reason;
        }
        let follows_files = self.running.trigger == ReloadTrigger::Change;
        loop {
            let is_waiting = self.pending.is_some();
            let retry = self.retry.as_ref();
            let retry = retry.filter(|_| !is_waiting && follows_files);
            let retry_at = retry.map(|retry| retry.at);
            tokio::select! {
                biased;
                Some(()) = self.hangups.recv() => self.request(Reason::Hangup),
                () = sleep_until(retry_at) => self.request(Reason::Retry),
                () = self.files.scan_due(is_waiting) => {}
                () = tokio::time::sleep(HUNG_CHECK_INTERVAL), if !self.last_read.hung().is_empty() => {}
            }
            self.files.scan().await;
            let unsettled = self.unsettled_now();
            let has_settled = |file| unsettled.binary_search(file).is_err();
            if (follows_files && self.files.has_changed())
                || self.unsettled.iter().any(has_settled)
                || self
                    .last_read
                    .hung()
                    .iter()
                    .any(|file| !disk::is_hung(file))
            {
                self.request(Reason::Files);
            }
            let waited = self.pending.map(|(_, since)| since.elapsed());
            let is_blocked = self.retry.is_some();
            if let Some(node) = node
                && (is_blocked || waited.map_or(!follows_files, |waited| waited >= DENIAL_WAIT_MAX))
            {
                self.running
                    .denials
                    .apply_additions(&self.files, node)
                    .await;
            }
            // A writer that has stalled delays only one reload.
            let is_stalled = |file: &PathBuf| {
                self.unsettled.binary_search(file).is_ok() && !self.files.has_file_changed(file)
            };
            if let Some((reason, since)) = self.pending
                && (unsettled.iter().all(is_stalled) || since.elapsed() >= SETTLE_MAX)
            {
                return reason;
            }
        }
    }

    fn request(&mut self, reason: Reason) {
        let (pending, _) = self.pending.get_or_insert((reason, Instant::now()));
        if reason == Reason::Hangup || *pending == Reason::Retry {
            *pending = reason;
        }
    }

    fn unsettled_now(&self) -> Vec<PathBuf> {
        // A SIGHUP in the middle of a long series of changes does not mark its end.
        let is_requested = matches!(self.pending, Some((Reason::Hangup, _)));
        self.files
            .unsettled(is_requested && self.unsettled.is_empty())
    }

    /// Reads the config, or continues a cancelled read. Returns `None` if there is no result to apply.
    pub(super) async fn read(&mut self, node: Option<&ReloadHandle>) -> Option<Update> {
        if self.reading.is_none() {
            self.reading = Some(self.start_reading(node));
        }
        let result = (&mut self.reading.as_mut()?.task).await;
        let Reading {
            unsettled,
            keeps_texts,
            ..
        } = self.reading.take()?;
        let (
            Read {
                mut loaded,
                at,
                files,
            },
            auth_files,
            scan,
        ) = match result {
            Ok(read) => read,
            Err(error) => {
                tracing::error!(target: log_target::RELOAD, %error, "reading the config failed; the running config is unchanged");
                self.pending = None;
                self.retry = Some(Retry::after(u32::MAX, error.to_string()));
                return None;
            }
        };
        let changed = self.files.changed_during_read(&scan, at);
        let is_overdue = !unsettled.is_empty()
            || self
                .pending
                .is_some_and(|(_, since)| since.elapsed() >= SETTLE_MAX);
        let invalidates =
            |file: &PathBuf| !is_overdue || (!keeps_texts && self.running.is_config_file(file));
        if changed.iter().any(invalidates) {
            self.files.record_scan(scan);
            return None;
        }
        self.pending = None;
        self.files.record_read(scan, &changed, unsettled.is_empty());
        let mut is_complete = !keeps_texts && files.hung().is_empty();
        let denials = &self.running.denials;
        if let Ok(loaded) = &mut loaded
            && loaded.settings.0.deny.file.as_deref() == denials.file()
            && unsettled
                .iter()
                .chain(&changed)
                .chain(files.hung())
                .any(|file| Some(file.as_path()) == denials.file())
        {
            denials.restore(loaded);
            is_complete = false;
        }
        self.last_read = files;
        self.set_unsettled(unsettled, node);
        Some(Update {
            loaded,
            auth_files,
            is_complete,
        })
    }

    fn start_reading(&self, node: Option<&ReloadHandle>) -> Reading {
        let unsettled = self.unsettled_now();
        let keeps_texts = unsettled
            .iter()
            .any(|file| self.running.is_config_file(file));
        let files = if keeps_texts {
            ConfigFiles::Previous(self.running.texts.clone())
        } else {
            ConfigFiles::Disk
        };
        let (sources, scanner) = (self.sources.clone(), self.files.scanner());
        let replaced = self.renewals.lock().clone();
        let in_force = node.map(ReloadHandle::auth_files).unwrap_or_default();
        let (may_return, last_read) = (unsettled.clone(), self.last_read.clone());
        #[expect(
            clippy::disallowed_methods,
            reason = "files may be on a slow disk, and this thread serves connections"
        )]
        let task = mesh_io::tasks::spawn_blocking(move || {
            let at = unix_nanos();
            let mut watched = Vec::from_iter(in_force.iter().map(|file| file.path().to_owned()));
            let ((loaded, auth_files), mut files) = last_read.repeat(|| {
                let loaded = mesh_config::load_at_reload(&sources, &files, &replaced);
                let auth_files = AuthFiles::read(in_force, loaded.as_ref().err(), &may_return);
                (loaded, auth_files)
            });
            watched.extend_from_slice(files_of(&loaded));
            let scan = if keeps_texts || loaded.is_err() {
                // The files on the disk may include others than the previous texts. An invalid config may not name
                // the deny list that is in force.
                files.complete_with(&last_read);
                scanner.watch_also(&watched)
            } else {
                scanner.watch(&watched)
            };
            (Read { loaded, at, files }, auth_files, scan)
        });
        Reading {
            task,
            unsettled,
            keeps_texts,
        }
    }

    fn set_unsettled(&mut self, files: Vec<PathBuf>, node: Option<&ReloadHandle>) {
        let names: Vec<String> = files
            .iter()
            .map(|file| file.display().to_string())
            .collect();
        if let Some(problem) = reload_delayed(&names).filter(|_| files != self.unsettled) {
            tracing::warn!(target: log_target::RELOAD, remedy = problem.remedy.to_string(), "{}", problem.what);
        }
        if let Some(node) = node {
            node.last_reload().set_unsettled(names);
        }
        self.unsettled = files;
    }

    /// Reloads the config while the node drains.
    pub(super) async fn run_while_leaving(&mut self, node: &ReloadHandle) -> Infallible {
        loop {
            let reason = self.due(node).await;
            if let Some(update) = self.read(Some(node)).await {
                self.reload(node, update, reason, true);
            }
        }
    }
}

/// The files of a config, whether it is valid or not.
fn files_of(loaded: &Result<Resolved, ConfigErrors>) -> &[PathBuf] {
    match loaded {
        Ok(loaded) => &loaded.files,
        Err(errors) => errors.files(),
    }
}
