//! Requests from outside the process: to stop, to reload the config, and the end of the terminal.
//!
//! | request | Unix | Windows, in a console | Windows, as a service |
//! |---|---|---|---|
//! | [`Stop`] | SIGTERM, SIGINT | Ctrl-C, Ctrl-Break, closing the console, shutdown | stop, preshutdown |
//! | [`Reload`] | SIGHUP | none | paramchange |
//! | [`hangup`] | SIGHUP | closing the console | none |
//!
//! All functions need a runtime. Windows ends a process five seconds after its console was closed.

#[cfg_attr(unix, path = "signals/unix.rs")]
#[cfg_attr(windows, path = "signals/windows.rs")]
mod system;

use std::io;

/// Whether a handler of SIGHUP would keep the effect of `nohup`.
#[cfg(unix)]
pub use self::system::may_handle_hangup;

/// The name of a [`hangup`] in messages.
pub const HANGUP: &str = system::HANGUP;

/// How an operator requests a [`Reload`], as the end of a remedy.
pub const HOW_TO_RELOAD: &str = system::HOW_TO_RELOAD;

/// The requests to stop. They no longer end the process.
#[derive(Debug)]
pub struct Stop(system::Stop);

impl Stop {
    /// Starts to listen.
    ///
    /// # Errors
    /// If a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        system::Stop::listen().map(Self)
    }

    /// Waits for the next request, and returns its name. Cancel safe.
    pub async fn next(&mut self) -> &'static str {
        self.0.next().await
    }
}

/// The requests to reload the config.
#[derive(Debug)]
pub struct Reload(system::Reload);

impl Reload {
    /// Starts to listen.
    ///
    /// # Errors
    /// If the handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        system::Reload::listen().map(Self)
    }

    /// Waits for the next request. Returns `None` if no further one can arrive. Cancel safe.
    pub async fn recv(&mut self) -> Option<()> {
        self.0.recv().await
    }
}

/// The result completes when the terminal is closed. If the process may be under `nohup`, it never completes, and the
/// signal keeps its effect.
pub fn hangup() -> impl Future<Output = ()> {
    let hangups = system::hangups();
    async {
        match hangups {
            Some(mut hangups) => hangups.recv().await.unwrap_or_default(),
            None => std::future::pending().await,
        }
    }
}

/// The result completes at a request to stop or at a hang-up, except for those that the parent process has made this
/// one ignore.
///
/// # Errors
/// If a handler cannot be installed.
pub fn ending() -> io::Result<impl Future<Output = ()>> {
    system::ending()
}

/// Keeps the terminal's Ctrl-C from ending this process by [`ending`]. The process can still write to the terminal.
pub fn leave_terminal() {
    system::leave_terminal();
}

/// Completes at Ctrl-C.
///
/// # Errors
/// If the handler cannot be installed.
pub async fn interrupt() -> io::Result<()> {
    tokio::signal::ctrl_c().await
}
