//! Compares the listeners of a config with the limit of open files.

use std::io;

use mesh_io::ports::{file_limits, files_needed};

/// Fails if a proxy with so many ports of ingresses could not work. Binding them would take the last files of a running proxy.
pub(super) fn check(ports: usize) -> io::Result<()> {
    let Ok(limit) = file_limits().map(|limits| limits.soft) else {
        return Ok(());
    };
    if files_needed(ports as u64) <= limit {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "each of the {ports} ingresses (a range counts for each of its ports) and each connection needs an open file, but the limit is {limit}; {REMEDY}"
    )))
}

/// Adds the remedy to the error of a listener, if the process has no file left.
pub(super) fn with_remedy(error: io::Error) -> io::Error {
    if mesh_os::host::is_out_of_files(&error) {
        io::Error::new(error.kind(), format!("{error}; {REMEDY}"))
    } else {
        error
    }
}

const REMEDY: &str =
    "raise LimitNOFILE in the proxy's systemd unit, or `ulimit -n`, and start it again";
