//! The open files that listening ports need.

/// The most files that are reserved for the rest of the process and its first connections.
pub(crate) const RESERVED_FILES_MAX: u64 = 64;

/// Returns the lowest limit of open files with which a process can serve so many ports.
pub(crate) fn files_needed(ports: u64) -> u64 {
    ports + ports.min(RESERVED_FILES_MAX)
}
