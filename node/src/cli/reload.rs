//! Reloads the config of a running node and logs the result: on SIGHUP, after a file has changed, and
//! again after a failure, because only some of the files may have been replaced yet.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use mesh_proto::backoff::Backoff;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::CliError;
use super::watch::FileWatch;
use crate::app::{Bound, ReloadError, Revoker};
use crate::clock::WallClock;
use crate::config::{self, ConfigErrors, Loaded, Reloaded, ReplacedCertificates, Sources};
use crate::renewal::RenewalHistory;
use crate::tasks::sleep_until;

/// The delays before an invalid config is read again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Reads the config again when necessary.
pub(super) struct Reloader {
    sources: Sources,
    hangups: Signal,
    /// Those of the running node.
    pub(super) renewals: RenewalHistory,
    files: FileWatch,
    /// The runtime that watches the files.
    runtime: Handle,
    /// The read in progress, and its reason.
    reading: Option<(Reason, JoinHandle<(Read, FileWatch)>)>,
    /// `revoke` has applied only a part of the last config. If the drain is cancelled, the rest is due.
    is_partly_applied: bool,
    /// The next attempt after a failure.
    retry: Option<Retry>,
    /// The warnings of the last valid config; they are not logged again.
    warnings: BTreeSet<String>,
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
    pub(super) loaded: Result<Loaded, ConfigErrors>,
    at: i128,
}

/// Reads the config.
pub(super) fn read(sources: &Sources, replaced: ReplacedCertificates) -> Read {
    let at = i128::from(WallClock::system().unix_millis()) * 1_000_000;
    Read {
        loaded: config::load_renewed(sources, replaced),
        at,
    }
}

/// The effective config as TOML, without secrets.
pub(super) fn text(loaded: &Loaded) -> String {
    loaded
        .to_toml()
        .unwrap_or_else(|error| format!("# it cannot be written as TOML: {error}\n"))
}

impl Reloader {
    /// Creates a reloader for a node that runs with the config in `read`. `runtime` watches the files;
    /// it should serve no connections.
    ///
    /// # Errors
    /// If the signal handler cannot be installed.
    pub(super) fn new(sources: Sources, read: &Read, runtime: Handle) -> Result<Self, CliError> {
        let hangups = signal(SignalKind::hangup())
            .map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))?;
        let mut files = FileWatch::new(&runtime);
        files.watch(files_of(&read.loaded), read.at);
        let warnings = read.loaded.as_ref().map(|loaded| loaded.warnings.clone());
        Ok(Self {
            sources,
            hangups,
            renewals: RenewalHistory::default(),
            files,
            runtime,
            reading: None,
            is_partly_applied: false,
            retry: None,
            warnings: warnings.into_iter().flatten().collect(),
        })
    }

    /// Waits for a reason to read the config. Cancel safe.
    pub(super) async fn due(&mut self) -> Reason {
        if self.is_partly_applied {
            return Reason::Files;
        }
        self.next_reason().await
    }

    async fn next_reason(&mut self) -> Reason {
        if let Some((reason, _)) = &self.reading {
            return *reason;
        }
        let retry_at = self.retry.as_ref().map(|retry| retry.at);
        tokio::select! {
            biased;
            Some(()) = self.hangups.recv() => Reason::Hangup,
            () = self.files.changed() => Reason::Files,
            () = sleep_until(retry_at) => Reason::Retry,
        }
    }

    /// Reads the config, or continues a cancelled read. Returns `None` after a panic.
    pub(super) async fn read(&mut self, reason: Reason) -> Option<Result<Loaded, ConfigErrors>> {
        let Self {
            sources,
            files,
            reading,
            renewals,
            ..
        } = self;
        let (_, handle) = reading.get_or_insert_with(|| {
            let sources = sources.clone();
            let replaced = renewals.lock().clone();
            let mut files = std::mem::replace(files, FileWatch::idle());
            #[expect(
                clippy::disallowed_methods,
                reason = "files may be on a slow disk, and this thread serves connections"
            )]
            let handle = tokio::task::spawn_blocking(move || {
                let read = read(&sources, replaced);
                files.watch(files_of(&read.loaded), read.at);
                (read, files)
            });
            (reason, handle)
        });
        let read = handle.await;
        self.reading = None;
        match read {
            Ok((read, files)) => {
                self.files = files;
                Some(read.loaded)
            }
            Err(error) => {
                // The read panicked and lost the watch; the next read sets the files again.
                tracing::error!(%error, "reading the config failed; the running config is unchanged");
                self.files = FileWatch::new(&self.runtime);
                // Without this, the next read would start at once.
                self.is_partly_applied = false;
                self.retry = Some(Retry::after(u32::MAX, error.to_string()));
                None
            }
        }
    }

    /// Applies the changes that need no restart. After an error, the running config is unchanged.
    pub(super) fn reload(
        &mut self,
        bound: &mut Bound,
        loaded: Result<Loaded, ConfigErrors>,
        reason: Reason,
    ) {
        self.is_partly_applied = false;
        let warnings = match &loaded {
            Ok(loaded) => loaded.warnings.iter().cloned().collect(),
            Err(_) => BTreeSet::new(),
        };
        let text = loaded.as_ref().map(text).unwrap_or_default();
        match bound.reload_extended(loaded.map(|loaded| (loaded.config, loaded.extensions))) {
            Ok(reloaded) => {
                bound.set_config_text(match &reloaded.needs_restart[..] {
                    [] => text,
                    keys => format!("# not before a restart: {}\n{text}", keys.join(", ")),
                });
                for warning in warnings.difference(&self.warnings) {
                    tracing::warn!("{warning}");
                }
                self.warnings = warnings;
                let had_failed = self.retry.take().is_some();
                log_reload(&reloaded, reason, had_failed);
            }
            Err(error) => self.failed(&error, reason),
        }
    }

    /// Runs while the node drains: reads the config when necessary, and revokes access that it no
    /// longer permits.
    pub(super) async fn revoke(&mut self, revoker: &Revoker) -> Infallible {
        loop {
            let reason = self.next_reason().await;
            match self.read(reason).await {
                Some(Ok(loaded)) => {
                    self.is_partly_applied = true;
                    self.retry = None;
                    revoker.reloaded(Ok(()));
                    let changed = revoker.apply_reload(loaded.config, loaded.extensions);
                    if !changed.is_empty() {
                        let changed = changed.join(", ");
                        tracing::info!("reloaded the config while leaving: changed: {changed}");
                    }
                }
                Some(Err(errors)) => {
                    let error = ReloadError::Config(errors);
                    revoker.reloaded(Err(error.rejection()));
                    self.failed(&error, reason);
                }
                None => {}
            }
        }
    }

    fn failed(&mut self, error: &ReloadError, reason: Reason) {
        let concerns_deny_list = error.rejection().concerns_deny_list();
        let error = error.to_string().replace('\n', "; ");
        let before = self.retry.take();
        let is_known = before.as_ref().is_some_and(|before| before.error == error);
        if reason == Reason::Hangup || !is_known {
            tracing::error!(
                %error,
                "the config was not reloaded, and nothing has changed; it will be tried again"
            );
            if concerns_deny_list {
                tracing::error!(
                    "tls.deny could not be read: the previous list stays in force, and identities that were added since are not denied"
                );
            }
        }
        let attempts = match before {
            Some(before) if reason == Reason::Retry => before.attempts.saturating_add(1),
            Some(_) | None => 0,
        };
        self.retry = Some(Retry::after(attempts, error));
    }
}

/// The files of a config, whether it is valid or not.
fn files_of(loaded: &Result<Loaded, ConfigErrors>) -> &[PathBuf] {
    match loaded {
        Ok(loaded) => &loaded.files,
        Err(errors) => errors.files(),
    }
}

/// Logs the changes, and those that need a restart.
fn log_reload(reloaded: &Reloaded, reason: Reason, had_failed: bool) {
    let Reloaded {
        changed,
        needs_restart,
    } = reloaded;
    let mut parts = Vec::new();
    if !changed.is_empty() {
        parts.push(format!("changed: {}", changed.join(", ")));
    }
    if !needs_restart.is_empty() {
        parts.push(format!("needs a restart: {}", needs_restart.join(", ")));
    }
    if parts.is_empty() {
        if reason != Reason::Hangup && !had_failed {
            // A file was written with the same contents.
            tracing::debug!("reloaded the config: nothing has changed");
            return;
        }
        parts.push("nothing has changed".to_owned());
    }
    tracing::info!("reloaded the config: {}", parts.join("; "));
}
