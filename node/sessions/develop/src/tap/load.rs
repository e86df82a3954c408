//! The limits within which a tap takes new connections. Beyond them, these go directly to the application.

/// The most connections that are split.
const CONNECTIONS_MAX: usize = 2048;

/// The connections that are split regardless of memory, which the allocator may keep after a burst.
const CONNECTIONS_MIN: usize = 32;

/// The tap's part of its pod's memory limit, and its most memory in bytes.
const MEMORY_DIVISOR: u64 = 4;
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// What a tap uses, and what its pod has.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) connections: usize,
    pub(super) memory_bytes: u64,
    pub(super) pod_memory_bytes: Option<u64>,
    /// The local ports that connections to the application occupy, also for a minute after their end.
    pub(super) used_ports: usize,
    pub(super) local_ports: usize,
}

impl Load {
    /// Returns the limit that is reached.
    pub(super) fn excess(&self) -> Option<String> {
        let share = self.pod_memory_bytes.map(|bytes| bytes / MEMORY_DIVISOR);
        let bytes_max = share.unwrap_or(u64::MAX).min(MEMORY_BYTES_MAX);
        if self.connections >= CONNECTIONS_MAX {
            Some(format!("has {CONNECTIONS_MAX} connections"))
        } else if self.connections >= CONNECTIONS_MIN && self.memory_bytes > bytes_max {
            Some(format!("uses its {} MiB of memory", bytes_max >> 20))
        } else if self.used_ports > self.local_ports / 2 {
            Some(format!(
                "has opened {} connections within a minute",
                self.local_ports / 2
            ))
        } else {
            None
        }
    }
}

/// Returns the private memory of this process, in bytes. Each accept calls this, so it returns 0 without reading
/// `/proc` while memory is not limited.
pub(super) fn memory_bytes(connections: usize) -> u64 {
    if connections < CONNECTIONS_MIN {
        return 0;
    }
    let pages = procfs::process::Process::myself().and_then(|process| process.statm());
    pages.map_or(0, |pages| pages.resident.saturating_sub(pages.shared)) * procfs::page_size()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_has_a_limit() {
        for (connections, mebibytes, pod_mebibytes, used_ports, expected) in [
            (2047, 256, None, 500, ""),
            (2048, 1, None, 0, "has 2048 connections"),
            (32, 257, None, 0, "uses its 256 MiB of memory"),
            (32, 33, Some(128), 0, "uses its 32 MiB of memory"),
            (31, 33, Some(128), 0, ""),
            (
                0,
                1,
                None,
                501,
                "has opened 500 connections within a minute",
            ),
        ] {
            let load = Load {
                connections,
                memory_bytes: mebibytes << 20,
                pod_memory_bytes: pod_mebibytes.map(|limit: u64| limit << 20),
                used_ports,
                local_ports: 1000,
            };
            assert_eq!(load.excess().unwrap_or_default(), expected);
        }
    }
}
