//! This process as a service. The state is static, because the service manager calls plain functions.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{LazyLock, OnceLock};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use windows_service::service::{
    ServiceControl, ServiceControlAccept, ServiceExitCode, ServiceState, ServiceStatus, ServiceType,
};
use windows_service::service_control_handler::{
    self, ServiceControlHandlerResult, ServiceStatusHandle,
};
use windows_service::service_dispatcher;

use super::{Report, Work};

pub(super) const CHANNEL: &str = "the service manager";

/// Windows ignores the name of a service that has its own process.
const ANY_NAME: &str = "mesh";

/// The time that a stopping service announces until it first reports progress.
const FIRST_WAIT_HINT: Duration = Duration::from_secs(30);

/// The exit code of a Rust program after a panic.
const PANIC_EXIT_CODE: u8 = 101;

/// The exit code after the watchdog's time has passed.
const HUNG_EXIT_CODE: u8 = 102;

/// The watchdog counts its own ticks, so that the time for which the host sleeps does not count.
const WATCHDOG_TICK: Duration = Duration::from_secs(1);

/// As `WatchdogSec` in the unit of systemd.
const WATCHDOG_TICKS_MAX: u32 = 30;

/// The stack of a main thread on Linux.
const STACK_BYTES: usize = 8 << 20;

/// The ticks since the last sign of life. It stays 0 until the watchdog is armed.
static SILENT_TICKS: AtomicU32 = AtomicU32::new(0);

/// The name of the request to stop, once it has arrived.
pub(crate) static STOP: LazyLock<watch::Sender<Option<&'static str>>> =
    LazyLock::new(watch::Sender::default);

pub(crate) static RELOADS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

static WORK: Mutex<Option<Work>> = Mutex::new(None);

static HANDLE: OnceLock<ServiceStatusHandle> = OnceLock::new();

static STATUS: Mutex<ServiceStatus> = Mutex::new(ServiceStatus {
    service_type: ServiceType::OWN_PROCESS,
    current_state: ServiceState::Running,
    controls_accepted: ServiceControlAccept::STOP.union(ServiceControlAccept::PRESHUTDOWN),
    exit_code: ServiceExitCode::NO_ERROR,
    checkpoint: 0,
    wait_hint: Duration::ZERO,
    process_id: None,
});

pub(super) fn run(work: Work) -> io::Result<()> {
    *WORK.lock() = Some(work);
    service_dispatcher::start(ANY_NAME, service_main).map_err(io_error)
}

pub(super) fn has_journal() -> bool {
    false
}

pub(crate) fn is_service() -> bool {
    HANDLE.get().is_some()
}

/// The crate's own text for an error of the system does not name it.
pub(super) fn io_error(error: windows_service::Error) -> io::Error {
    if let windows_service::Error::Winapi(error) = error {
        error
    } else {
        io::Error::other(error)
    }
}

extern "system" fn service_main(_: u32, _: *mut *mut u16) {
    // The crate frees the handler at the first request to stop, although Windows may call it again. A plain function
    // has no memory that could be freed.
    let Ok(handle) = service_control_handler::register(ANY_NAME, on_control) else {
        return;
    };
    HANDLE.get_or_init(|| handle);
    let _ = update(|_| {});
    let work = WORK.lock().take();
    let code = work.map_or(0, supervise);
    // Windows would restart a service that fails while it is being stopped.
    let has_failed = code != 0 && STOP.borrow().is_none();
    let _ = update(|status| {
        status.current_state = ServiceState::Stopped;
        status.controls_accepted = ServiceControlAccept::empty();
        (status.checkpoint, status.wait_hint) = (0, Duration::ZERO);
        if has_failed {
            status.exit_code = ServiceExitCode::ServiceSpecific(code.into());
        }
    });
}

/// Returns the exit code. Windows has no watchdog, and never ends a service that does not stop.
fn supervise(Work { run, report_hang }: Work) -> u8 {
    let (finish, finished) = sync_channel(1);
    #[expect(clippy::disallowed_methods, reason = "the service's main thread")]
    let started = thread::Builder::new()
        .name("node".into())
        .stack_size(STACK_BYTES)
        .spawn(move || finish.send(run()));
    if started.is_err() {
        return 1;
    }
    loop {
        match finished.recv_timeout(WATCHDOG_TICK) {
            Ok(code) => return code,
            Err(RecvTimeoutError::Disconnected) => return PANIC_EXIT_CODE,
            Err(RecvTimeoutError::Timeout) => {}
        }
        let is_armed = SILENT_TICKS.load(Ordering::Relaxed) > 0;
        if is_armed && SILENT_TICKS.fetch_add(1, Ordering::Relaxed) > WATCHDOG_TICKS_MAX {
            report_hang();
            return HUNG_EXIT_CODE;
        }
    }
}

/// Arms the watchdog, or starts its time again.
fn reset_watchdog() {
    SILENT_TICKS.store(1, Ordering::Relaxed);
}

fn on_control(control: ServiceControl) -> ServiceControlHandlerResult {
    if matches!(control, ServiceControl::Stop | ServiceControl::Preshutdown) {
        let name = if matches!(control, ServiceControl::Stop) {
            "service stop"
        } else {
            "shutdown"
        };
        let _ = update(begin_stop);
        // The service may hang before its first report.
        reset_watchdog();
        // A second request would end the drain.
        STOP.send_if_modified(|request| request.replace(name).is_none());
    } else if matches!(control, ServiceControl::ParamChange) {
        RELOADS.send_replace(());
    } else if !matches!(control, ServiceControl::Interrogate) {
        return ServiceControlHandlerResult::NotImplemented;
    }
    ServiceControlHandlerResult::NoError
}

fn begin_stop(status: &mut ServiceStatus) {
    status.current_state = ServiceState::StopPending;
    status.controls_accepted = ServiceControlAccept::empty();
    status.checkpoint += 1;
    status.wait_hint = FIRST_WAIT_HINT;
}

/// Changes the status and reports it. The lock keeps the reports of several threads in order.
fn update(change: impl FnOnce(&mut ServiceStatus)) -> io::Result<()> {
    let mut status = STATUS.lock();
    // The report that the service has stopped closes the handle.
    let Some(handle) = HANDLE
        .get()
        .filter(|_| status.current_state != ServiceState::Stopped)
    else {
        return Ok(());
    };
    change(&mut status);
    handle.set_service_status(status.clone()).map_err(io_error)
}

#[derive(Debug)]
pub(super) struct Notifier;

impl Notifier {
    pub(super) fn connect() -> Option<io::Result<Self>> {
        is_service().then_some(Ok(Self))
    }

    pub(super) fn watchdog(&self) -> Option<Duration> {
        Some(WATCHDOG_TICK * WATCHDOG_TICKS_MAX)
    }

    pub(super) async fn send(&self, reports: &[Report<'_>]) -> io::Result<()> {
        update(|status| {
            for report in reports {
                match (*report, status.current_state) {
                    // `manager::start` waits for this.
                    (Report::Ready, ServiceState::Running) => {
                        status.controls_accepted |= ServiceControlAccept::PARAM_CHANGE;
                    }
                    (Report::Alive, _) => reset_watchdog(),
                    (Report::Stopping, _) => begin_stop(status),
                    (Report::Progress(time), ServiceState::StopPending) => {
                        status.checkpoint += 1;
                        status.wait_hint = time;
                    }
                    _ => {}
                }
            }
        })
    }
}
