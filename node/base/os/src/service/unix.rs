//! The protocol of sd_notify(3). systemd listens if the unit has `Type=notify`.

use std::ffi::OsStr;
use std::io;
#[cfg(linux)]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::net::UnixDatagram;

use super::{Report, Work};

pub(super) const CHANNEL: &str = "NOTIFY_SOCKET";

pub(super) fn run(_: Work) -> io::Result<()> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "this system is not Windows",
    ))
}

/// systemd puts the device and inode of the stream into `JOURNAL_STREAM`. They are compared because a process can
/// inherit the variable without the stream.
pub(super) fn has_journal() -> bool {
    let Some(journal) = std::env::var_os("JOURNAL_STREAM") else {
        return false;
    };
    let stderr = crate::stdio::stderr().and_then(|stderr| stderr.metadata());
    stderr.is_ok_and(|stderr| *journal == *format!("{}:{}", stderr.dev(), stderr.ino()))
}

/// The socket is non-blocking, so that the process can end even if the supervisor does not read.
#[derive(Debug)]
pub(super) struct Notifier(UnixDatagram);

impl Notifier {
    pub(super) fn connect() -> Option<io::Result<Self>> {
        std::env::var_os(CHANNEL).map(|path| connect(&path).map(Self))
    }

    pub(super) fn watchdog(&self) -> Option<Duration> {
        sd_notify::watchdog_enabled()
    }

    pub(super) async fn send(&self, reports: &[Report<'_>]) -> io::Result<()> {
        let mut message = String::new();
        for report in reports {
            let line = match *report {
                Report::Ready => NotifyState::Ready,
                Report::Status(text) => NotifyState::Status(text),
                Report::Reloading => {
                    message += &format!("{}\n", NotifyState::Reloading);
                    NotifyState::monotonic_usec_now()?
                }
                Report::Stopping => NotifyState::Stopping,
                Report::Alive => NotifyState::Watchdog,
                Report::Progress(time) => {
                    NotifyState::ExtendTimeoutUsec(time.as_micros().try_into().unwrap_or(u32::MAX))
                }
            };
            message += &format!("{line}\n");
        }
        self.0.send(message.as_bytes()).await.map(drop)
    }
}

/// Connects to the supervisor's socket: a path, or an abstract name that starts with `@`.
fn connect(path: &OsStr) -> io::Result<UnixDatagram> {
    let address = match path.as_bytes().strip_prefix(b"@") {
        #[cfg(linux)]
        Some(name) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(path)?,
    };
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    socket.set_nonblocking(true)?;
    UnixDatagram::from_std(socket)
}
