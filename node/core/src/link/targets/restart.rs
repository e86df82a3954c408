//! Replaces unanswered connection attempts to a target on this host, each after a random delay.
//!
//! A server with a full listen queue drops SYNs. The kernel would retransmit those of a burst all at the same time, and
//! overflow the queue again after each of its growing delays. For another host, a missing answer may just be late.

use std::future::Future;
use std::net::IpAddr;
use std::time::Duration;

use mesh_quic::random::Random;
use rand::Rng as _;
use tokio::time::sleep;

/// The least time for an attempt. With the spread, it ends before the kernel's first retransmission, which follows
/// after 1 s (RFC 6298, section 2.1).
const DELAY_MIN: Duration = Duration::from_millis(400);
const SPREAD: Duration = Duration::from_millis(500);

/// The most attempts that are replaced. The kernel retransmits the next one.
const RESTARTS_MAX: usize = 6;

pub(super) async fn with_restarts<F: Future>(
    ip: IpAddr,
    random: &Random,
    attempt: impl Fn() -> F,
) -> F::Output {
    if ip.to_canonical().is_loopback() {
        for _ in 0..RESTARTS_MAX {
            tokio::select! {
                biased;
                outcome = attempt() => return outcome,
                () = restart_delay(random) => {}
            }
        }
    }
    attempt().await
}

/// Draws the random part late, because that takes a system call, and almost all attempts succeed before.
async fn restart_delay(random: &Random) {
    sleep(DELAY_MIN).await;
    let rest = random.generator().random_range(Duration::ZERO..SPREAD);
    sleep(rest).await;
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::HashSet;

    use futures_util::future::join_all;
    use tokio::time::Instant;

    use super::*;

    /// Connects to a server that answers after `delay_ms`, and returns the start of each attempt.
    async fn attempts(ip: &str, delay_ms: u64, random: &Random) -> Vec<Instant> {
        let starts = RefCell::new(Vec::new());
        let attempt = || {
            starts.borrow_mut().push(Instant::now());
            sleep(Duration::from_millis(delay_ms))
        };
        with_restarts(ip.parse().unwrap(), random, attempt).await;
        starts.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_of_a_burst_restart_at_different_times() {
        let random = Random::seeded(1);
        let burst = join_all((0..100).map(|_| attempts("127.0.0.1", 2000, &random))).await;
        for pair in burst.iter().flat_map(|starts| starts.windows(2)) {
            assert!(pair[1] - pair[0] < Duration::from_secs(1));
        }
        let restarts: HashSet<_> = burst.iter().map(|starts| starts[1]).collect();
        assert!(restarts.len() > 50, "{restarts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_slow_attempts_to_this_host_restart() {
        for (ip, delay_ms, expected) in [
            ("127.0.0.1", 300, 1),
            ("::1", 2000, RESTARTS_MAX + 1),
            ("10.0.0.2", 2000, 1),
        ] {
            let starts = attempts(ip, delay_ms, &Random::seeded(1)).await;
            assert_eq!(starts.len(), expected, "{ip}");
        }
    }
}
