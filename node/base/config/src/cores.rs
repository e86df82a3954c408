//! The default of `quic.shards` for a proxy of the binary.

use std::sync::OnceLock;

use mesh_io::ports::file_limits;

pub(super) const SHARDS_MAX: u16 = 64;

/// Each shard keeps five files open. This leaves most of a low limit to connections.
const FILES_PER_SHARD: u64 = 64;

/// The number of shards that a proxy has by default on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultShards {
    pub count: u16,
    /// The reason if there are fewer shards than cores.
    pub limit: Option<&'static str>,
}

impl DefaultShards {
    /// The result does not change while the process runs, so that a reload does not ask for a restart.
    pub fn of_host() -> Self {
        static FOUND: OnceLock<DefaultShards> = OnceLock::new();
        *FOUND.get_or_init(|| {
            // It observes the affinity, and the quota of the cgroup.
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let files = file_limits().map_or(u64::MAX, |limits| limits.soft);
            Self::new(cores, files, mesh_quic::udp::can_steer)
        })
    }

    fn new(cores: usize, files_max: u64, can_steer: impl FnOnce() -> bool) -> Self {
        let at_most = |count: u64| count.clamp(1, SHARDS_MAX.into()) as u16;
        let (cores, by_files) = (at_most(cores as u64), at_most(files_max / FILES_PER_SHARD));
        let (count, limit) = if cores > 1 && !can_steer() {
            (1, Some("this system cannot steer UDP packets to threads"))
        } else if by_files < cores {
            (by_files, Some("the limit of open files (ulimit -n) is low"))
        } else {
            (cores, None)
        };
        Self { count, limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_core_gets_a_shard_if_the_host_allows_it() {
        for (cores, files, can_steer, count, is_limited) in [
            (1, 1024, false, 1, false),
            (8, 1024, true, 8, false),
            (192, u64::MAX, true, 64, false),
            (8, 1024, false, 1, true),
            (64, 1024, true, 16, true),
            (8, 32, true, 1, true),
        ] {
            let shards = DefaultShards::new(cores, files, || can_steer);
            assert_eq!((shards.count, shards.limit.is_some()), (count, is_limited));
        }
    }
}
