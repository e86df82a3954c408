//! The log of a running node. Its level can be changed for a limited time, and its last lines are kept in memory.
//!
//! | file | contents |
//! |---|---|
//! | this one | the filter, and the choice of text or JSON |
//! | `line.rs` | the time, and the fields of text lines |
//! | `queue.rs` | the queue to a reader that may be slow |
//! | `file.rs` | `log.file` and its rotation |
//! | `journal.rs` | the lines for systemd's journal |
//! | `recent.rs` | the last lines |
//! | `h2_events.rs` | h2's reports of malformed requests |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod file;
mod h2_events;
pub mod journal;
mod line;
mod log_target;
mod queue;
mod recent;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_api::admin_api::LogLevel;
use mesh_config::{InvalidFilter, LogConfig, LogFormat, log_filter, log_filter_with_audit};
use mesh_io::tasks::sleep_until;
use mesh_metrics::{Declaration, Metric};
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

pub use self::file::LogFile;
use self::h2_events::WithH2Events;
use self::line::{TextFields, Utc};
pub use self::queue::LineQueue;
pub use self::recent::LastLines;
use self::recent::{LineFormat, LogWriter};

/// The declaration of [`dropped_lines`], for the catalog of a node's metrics.
pub const DROPPED_LINES: Declaration = Declaration::new(
    "mesh_log_lines_dropped_total",
    "Lines of the log that were dropped because standard error was not read.",
);

/// When a line was last dropped.
static LAST_DROP: Mutex<Option<Instant>> = Mutex::new(None);

/// The log of this process.
#[derive(Debug, Clone)]
pub struct Log {
    filter: reload::Handle<EnvFilter, Registry>,
    recent: LogWriter,
    state: Arc<watch::Sender<State>>,
}

/// The active and the configured filter.
#[derive(Debug, Clone)]
struct State {
    configured: String,
    /// A filter that replaces the configured one, and when it expires.
    temporary: Option<(String, Option<Instant>)>,
}

/// Returns the counter of lines dropped because standard error was not read. It is global because the log is.
pub fn dropped_lines() -> prometheus::Result<IntCounter> {
    static LINES: OnceLock<IntCounter> = OnceLock::new();
    let lines = Metric::<IntCounter>::new(DROPPED_LINES).create()?;
    Ok(LINES.get_or_init(|| lines).clone())
}

/// Returns when a line was last dropped.
pub fn last_drop() -> Option<Instant> {
    *LAST_DROP.lock()
}

/// Adds to `dropped_lines`, and records the time.
pub fn count_dropped_lines(lines: u64) {
    *LAST_DROP.lock() = Some(Instant::now());
    if let Ok(counter) = dropped_lines() {
        counter.inc_by(lines);
    }
}

/// Like [`Log::start`], for lines that go to a file: they have neither colours nor the journal's prefix.
///
/// # Errors
/// As [`Log::start`].
pub fn start_for_file(
    config: &LogConfig,
    write: fn(&[u8]) -> io::Result<()>,
) -> Result<Log, LogError> {
    Log::start_with(config, LogWriter::new(write, LineFormat::Plain), false)
}

/// Logging could not be started, or its filter could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter is invalid.
    #[error(transparent)]
    Filter(#[from] InvalidFilter),
    /// Logging was already started.
    #[error("cannot start logging: {0}")]
    Started(#[from] tracing_subscriber::util::TryInitError),
    /// The subscriber was dropped.
    #[error("cannot change the log filter: {0}")]
    Reload(#[from] reload::Error),
}

impl Log {
    /// Starts logging for the whole process. Each line is passed to `write`, which sends it to standard error.
    /// `write` must not block, because every task that logs calls it.
    ///
    /// # Errors
    /// Returns an error if the filter is malformed, or if logging was already started.
    pub fn start(config: &LogConfig, write: fn(&[u8]) -> io::Result<()>) -> Result<Self, LogError> {
        let format = match (mesh_os::service::has_journal(), config.format) {
            (false, _) => LineFormat::Plain,
            (true, LogFormat::Text) => LineFormat::JournalText,
            (true, LogFormat::Json) => LineFormat::JournalJson,
        };
        let has_colours = mesh_os::stdio::stderr_accepts_escapes();
        Self::start_with(config, LogWriter::new(write, format), has_colours)
    }

    fn start_with(
        config: &LogConfig,
        recent: LogWriter,
        has_colours: bool,
    ) -> Result<Self, LogError> {
        let (filter, handle) = reload::Layer::new(log_filter(&config.filter)?);
        let lines = fmt::layer()
            .with_writer(recent.clone())
            .with_ansi(has_colours)
            .with_timer(Utc);
        let lines = match config.format {
            LogFormat::Text => lines.fmt_fields(TextFields).boxed(),
            // Fields are not flattened, because a field may have the name of one of the line's own keys (`target`),
            // and parsers disagree about duplicate keys. Outer spans are omitted, because spans are nested only where
            // the line itself has more details.
            LogFormat::Json => lines.json().with_span_list(false).boxed(),
        };
        tracing_subscriber::registry()
            .with(WithH2Events(filter))
            .with(filter_fn(|event| !has_payload(event)))
            .with(lines)
            .try_init()?;
        Ok(Self {
            filter: handle,
            recent,
            state: Arc::new(watch::Sender::new(State {
                configured: config.filter.clone(),
                temporary: None,
            })),
        })
    }

    /// Returns the active and the configured filter.
    #[must_use]
    pub fn level(&self) -> LogLevel {
        let state = self.state.borrow();
        let temporary = state.temporary.as_ref();
        LogLevel {
            level: temporary
                .map_or(&state.configured, |(temporary, _)| temporary)
                .clone(),
            configured: state.configured.clone(),
            left_seconds: temporary.and_then(|(_, until)| *until).map(|until| {
                until
                    .saturating_duration_since(Instant::now())
                    .as_secs_f64()
            }),
        }
    }

    /// Replaces the configured filter for the given time, or until the process ends. The target `audit` stays
    /// enabled, so that an administrator cannot hide this change.
    ///
    /// # Errors
    /// Returns an error if `filter` is neither a level nor a filter.
    pub fn set(&self, filter: &str, duration: Option<Duration>) -> Result<(), LogError> {
        self.filter.reload(log_filter_with_audit(filter)?)?;
        let until = duration.map(|duration| Instant::now() + duration);
        self.state
            .send_modify(|state| state.temporary = Some((filter.trim().to_owned(), until)));
        Ok(())
    }

    /// Restores the configured filter.
    ///
    /// # Errors
    /// Returns an error if the subscriber was dropped.
    pub fn reset(&self) -> Result<(), LogError> {
        let configured = self.state.borrow().configured.clone();
        self.filter.reload(log_filter(&configured)?)?;
        self.state.send_modify(|state| state.temporary = None);
        Ok(())
    }

    /// Changes the configured filter. A temporary filter remains active until it expires.
    ///
    /// # Errors
    /// Returns an error if `filter` is neither a level nor a filter.
    pub fn configure(&self, filter: &str) -> Result<(), LogError> {
        let parsed = log_filter(filter)?;
        // Reloading makes `tracing` evaluate the filter again for every call site, so skip it if nothing changed.
        if self.state.borrow().configured == filter.trim() {
            return Ok(());
        }
        if self.state.borrow().temporary.is_none() {
            self.filter.reload(parsed)?;
        }
        self.state
            .send_modify(|state| state.configured = filter.trim().to_owned());
        Ok(())
    }

    /// Restores the configured filter when a temporary one expires. Never completes.
    #[doc(hidden)]
    pub async fn expire_filters(self) {
        let mut state = self.state.subscribe();
        loop {
            let until = state
                .borrow_and_update()
                .temporary
                .as_ref()
                .and_then(|(_, until)| *until);
            tokio::select! {
                biased;
                // `self` keeps the sender alive.
                _ = state.changed() => {}
                () = sleep_until(until) => match self.reset() {
                    Ok(()) => tracing::info!(target: log_target::IO, level = self.level().level, "restored the configured log filter"),
                    Err(error) => tracing::error!(target: log_target::IO, %error, "cannot restore the configured log filter; keeping the temporary one"),
                },
            }
        }
    }

    /// Returns the last lines of the log.
    #[doc(hidden)]
    pub fn last_lines(&self) -> LastLines {
        self.recent.lines()
    }
}

/// Returns whether an event of a library has the data of a connection, which no filter may enable.
///
/// tungstenite traces each message of a WebSocket. Those between an agent and a pod carry files and requests in clear.
fn has_payload(event: &Metadata<'_>) -> bool {
    *event.level() == Level::TRACE && event.target().starts_with("tungstenite")
}
