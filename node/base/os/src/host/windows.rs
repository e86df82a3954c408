//! The facts of a Windows host.

use std::ffi::OsString;
use std::io;

use winapi_util::sysinfo::{ComputerNameKind, get_computer_name};
use winsafe::{HKEY, HPROCESS, RegistryValue, co};

use super::FileLimits;

/// `WSAEMFILE`.
pub(super) const OUT_OF_FILES: i32 = 10024;

/// The exit code of a process that has not ended.
const STILL_ACTIVE: u32 = 259;

/// Process times are in units of 100 ns.
const TICKS_PER_SECOND: f64 = 1e7;

pub(super) fn name() -> Option<OsString> {
    get_computer_name(ComputerNameKind::PhysicalDnsHostname).ok()
}

pub(super) fn proxy_settings() -> Option<[(OsString, OsString); 2]> {
    let key = r"Software\Microsoft\Windows\CurrentVersion\Internet Settings";
    let is_on = HKEY::CURRENT_USER.RegGetValue(Some(key), Some("ProxyEnable"), co::RRF::RT_ANY);
    if !matches!(is_on, Ok(RegistryValue::Dword(1..))) {
        return None;
    }
    let value = |name| setting(&HKEY::CURRENT_USER, key, name).unwrap_or_default();
    Some([
        (super::PROXY_SETTING.into(), value("ProxyServer").into()),
        (
            super::PROXY_EXCEPTIONS.into(),
            value("ProxyOverride").into(),
        ),
    ])
}

pub(super) fn file_limits() -> io::Result<FileLimits> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn raise_file_limit(_: u64) -> u64 {
    u64::MAX
}

pub(super) fn is_running(pid: u32) -> bool {
    match HPROCESS::OpenProcess(co::PROCESS::QUERY_LIMITED_INFORMATION, false, pid) {
        // A process that has ended exists as long as another one has a handle to it.
        Ok(process) => !process
            .GetExitCodeProcess()
            .is_ok_and(|code| code != STILL_ACTIVE),
        Err(error) => error != co::ERROR::INVALID_PARAMETER,
    }
}

pub(super) fn cpu_seconds() -> Option<f64> {
    let (_, _, kernel, user) = HPROCESS::GetCurrentProcess().GetProcessTimes().ok()?;
    Some((u64::from(kernel) + u64::from(user)) as f64 / TICKS_PER_SECOND)
}

pub(super) fn open_files() -> Option<u64> {
    let handles = HPROCESS::GetCurrentProcess().GetProcessHandleCount();
    handles.ok().map(u64::from)
}

/// Returns the id of the installation, the host's name, and the id of the hardware, which a hypervisor gives each copy.
pub(super) fn fingerprint() -> Option<Vec<u8>> {
    let installation = machine_setting(r"SOFTWARE\Microsoft\Cryptography", "MachineGuid")?;
    let hardware = machine_setting(r"SYSTEM\HardwareConfig", "LastConfig").unwrap_or_default();
    let name = name()?.to_string_lossy().into_owned();
    Some([installation, name, hardware].concat().into_bytes())
}

pub(super) fn report() -> Vec<(&'static str, String)> {
    let version = ["ProductName", "DisplayVersion", "CurrentBuild"].map(|name| {
        let value = machine_setting(r"SOFTWARE\Microsoft\Windows NT\CurrentVersion", name);
        format!("{name}: {}\n", value.unwrap_or_default())
    });
    let memory = match winsafe::GlobalMemoryStatusEx() {
        Ok(memory) => format!(
            "{} of {} bytes are available",
            memory.ullAvailPhys, memory.ullTotalPhys
        ),
        Err(error) => error.to_string(),
    };
    vec![
        ("version", version.concat()),
        ("memory", memory),
        ("uptime", format!("{} s", winsafe::GetTickCount64() / 1000)),
    ]
}

/// Reads a string below `HKEY_LOCAL_MACHINE`.
fn machine_setting(key: &str, name: &str) -> Option<String> {
    setting(&HKEY::LOCAL_MACHINE, key, name)
}

fn setting(root: &HKEY, key: &str, name: &str) -> Option<String> {
    let value = root.RegGetValue(Some(key), Some(name), co::RRF::RT_ANY);
    let Ok(RegistryValue::Sz(text)) = value else {
        return None;
    };
    Some(text)
}
