//! The calls to the service manager.

use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use windows_service::service::{
    Service, ServiceAccess, ServiceAction, ServiceActionType, ServiceControlAccept,
    ServiceErrorControl, ServiceFailureActions, ServiceFailureResetPeriod, ServiceInfo,
    ServiceStartType, ServiceState, ServiceStatus, ServiceType,
};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};
use winsafe::HKEY;
use winsafe::co::{ERROR, KEY, MOVEFILE, REG_OPTION};

use super::{Definition, Started};
use crate::service::system::io_error;

/// The delays before restarts, in seconds. Windows repeats the last one for all further failures.
const RESTART_DELAYS_SECS: [u64; 3] = [2, 10, 30];

/// After this time without a failure, the delays begin again.
const FAILURES_RESET: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait for a service whose status does not change.
const STALL_MAX: Duration = Duration::from_secs(60);

pub(super) fn may_install() -> bool {
    connect(ServiceManagerAccess::CREATE_SERVICE).is_ok()
}

/// The crate cannot list services, but each one has a key in the registry.
pub(super) fn names() -> io::Result<Vec<String>> {
    let path = r"SYSTEM\CurrentControlSet\Services";
    let services = HKEY::LOCAL_MACHINE
        .RegOpenKeyEx(Some(path), REG_OPTION::default(), KEY::READ)
        .map_err(system_error)?;
    let names = services.RegEnumKeyEx().map_err(system_error)?;
    // A key can disappear meanwhile.
    Ok(names.flatten().collect())
}

pub(super) fn command_line(name: &str) -> io::Result<Option<String>> {
    let service = match open(name, ServiceAccess::QUERY_CONFIG) {
        Err(error) if is(&error, ERROR::SERVICE_DOES_NOT_EXIST) => return Ok(None),
        opened => opened?,
    };
    let config = service.query_config().map_err(io_error)?;
    Ok(Some(config.executable_path.display().to_string()))
}

pub(super) fn install(definition: &Definition) -> io::Result<Vec<String>> {
    let service = create_or_update(definition).map_err(|error| {
        let remedy = "close the windows Services and Task Manager, which keep a deleted service";
        explain(error, ERROR::SERVICE_MARKED_FOR_DELETE, remedy)
    })?;
    let restart = |seconds| ServiceAction {
        action_type: ServiceActionType::Restart,
        delay: Duration::from_secs(seconds),
    };
    let actions = ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::After(FAILURES_RESET),
        reboot_msg: None,
        command: None,
        actions: Some(RESTART_DELAYS_SECS.map(restart).into()),
    };
    service
        .set_description(&definition.description)
        .and_then(|()| service.update_failure_actions(actions))
        .and_then(|()| service.set_preshutdown_timeout(definition.shutdown_timeout))
        .map_err(io_error)?;
    let mut refused = Vec::new();
    if let Err(error) = service.set_failure_actions_on_non_crash_failures(true) {
        let error = io_error(error);
        refused.push(format!("a restart after an exit with an error ({error})"));
    }
    if let Err(error) = limit_privileges(&definition.name) {
        refused.push(format!("a limit on its privileges ({error})"));
    }
    Ok(refused)
}

fn create_or_update(definition: &Definition) -> io::Result<Service> {
    let info = ServiceInfo {
        name: (&definition.name).into(),
        display_name: (&definition.display_name).into(),
        service_type: ServiceType::OWN_PROCESS,
        start_type: ServiceStartType::AutoStart,
        error_control: ServiceErrorControl::Normal,
        // The crate quotes it.
        executable_path: definition.program.clone(),
        launch_arguments: definition.arguments.clone(),
        dependencies: Vec::new(),
        account_name: Some(format!(r"NT SERVICE\{}", definition.name).into()),
        // Windows refuses even an empty password for a virtual account.
        account_password: None,
    };
    // Setting a restart as the action after a failure needs the right to start.
    let access = ServiceAccess::CHANGE_CONFIG | ServiceAccess::START;
    let manager = connect(ServiceManagerAccess::CREATE_SERVICE)?;
    match manager.create_service(&info, access).map_err(io_error) {
        Err(error) if is(&error, ERROR::SERVICE_EXISTS) => {
            let service = open(&definition.name, access)?;
            service.change_config(&info).map_err(io_error)?;
            Ok(service)
        }
        created => created,
    }
}

/// By default, a service may impersonate its clients, which is a known way to the rights of the system. It needs only
/// the privilege to pass through directories. The crate has no call for this setting.
fn limit_privileges(name: &str) -> io::Result<()> {
    let directory = winsafe::GetSystemDirectory().map_err(system_error)?;
    let status = Command::new(Path::new(&directory).join("sc.exe"))
        .args(["privs", name, "SeChangeNotifyPrivilege"])
        .output()?
        .status;
    if status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("sc.exe privs: {status}")))
}

pub(super) fn start(name: &str) -> io::Result<Started> {
    let service = open(name, ServiceAccess::START | ServiceAccess::QUERY_STATUS)?;
    wait(&service, |status| {
        Ok((status.current_state != ServiceState::StopPending).then_some(()))
    })?;
    let started = service.start::<&str>(&[]).map_err(io_error);
    allow(started, &[ERROR::SERVICE_ALREADY_RUNNING]).map_err(|error| {
        let remedy = r#"the policy "Log on as a service" must include NT SERVICE\ALL SERVICES"#;
        explain(error, ERROR::SERVICE_LOGON_FAILED, remedy)
    })?;
    wait(&service, |status| {
        let accepted = status.controls_accepted;
        Ok(if status.current_state == ServiceState::Stopped {
            Some(Started::Ended)
        } else {
            let is_ready = accepted.contains(ServiceControlAccept::PARAM_CHANGE);
            is_ready.then_some(Started::Ready)
        })
    })
}

pub(super) fn stop(name: &str) -> io::Result<()> {
    let access = ServiceAccess::STOP | ServiceAccess::QUERY_STATUS;
    stop_and_wait(&open(name, access)?)
}

pub(super) fn delete(name: &str) -> io::Result<()> {
    let access = ServiceAccess::DELETE | ServiceAccess::STOP | ServiceAccess::QUERY_STATUS;
    let service = open(name, access)?;
    // This only marks the service, so that a restart that is due after a failure cannot follow the stop.
    let marked = service.delete().map_err(io_error);
    allow(marked, &[ERROR::SERVICE_MARKED_FOR_DELETE])?;
    stop_and_wait(&service)
}

pub(super) fn delete_at_boot(path: &Path) -> io::Result<()> {
    let path = path.to_str().ok_or(io::ErrorKind::InvalidInput)?;
    winsafe::MoveFileEx(path, None, MOVEFILE::DELAY_UNTIL_REBOOT).map_err(system_error)
}

fn stop_and_wait(service: &Service) -> io::Result<()> {
    wait(service, |status| {
        if status.current_state == ServiceState::Running {
            // The service may have begun to stop meanwhile.
            let too_late = [ERROR::SERVICE_NOT_ACTIVE, ERROR::SERVICE_CANNOT_ACCEPT_CTRL];
            allow(service.stop().map(drop).map_err(io_error), &too_late)?;
        }
        Ok((status.current_state == ServiceState::Stopped).then_some(()))
    })
}

/// Waits until `outcome` returns a value. A node ends its drain at a deadline, so its progress is finite.
fn wait<T>(
    service: &Service,
    outcome: impl Fn(&ServiceStatus) -> io::Result<Option<T>>,
) -> io::Result<T> {
    let (mut checkpoint, mut stalled) = (0, Duration::ZERO);
    while stalled < STALL_MAX {
        let status = service.query_status().map_err(io_error)?;
        if let Some(outcome) = outcome(&status)? {
            return Ok(outcome);
        }
        if status.checkpoint > checkpoint {
            (checkpoint, stalled) = (status.checkpoint, Duration::ZERO);
        }
        #[expect(clippy::disallowed_methods, reason = "a command without a runtime")]
        std::thread::sleep(POLL_INTERVAL);
        stalled += POLL_INTERVAL;
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        format!("it has made no progress for {} s", STALL_MAX.as_secs()),
    ))
}

fn connect(access: ServiceManagerAccess) -> io::Result<ServiceManager> {
    ServiceManager::local_computer(None::<&str>, ServiceManagerAccess::CONNECT | access)
        .map_err(io_error)
}

fn open(name: &str, access: ServiceAccess) -> io::Result<Service> {
    let manager = connect(ServiceManagerAccess::CONNECT)?;
    manager.open_service(name, access).map_err(io_error)
}

fn system_error(code: ERROR) -> io::Error {
    io::Error::from_raw_os_error(code.raw() as i32)
}

fn is(error: &io::Error, code: ERROR) -> bool {
    error.raw_os_error() == Some(code.raw() as i32)
}

fn allow(result: io::Result<()>, codes: &[ERROR]) -> io::Result<()> {
    match result {
        Err(error) if codes.iter().any(|code| is(&error, *code)) => Ok(()),
        result => result,
    }
}

/// Adds a remedy to the error with this code.
fn explain(error: io::Error, code: ERROR, remedy: &str) -> io::Error {
    if is(&error, code) {
        io::Error::other(format!("{error}: {remedy}"))
    } else {
        error
    }
}
