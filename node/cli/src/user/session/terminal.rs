//! The part of one `exec` in a session: its hold, and the messages that it shows.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow};
use mesh_session::holds::{Hold, HoldEvent, SessionFailure};
use mesh_session::processes::SESSION_VARIABLE;
use tokio::process::Child;
use tokio::time::{Instant, timeout, timeout_at};

use super::manage;
use super::messages::Messages;
use super::summary::Summaries;
use crate::terminal::error::CliError;

/// The longest wait for the response to a release: a session of `start` may be stopped.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Terminal<'a> {
    /// `None` until the session has granted it, and after its end.
    pub(super) hold: Option<Hold>,
    /// The session's directory; `None` until it has started.
    pub(super) directory: Option<PathBuf>,
    /// The session's process, if this one has started it.
    pub(super) process: Option<Child>,
    pub(super) messages: &'a Messages,
    pub(super) summaries: &'a Summaries,
}

/// An event that is more than a message.
enum Progress {
    Started(PathBuf),
    Released,
    Ending,
    Exited(SessionExit),
}

/// How the process of a session has ended.
pub(super) enum SessionExit {
    Reported(Option<SessionFailure>),
    Killed,
}

impl Terminal<'_> {
    /// Shows messages until the session has started, and returns its directory. Cancel safe.
    pub(super) async fn started(&mut self) -> Result<PathBuf, SessionExit> {
        loop {
            match self.next().await {
                Progress::Started(directory) => return Ok(directory),
                Progress::Exited(exit) => return Err(exit),
                Progress::Released | Progress::Ending => {}
            }
        }
    }

    /// Shows messages until the session has ended. Cancel safe.
    pub(super) async fn exited(&mut self) -> SessionExit {
        loop {
            if let Progress::Exited(exit) = self.next().await {
                return exit;
            }
        }
    }

    /// Releases the hold. If the session ends, waits for that, and returns its error.
    pub(super) async fn leave(&mut self) -> Result<()> {
        let Some(hold) = &mut self.hold else {
            return Ok(());
        };
        hold.release().await;
        let mut deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            match timeout_at(deadline, self.next()).await {
                Ok(Progress::Exited(exit)) => return self.finish(exit).await,
                Ok(Progress::Started(_)) => {}
                // The session waits for the end of its own processes.
                Ok(Progress::Ending) if !self.is_inside() => {
                    deadline = Instant::now() + manage::CLOSE_TIMEOUT;
                }
                Ok(Progress::Ending | Progress::Released) | Err(_) => return Ok(()),
            }
        }
    }

    /// Waits until nothing is left of an ended session, and returns its error.
    pub(super) async fn finish(&mut self, exit: SessionExit) -> Result<()> {
        if let Some(process) = &mut self.process {
            let _ = timeout(RELEASE_TIMEOUT, process.wait()).await;
        }
        match exit {
            SessionExit::Reported(None) => Ok(()),
            SessionExit::Reported(Some(SessionFailure { message, is_usage })) => Err(if is_usage {
                CliError::Usage(message).into()
            } else {
                CliError::Failed(message).into()
            }),
            SessionExit::Killed => {
                // The next command repeats a cleanup that fails.
                let _ = manage::wait_until_ended(self.directory.as_slice()).await;
                Err(anyhow!(
                    "the process of the session was killed or has crashed"
                ))
            }
        }
    }

    /// Returns whether a command of the session has started this process.
    fn is_inside(&self) -> bool {
        let id = self.directory.as_ref().and_then(|path| path.file_name());
        std::env::var_os(SESSION_VARIABLE).is_some_and(|own| Some(&*own) == id)
    }

    async fn next(&mut self) -> Progress {
        let Some(hold) = &mut self.hold else {
            return std::future::pending().await;
        };
        let exit = loop {
            match hold.next().await {
                Some(HoldEvent::Granted) => {}
                Some(HoldEvent::Changed(state)) => self.messages.changed(&state, self.summaries),
                Some(HoldEvent::Warning(text)) => self.messages.warning(&text),
                Some(HoldEvent::Connection {
                    text,
                    object,
                    is_success,
                }) => self.messages.described_connection(text, object, is_success),
                Some(HoldEvent::Ended(kept)) => self.messages.ended(&kept),
                Some(HoldEvent::Started(directory)) => {
                    return Progress::Started(self.directory.insert(directory.into()).clone());
                }
                Some(HoldEvent::Released) => return Progress::Released,
                Some(HoldEvent::Ending) => return Progress::Ending,
                Some(HoldEvent::Exited(failure)) => break SessionExit::Reported(failure),
                None => break SessionExit::Killed,
            }
        };
        self.hold = None;
        Progress::Exited(exit)
    }
}
