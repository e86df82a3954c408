//! The order of attempts after the loss of all connections.

use super::*;

/// Always draws this fraction of the bound.
struct Fraction(u32, u32);

impl JitterSource for Fraction {
    fn up_to(&mut self, bound: Duration) -> Duration {
        bound * self.0 / self.1
    }
}

/// Returns a pool that has lost its connections to all `held` proxies after 10 s. The spread is 60 s.
fn after_outage(held: usize, jitter: &mut dyn JitterSource) -> Pool {
    let (mut pool, leases) = connected(None, held, held);
    pool.announced(Some(leases[0]), None, 60 * SECOND);
    for lease in leases {
        pool.closed(at(10), lease, jitter);
    }
    pool
}

#[test]
fn one_attempt_comes_early_and_the_others_within_the_spread() {
    for (held, mut jitter, first, others) in [
        (2, Fraction(1, 10), 13, 43),
        (2, Fraction(1, 1), 40, 70),
        (3, Fraction(1, 2), 20, 50),
        (4, Fraction(1, 1), 25, 70),
    ] {
        let mut pool = after_outage(held, &mut jitter);
        assert_eq!(next_attempt(&mut pool, at(10)).0, at(first));
        assert_eq!(pool.counts(at(first)).connecting, 1);
        assert_eq!(whom(&mut pool, at(others - 1)), []);
        assert_eq!(attempts(&mut pool, at(others)).len(), held - 1);
    }
}

#[test]
fn an_only_connection_uses_the_whole_spread() {
    let mut pool = after_outage(1, &mut Longest);
    assert_eq!(next_attempt(&mut pool, at(10)).0, at(70));
}

#[test]
fn a_failed_first_attempt_is_followed_by_one_to_another_proxy() {
    let mut pool = after_outage(3, &mut Fraction(1, 2));
    let (lease, failed) = attempts(&mut pool, at(20))[0];
    pool.failed(at(21), lease, &mut Fraction(1, 2));
    assert_eq!(whom(&mut pool, at(30)), []);
    let next = whom(&mut pool, at(31));
    assert!(next.len() == 1 && next[0] != failed, "{next:?}");
}

#[test]
fn further_connections_also_wait_after_a_long_outage() {
    let mut pool = after_outage(2, &mut Longest);
    let late = attempts(&mut pool, at(100));
    pool.failed(at(100), late[1].0, &mut Fraction(0, 1));
    keep(&mut pool, at(100), late[0].0, reached(0));
    assert_eq!(next_attempt(&mut pool, at(100)).0, at(160));
}

#[test]
fn losing_the_restored_connection_shortens_the_wait() {
    let mut pool = after_outage(2, &mut Longest);
    let (lease, proxy) = attempts(&mut pool, at(40))[0];
    keep(&mut pool, at(40), lease, reached(proxy.unwrap()));
    pool.announced(Some(lease), None, 60 * SECOND);
    pool.closed(at(41), lease, &mut Fraction(1, 10));
    assert_eq!(next_attempt(&mut pool, at(41)).0, at(47));
}

#[test]
fn a_connection_that_answers_again_cancels_the_first_attempt() {
    let (mut pool, leases) = connected(None, 2, 2);
    pool.announced(Some(leases[0]), None, 60 * SECOND);
    for lease in &leases {
        pool.silent(at(10), *lease, &mut Longest);
    }
    pool.answered(at(11), leases[0]);
    assert_eq!(next_attempt(&mut pool, at(11)).0, at(70));
}

#[test]
fn a_drain_keeps_a_wait_that_ends_in_time() {
    let (mut pool, leases) = connected(Some(1), 1, 2);
    pool.announced(Some(leases[0]), None, 60 * SECOND);
    pool.draining(at(10), leases[0], 120 * SECOND, &mut Fraction(1, 2));
    pool.draining(at(11), leases[0], 119 * SECOND, &mut Fraction(0, 1));
    assert_eq!(next_attempt(&mut pool, at(11)).0, at(40));
}
