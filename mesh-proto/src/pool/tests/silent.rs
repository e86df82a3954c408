//! Connections that fall silent.

use super::*;

/// Returns a pool that knows so many proxies, and whose one connection to the first has fallen silent after 10 s.
fn fallen_silent(proxies: usize, spread: Duration) -> (Pool, LeaseId) {
    let mut pool = pool(Some(1));
    let lease = attempts(&mut pool, at(0))[0].0;
    pool.connected(at(0), lease, reached(0), &mut Longest);
    pool.members(at(0), Some(lease), (0..proxies).map(member).collect());
    pool.announced(Some(lease), None, spread);
    pool.silent(at(10), lease, &mut Longest);
    (pool, lease)
}

#[test]
fn another_proxy_is_preferred_and_the_connection_stays() {
    let (mut pool, _) = fallen_silent(2, Duration::ZERO);
    let (next, proxy) = attempts(&mut pool, at(10))[0];
    assert_eq!(proxy, Some(1));
    assert_eq!(pool.take_fallback(next).as_deref(), Some("balancer:7443"));
    pool.connected(at(10), next, reached(1), &mut Longest);
    assert_eq!(poll(&mut pool, at(60)), []);
    let counts = pool.counts(at(60));
    assert_eq!((counts.connected, counts.held), (1, 2));
}

#[test]
fn an_answer_within_the_spread_causes_no_attempt() {
    let (mut pool, lease) = fallen_silent(2, 5 * SECOND);
    assert_eq!(poll(&mut pool, at(14)), []);
    pool.answered(at(14), lease);
    assert_eq!(poll(&mut pool, at(60)), []);
    assert_eq!(pool.counts(at(60)).connected, 1);
}

#[test]
fn a_replaced_connection_that_answers_may_finish_its_streams() {
    let (mut pool, lease) = fallen_silent(1, Duration::ZERO);
    let next = attempts(&mut pool, at(10))[0].0;
    assert_eq!(
        pool.connected(at(10), next, reached(0), &mut Longest),
        Verdict::Keep
    );
    pool.answered(at(11), lease);
    let why = ReleaseReason::Surplus;
    assert_eq!(poll(&mut pool, at(11)), [Action::LetGo { lease, why }]);
    pool.closed(at(12), lease, &mut Longest);
    assert_eq!(pool.counts(at(12)).connected, 1);
}

#[test]
fn attempts_from_an_outage_begin_anew_when_their_proxy_returns() {
    let (mut pool, lease) = fallen_silent(1, 3 * SECOND);
    let during = attempts(&mut pool, at(13))[0].0;
    assert_eq!(pool.reset_by_proxy(at(15), lease, &mut Longest), [during]);
    pool.closed(at(15), lease, &mut Longest);
    pool.failed(at(15), during, &mut Longest);
    assert_eq!(poll(&mut pool, at(18)), []);
    assert_eq!(whom(&mut pool, at(19)), [Some(0)]);
}

#[test]
fn an_attempt_to_another_proxy_continues_after_a_reset() {
    let (mut pool, lease) = fallen_silent(2, 3 * SECOND);
    let other = attempts(&mut pool, at(13))[0].0;
    assert_eq!(pool.reset_by_proxy(at(13), lease, &mut Longest), []);
    keep(&mut pool, at(13), other, reached(1));
}

#[test]
fn waiting_streams_keep_their_attempt_after_a_reset() {
    let (mut pool, lease) = fallen_silent(1, 3 * SECOND);
    let during = attempts(&mut pool, at(13))[0].0;
    pool.set_urgent(true);
    assert_eq!(pool.reset_by_proxy(at(15), lease, &mut Longest), []);
    keep(&mut pool, at(16), during, reached(0));
}
