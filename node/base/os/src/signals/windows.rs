//! Events of the console, and controls of the service manager.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::windows::{self as console, CtrlBreak, CtrlC, CtrlClose, CtrlShutdown};
use tokio::sync::watch;

use crate::service::system::{RELOADS, STOP, is_service};

pub(super) const HANGUP: &str = "closing the console";

pub(super) const HOW_TO_RELOAD: &str =
    "run `sc.exe control SERVICE paramchange`, or restart the agent";

const INTERRUPT: &str = "Ctrl-C";

static HAS_LEFT_TERMINAL: AtomicBool = AtomicBool::new(false);

#[derive(Debug)]
pub(super) enum Stop {
    Console {
        interrupt: CtrlC,
        ctrl_break: CtrlBreak,
        close: CtrlClose,
        shutdown: CtrlShutdown,
    },
    /// A service has no handler for the console, so that neither a logoff nor the shutdown event ends its drain.
    Service(watch::Receiver<Option<&'static str>>),
}

impl Stop {
    pub(super) fn listen() -> io::Result<Self> {
        if is_service() {
            let mut requests = STOP.subscribe();
            // The request may have arrived while the config was read.
            requests.mark_changed();
            return Ok(Self::Service(requests));
        }
        Ok(Self::Console {
            interrupt: console::ctrl_c()?,
            ctrl_break: console::ctrl_break()?,
            close: console::ctrl_close()?,
            shutdown: console::ctrl_shutdown()?,
        })
    }

    pub(super) async fn next(&mut self) -> &'static str {
        match self {
            Self::Console {
                interrupt,
                ctrl_break,
                close,
                shutdown,
            } => tokio::select! {
                _ = interrupt.recv() => INTERRUPT,
                _ = ctrl_break.recv() => "Ctrl-Break",
                _ = close.recv() => HANGUP,
                _ = shutdown.recv() => "shutdown",
            },
            Self::Service(requests) => loop {
                // The sender is static, so this cannot fail.
                let _ = requests.changed().await;
                if let Some(name) = *requests.borrow_and_update() {
                    return name;
                }
            },
        }
    }
}

#[derive(Debug)]
pub(super) struct Reload(watch::Receiver<()>);

impl Reload {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self(RELOADS.subscribe()))
    }

    pub(super) async fn recv(&mut self) -> Option<()> {
        self.0.changed().await.ok()
    }
}

pub(super) fn hangups() -> Option<CtrlClose> {
    console::ctrl_close().ok()
}

pub(super) fn ending() -> io::Result<impl Future<Output = ()>> {
    let mut stop = Stop::listen()?;
    let stopped = async move {
        loop {
            if stop.next().await != INTERRUPT || !HAS_LEFT_TERMINAL.load(Ordering::Acquire) {
                return;
            }
        }
    };
    Ok(async {
        tokio::select! {
            () = stopped => {}
            () = crate::stdio::system::waiter_ended() => {}
        }
    })
}

/// A process that detached from its console could no longer write to it.
pub(super) fn leave_terminal() {
    HAS_LEFT_TERMINAL.store(true, Ordering::Release);
}
