//! The memory limit of this process's cgroup, and the budgets that fit into it.

use std::sync::LazyLock;

const MIB: u64 = 1 << 20;

/// Returns the limit in bytes. It does not change while the process runs, so that a reload does not ask for a restart.
pub fn limit_bytes() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> = LazyLock::new(mesh_os::host::memory_limit_bytes);
    *LIMIT
}

/// Returns `bytes`, or the limit divided by `divisor` in whole MiB if that is less.
pub fn budget_bytes(bytes: u64, limit_bytes: Option<u64>, divisor: u64) -> u64 {
    limit_bytes.map_or(bytes, |limit| bytes.min(limit / divisor / MIB * MIB))
}

/// As [`budget_bytes`], with the limit of this process.
pub(crate) fn own_budget_bytes(bytes: usize, divisor: u64) -> usize {
    usize::try_from(budget_bytes(bytes as u64, limit_bytes(), divisor)).unwrap_or(bytes)
}

/// Returns the size for a buffer that every busy stream has: `bytes`, or as little as 64 KiB under a low limit. No budget
/// counts these buffers.
pub(crate) fn stream_buffer_bytes(bytes: usize) -> usize {
    let fitting = limit_bytes().and_then(|limit| usize::try_from(limit / 4096).ok());
    fitting.map_or(bytes, |fitting| bytes.min(fitting.max(64 << 10)))
}
