//! The limit of open files of this process.

use mesh_io::ports::{FileLimits, file_limits};
use nix::sys::resource::{Resource, setrlimit};

/// Raises the limit to `wanted`, as far as the system permits. Returns the limit that then applies.
pub(super) fn raise(wanted: u64) -> u64 {
    let Ok(FileLimits { soft, hard }) = file_limits() else {
        return u64::MAX;
    };
    let raised = soft.max(wanted).min(hard);
    setrlimit(Resource::RLIMIT_NOFILE, raised, hard).map_or(soft, |()| raised)
}
