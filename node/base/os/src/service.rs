//! The supervisor of this process: systemd, or the service manager of Windows.
//!
//! [`Notifier`] reports to both. A service of Windows must also be started through [`run`], and [`manager`] installs one.
//! [`files`] gives files to the account of a unit. [`init`] starts agents with OpenRC and launchd.

pub mod files;
pub mod init;
pub mod manager;
#[cfg_attr(unix, path = "service/unix.rs")]
#[cfg_attr(windows, path = "service/windows.rs")]
pub(crate) mod system;

use std::io;
use std::time::Duration;

/// The name of the way to the supervisor, for messages.
pub const CHANNEL: &str = system::CHANNEL;

/// Returns whether this system has the service manager of Windows.
#[must_use]
pub const fn is_available() -> bool {
    cfg!(windows)
}

/// The work of a service.
pub struct Work {
    /// Returns the exit code.
    pub run: Box<dyn FnOnce() -> u8 + Send>,
    /// Is called on another thread before the watchdog ends the service. It must not block for long.
    pub report_hang: fn(),
}

impl std::fmt::Debug for Work {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Work").finish_non_exhaustive()
    }
}

/// Runs `work` as the service for which the service manager has started this process, and returns after it.
///
/// The service counts as running from the start, because Windows does not repeat a start that has failed. An exit code
/// other than 0, a panic, or a missed [`Report::Alive`] makes Windows restart it, unless it was asked to stop. The caller
/// must end the process afterwards, because the thread of `work` may hang.
///
/// # Errors
/// If the service manager has not started this process.
pub fn run(work: Work) -> io::Result<()> {
    system::run(work)
}

/// Returns whether standard error of this process is connected to the journal of systemd.
#[must_use]
pub fn has_journal() -> bool {
    system::has_journal()
}

/// A report to the supervisor, which ignores those that it has no use for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report<'a> {
    /// The start or a reload is complete.
    Ready,
    /// One line for operators.
    Status(&'a str),
    /// A reload has begun.
    Reloading,
    /// The shutdown has begun.
    Stopping,
    /// The process still works. See [`Notifier::watchdog`].
    Alive,
    /// The start or the shutdown makes progress, and the next report follows within this time.
    Progress(Duration),
}

/// The connection to the supervisor.
#[derive(Debug)]
pub struct Notifier(system::Notifier);

impl Notifier {
    /// Connects to the supervisor, or returns `None` if there is none. It needs a runtime.
    #[must_use]
    pub fn connect() -> Option<io::Result<Self>> {
        system::Notifier::connect().map(|connected| connected.map(Self))
    }

    /// The time without [`Report::Alive`] after which the supervisor kills the process.
    #[must_use]
    pub fn watchdog(&self) -> Option<Duration> {
        self.0.watchdog()
    }

    /// Sends the reports as one message.
    ///
    /// # Errors
    /// If the supervisor cannot be reached.
    pub async fn send(&self, reports: &[Report<'_>]) -> io::Result<()> {
        self.0.send(reports).await
    }
}
