//! What Linux and macOS have in common.

use std::ffi::OsString;
use std::io;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};
use nix::sys::signal::kill;
use nix::unistd::Pid;

use super::FileLimits;

pub(super) const OUT_OF_FILES: i32 = Errno::EMFILE as i32;

/// macOS reports no hard limit of open files, but may reject a soft limit above this one (`OPEN_MAX`).
#[cfg(not(linux))]
pub(super) const FILES_PORTABLE_MAX: u64 = 10_240;

pub(super) fn name() -> Option<OsString> {
    nix::unistd::gethostname().ok()
}

#[allow(
    clippy::useless_conversion,
    reason = "`rlim_t` has 32 bits with some C libraries"
)]
pub(super) fn file_limits() -> io::Result<FileLimits> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(FileLimits {
        soft: soft.into(),
        hard: hard.into(),
    })
}

pub(super) fn raise_file_limit(wanted: u64) -> u64 {
    let Ok(FileLimits { soft, hard }) = file_limits() else {
        return u64::MAX;
    };
    let raised = soft.max(wanted).min(hard);
    setrlimit(Resource::RLIMIT_NOFILE, raised as rlim_t, hard as rlim_t).map_or(soft, |()| raised)
}

pub(super) fn is_running(pid: u32) -> bool {
    #[cfg(linux)]
    if super::linux::is_zombie(pid) {
        return false;
    }
    // `/proc` can hide the processes of other accounts. Without a signal, `kill` only looks.
    kill(Pid::from_raw(pid.cast_signed()), None) != Err(Errno::ESRCH)
}

#[cfg(not(linux))]
pub(super) fn cpu_seconds() -> Option<f64> {
    use nix::sys::resource::{UsageWho, getrusage};
    use nix::sys::time::TimeValLike as _;
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    Some((usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6)
}

#[cfg(not(linux))]
pub(super) fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/dev/fd").ok()?.count() as u64)
}

/// macOS names its hardware and its boot only through interfaces that need unsafe code.
#[cfg(not(linux))]
pub(super) fn fingerprint() -> Option<Vec<u8>> {
    None
}

#[cfg(not(linux))]
pub(super) fn report() -> Vec<(&'static str, String)> {
    const VERSION: &str = "/System/Library/CoreServices/SystemVersion.plist";
    let version = std::fs::read_to_string(VERSION).unwrap_or_else(|error| error.to_string());
    vec![
        (VERSION, version),
        ("open files", format!("{:?}", file_limits())),
    ]
}
