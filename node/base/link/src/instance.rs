//! The id of an agent's process. Other nodes only compare it, but a later process on the same host can read from it whether
//! the former one has ended. Its own existence does not show that, because upgrades and clones overlap.

use std::ops::Range;

use aws_lc_rs::digest::{SHA256, digest};
use mesh_os::host::{self, ProcessScope};

/// The fields after the random bytes: hashes of the host and of its boot, a seal, and the process id. The seal is a hash
/// of the boot, the process id and its namespace, so that users cannot ask about other processes.
const HOST: Range<usize> = 5..8;
const BOOT: Range<usize> = 8..11;
const SEAL: Range<usize> = 11..13;
const PID: Range<usize> = 13..16;

type Instance = [u8; 16];

/// Returns an id for this process. It stays random on a system that does not name its boot.
pub fn of_this_process(random: Instance) -> Instance {
    of_process(random, std::process::id())
}

fn of_process(mut id: Instance, pid: u32) -> Instance {
    let Some(ProcessScope { boot, namespace }) = host::process_scope() else {
        return id;
    };
    let mut set = |field: Range<usize>, fact: &[u8]| {
        let bytes = field.len();
        id[field].copy_from_slice(&digest(&SHA256, fact).as_ref()[..bytes]);
    };
    set(HOST, host::fingerprint().as_ref().unwrap_or(&boot));
    set(BOOT, &boot);
    let pid = pid.to_be_bytes();
    set(SEAL, &[&boot[..], &namespace, &pid].concat());
    id[PID].copy_from_slice(&pid[1..]);
    id
}

/// Returns whether `own` is another process on the host of `other`.
pub fn is_neighbour(own: &Instance, other: &Instance) -> bool {
    own[HOST] == other[HOST] && own[HOST.end..] != other[HOST.end..]
}

/// Returns whether this process, `own`, knows that `other` has ended.
pub fn has_ended(own: &Instance, other: &Instance) -> bool {
    let pid = other[PID]
        .iter()
        .fold(0, |pid, byte| pid << 8 | u32::from(*byte));
    is_neighbour(own, other)
        && (own[BOOT] != other[BOOT]
            || (of_process(*own, pid)[SEAL] == other[SEAL] && !host::is_running(pid)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_process_or_an_earlier_boot_of_this_host_has_ended() {
        let own = of_this_process([1; 16]);
        let (running, missing) = (1, 0xff_ffff);
        for (what, differing, pid, expected) in [
            ("an upgrade", 0..0, running, false),
            ("a crash", 0..0, missing, true),
            ("a reboot", BOOT, running, true),
            ("another container", SEAL, missing, false),
            ("a clone", HOST.start..BOOT.end, missing, false),
        ] {
            let mut other = of_process([2; 16], pid);
            other[differing].iter_mut().for_each(|byte| *byte ^= 1);
            assert_eq!(has_ended(&own, &other), expected, "{what}");
        }
    }
}
