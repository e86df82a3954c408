//! Single steps of a pool. `tests/pool_model.rs` simulates whole fleets.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::time::Duration;

use super::*;
use crate::name::Generation;

mod lost;
mod members;
mod recovery;
mod release;
mod silent;

/// Always draws the bound.
struct Longest;

impl JitterSource for Longest {
    fn up_to(&mut self, bound: Duration) -> Duration {
        bound
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn at(seconds: u64) -> Time {
    Time::since_start(SECOND * u32::try_from(seconds).unwrap())
}

fn name(index: usize) -> NodeName {
    format!("proxy-{index}").parse().unwrap()
}

/// An entry for a live proxy of the first generation and epoch, with an address.
fn member(index: usize) -> Member {
    Member {
        name: name(index),
        group: "blue".parse().unwrap(),
        generation: Generation(1),
        epoch: 1,
        addresses: vec![format!("proxy-{index}:7443")],
        state: MemberState::Alive,
        ttl: None,
    }
}

fn reached(index: usize) -> ReachedProxy {
    ReachedProxy {
        proxy: name(index),
        epoch: 1,
        group: "blue".parse().unwrap(),
        generation: Generation(1),
    }
}

fn gone(index: usize) -> Member {
    Member {
        state: MemberState::Gone,
        ..member(index)
    }
}

fn draining(index: usize) -> Member {
    Member {
        state: MemberState::Draining,
        ..member(index)
    }
}

fn pool(count: Option<u32>) -> Pool {
    let addresses = vec!["balancer:7443".to_owned()];
    Pool::new(
        "agent".parse().unwrap(),
        "example.com",
        addresses,
        count,
        Limits::default(),
    )
}

/// Returns all actions that are due.
fn poll(pool: &mut Pool, now: Time) -> Vec<Action> {
    let actions: Vec<Action> = std::iter::from_fn(|| pool.poll(now)).take(100).collect();
    assert!(
        actions.len() < 100,
        "the actions do not end: {:?}",
        &actions[..5]
    );
    assert!(pool.next_wake(now).is_none_or(|wake| wake > now));
    actions
}

/// Returns the proxies to try; `None` is a configured address.
fn attempts(pool: &mut Pool, now: Time) -> Vec<(LeaseId, Option<usize>)> {
    let index = |proxy: NodeName| {
        proxy
            .as_str()
            .strip_prefix("proxy-")
            .unwrap()
            .parse()
            .unwrap()
    };
    let mut attempts: Vec<_> = poll(pool, now)
        .into_iter()
        .map(|action| match action {
            Action::Connect {
                lease,
                whom: AttemptDestination::Configured { .. },
            } => (lease, None),
            Action::Connect {
                lease,
                whom: AttemptDestination::Directed { proxy, .. },
            } => (lease, Some(index(proxy))),
            Action::LetGo { .. } => panic!("not an attempt: {action:?}"),
        })
        .collect();
    attempts.sort_by_key(|(_, whom)| *whom);
    attempts
}

fn whom(pool: &mut Pool, now: Time) -> Vec<Option<usize>> {
    attempts(pool, now)
        .into_iter()
        .map(|(_, whom)| whom)
        .collect()
}

fn keep(pool: &mut Pool, now: Time, lease: LeaseId, reached: ReachedProxy) {
    assert_eq!(
        pool.connected(now, lease, reached, &mut Longest),
        Verdict::Keep
    );
}

/// A pool that is connected to the first `held` of `known` proxies.
fn connected(count: Option<u32>, held: usize, known: usize) -> (Pool, Vec<LeaseId>) {
    let mut pool = pool(count);
    let (first, _) = attempts(&mut pool, at(0))[0];
    keep(&mut pool, at(0), first, reached(0));
    let mut leases = vec![first];
    for index in 1..held {
        pool.members(at(0), Some(first), (0..=index).map(member).collect());
        let (lease, whom) = attempts(&mut pool, at(0))[0];
        assert_eq!(whom, Some(index));
        keep(&mut pool, at(0), lease, reached(index));
        leases.push(lease);
    }
    pool.members(at(0), Some(first), (0..known).map(member).collect());
    (pool, leases)
}

/// Returns when and under which lease the pool starts its next attempt without other input.
fn next_attempt(pool: &mut Pool, mut now: Time) -> (Time, LeaseId) {
    for _ in 0..100 {
        if let Some((lease, _)) = attempts(pool, now).first() {
            return (now, *lease);
        }
        now = pool.next_wake(now).unwrap();
    }
    panic!("never tries again: {pool:?}");
}

#[test]
fn one_attempt_is_made_until_the_list_of_members_arrives() {
    let mut pool = pool(None);
    assert_eq!(
        pool.counts(at(0)),
        Counts {
            desired: 1,
            ..Counts::default()
        }
    );
    let first = attempts(&mut pool, at(0));
    assert_eq!(first.len(), 1);
    assert_eq!(first[0].1, None);
    assert_eq!(whom(&mut pool, at(5)), []);
    keep(&mut pool, at(5), first[0].0, reached(0));
    assert_eq!(whom(&mut pool, at(5)), [], "a speculative attempt");
    let counts = Counts {
        desired: 1,
        connected: 1,
        held: 1,
        ..Counts::default()
    };
    assert_eq!(pool.counts(at(5)), counts);
    pool.members(at(5), Some(first[0].0), (0..4).map(member).collect());
    assert_eq!(whom(&mut pool, at(5)), [Some(1), Some(2), Some(3)]);
    let counts = Counts {
        desired: 4,
        connecting: 3,
        ..counts
    };
    assert_eq!(pool.counts(at(5)), counts);
}

#[test]
fn concurrent_attempts_are_bounded() {
    let (mut pool, _) = connected(None, 1, 20);
    let in_progress = attempts(&mut pool, at(0));
    assert_eq!(in_progress.len(), 4);
    pool.failed(at(1), in_progress[0].0, &mut Longest);
    assert_eq!(attempts(&mut pool, at(1)).len(), 1);
}

/// Unreachable proxies do not use up all concurrent connection attempts.
#[test]
fn directed_failures_do_not_starve_the_balancer() {
    let (mut pool, _) = connected(None, 1, 50);
    for (lease, _) in attempts(&mut pool, at(0)) {
        pool.failed(at(1), lease, &mut Longest);
    }
    let next = whom(&mut pool, at(1));
    assert_eq!(next.len(), 4);
    assert_eq!(
        next[0], None,
        "no attempt to the balancer after all others failed: {next:?}"
    );
    assert!(
        next[1..].iter().all(Option::is_some),
        "more than one attempt to the balancer: {next:?}"
    );
}

#[test]
fn one_failure_cools_down_one_proxy() {
    let (mut pool, _) = connected(None, 1, 3);
    let in_progress = attempts(&mut pool, at(0));
    pool.failed(at(1), in_progress[0].0, &mut Longest);
    keep(&mut pool, at(1), in_progress[1].0, reached(2));
    // The pool tries the balancer instead.
    let (balanced, none) = attempts(&mut pool, at(1))[0];
    assert_eq!(none, None);
    assert_eq!(pool.counts(at(1)).cooling, 1);
    assert_eq!(
        pool.connected(at(1), balanced, reached(2), &mut Longest),
        Verdict::Duplicate
    );
    assert_eq!(whom(&mut pool, at(1)), []);
    // The pool tries the balancer 250 ms after the duplicate, and the proxy 500 ms after its failure.
    let wake = pool.next_wake(at(1)).unwrap();
    assert_eq!(wake, at(1) + Duration::from_millis(250));
    let (balanced, none) = attempts(&mut pool, wake)[0];
    assert_eq!(none, None);
    pool.failed(wake, balanced, &mut Longest);
    let wake = pool.next_wake(wake).unwrap();
    assert_eq!(wake, at(1) + Duration::from_millis(500));
    assert_eq!(whom(&mut pool, wake), [Some(1)]);
}

/// A proxy that accepts connections and closes them at once is not tried in a loop.
#[test]
fn an_opened_connection_does_not_reset_the_backoff() {
    let (mut pool, leases) = connected(None, 1, 1);
    pool.closed(at(0), leases[0], &mut Longest);
    let mut now = at(0);
    let mut attempt_count = 0;
    while now < at(600) {
        for (lease, whom) in attempts(&mut pool, now) {
            attempt_count += 1;
            assert!(
                attempt_count < 100,
                "{attempt_count} attempts until {now:?}, the last {whom:?}"
            );
            keep(&mut pool, now, lease, reached(0));
            pool.members(now, Some(lease), vec![member(0)]);
            pool.closed(now + Duration::from_millis(1), lease, &mut Longest);
        }
        now = pool.next_wake(now).unwrap();
    }
    assert!(attempt_count > 30);
}

/// The waits are short again after a connection has settled.
#[test]
fn a_settled_connection_resets_the_backoff() {
    let (mut pool, _) = connected(None, 1, 2);
    let mut now = at(0);
    for _ in 0..6 {
        for (lease, _) in attempts(&mut pool, now) {
            pool.failed(now, lease, &mut Longest);
        }
        now = pool.next_wake(now).unwrap();
    }
    let now = at(30);
    let directed = attempts(&mut pool, now);
    let (lease, _) = *directed
        .iter()
        .find(|(_, whom)| *whom == Some(1))
        .unwrap_or(&directed[0]);
    keep(&mut pool, now, lease, reached(1));
    assert_eq!(pool.next_wake(now), Some(at(33)));
    assert_eq!(poll(&mut pool, at(33)), []);
    pool.closed(at(40), lease, &mut Longest);
    assert_eq!(pool.counts(at(40)).cooling, 1);
    assert_eq!(
        pool.counts(at(40) + Limits::default().backoff_first)
            .cooling,
        0
    );
}

#[test]
fn a_duplicate_waits_at_least_for_the_spread() {
    let (mut pool, leases) = connected(None, 2, 2);
    pool.announced(None, None, SECOND * 40);
    pool.closed(at(100), leases[1], &mut Longest);
    assert_eq!(whom(&mut pool, at(100)), []);
    assert_eq!(whom(&mut pool, at(139)), []);
    let (directed, one) = attempts(&mut pool, at(140))[0];
    assert_eq!(one, Some(1));
    pool.failed(at(141), directed, &mut Longest);
    let (balanced, none) = attempts(&mut pool, at(141))[0];
    assert_eq!(none, None);
    assert_eq!(
        pool.connected(at(141), balanced, reached(0), &mut Longest),
        Verdict::Duplicate
    );
    let mut now = at(141);
    let again = loop {
        now = pool.next_wake(now).unwrap();
        if let Some((balanced, _)) = attempts(&mut pool, now)
            .into_iter()
            .find(|(_, whom)| whom.is_none())
        {
            break balanced;
        }
    };
    assert_eq!(
        now,
        at(141) + SECOND * 40 + Limits::default().duplicate_first
    );
    // The same applies to a failure while a connection is open.
    pool.failed(now, again, &mut Longest);
    assert!(pool.backoff_until() >= now + SECOND * 40);
}

/// A restarted proxy knows few agents, and must not shorten the waits of all agents.
#[test]
fn the_longest_announced_spread_applies() {
    let (mut pool, leases) = connected(None, 3, 3);
    pool.announced(Some(leases[0]), None, SECOND * 40);
    pool.announced(Some(leases[1]), None, SECOND);
    pool.closed(at(100), leases[2], &mut Longest);
    assert_eq!(whom(&mut pool, at(139)), []);
    assert_eq!(whom(&mut pool, at(140)), [Some(2)]);
    // The proxy that announced the longest spread can reduce it.
    let (mut pool, leases) = connected(None, 3, 3);
    pool.announced(Some(leases[0]), None, SECOND * 40);
    pool.announced(Some(leases[1]), None, SECOND);
    pool.announced(Some(leases[0]), None, SECOND * 2);
    pool.closed(at(100), leases[2], &mut Longest);
    assert_eq!(whom(&mut pool, at(101)), []);
    assert_eq!(whom(&mut pool, at(102)), [Some(2)]);
}

#[test]
fn announcements_are_bounded() {
    let (mut pool, leases) = connected(None, 1, 1);
    pool.announced(None, None, Duration::MAX);
    pool.closed(at(10), leases[0], &mut Longest);
    assert_eq!(whom(&mut pool, at(309)), []);
    // The proxy's entry has expired by now.
    assert_eq!(whom(&mut pool, at(310)), [None]);
}

#[test]
fn a_configured_count_takes_precedence() {
    let (mut own, _) = connected(Some(1), 1, 5);
    own.announced(None, Some(3), Duration::ZERO);
    assert_eq!(own.counts(at(0)).desired, 1);
    assert_eq!(whom(&mut own, at(0)), []);
    let (mut announced, _) = connected(None, 1, 5);
    announced.announced(None, Some(3), Duration::ZERO);
    assert_eq!(announced.counts(at(0)).desired, 3);
    assert_eq!(attempts(&mut announced, at(0)).len(), 2);
}

#[test]
fn a_wait_in_progress_is_not_extended() {
    let (mut pool, leases) = connected(None, 4, 4);
    pool.announced(None, None, SECOND * 20);
    for (index, lease) in leases.iter().enumerate().skip(1) {
        pool.closed(at(5 * u64::try_from(index).unwrap()), *lease, &mut Longest);
    }
    assert_eq!(whom(&mut pool, at(24)), []);
    assert_eq!(whom(&mut pool, at(25)), [Some(1), Some(2), Some(3)]);
}

#[test]
fn a_lease_ends_once_even_if_the_driver_confuses_the_calls() {
    let (mut pool, leases) = connected(None, 1, 2);
    let (lease, _) = attempts(&mut pool, at(0))[0];
    pool.closed(at(0), lease, &mut Longest);
    assert_eq!(
        (pool.tracker().inflight(), pool.counts(at(0)).cooling),
        (0, 1)
    );
    for _ in 0..2 {
        pool.failed(at(0), leases[0], &mut Longest);
        assert_eq!(pool.tracker().claimed().count(), 0);
    }
    pool.closed(at(0), leases[0], &mut Longest);
    pool.draining(at(0), leases[0], SECOND, &mut Longest);
    pool.rtt(leases[0], SECOND);
    for lease in [lease, leases[0]] {
        assert_eq!(
            pool.connected(at(1), lease, reached(1), &mut Longest),
            Verdict::Duplicate
        );
    }
    assert_eq!(pool.counts(at(1)).held, 0);
}

/// A proxy that a directed attempt has reached is tried directly again, before the balancer.
#[test]
fn a_successful_directed_attempt_marks_the_proxy_as_reachable() {
    let (mut pool, _) = connected(None, 1, 2);
    pool.duplicates.wait_until(at(100));
    for _ in 0..2 {
        let (now, lease) = next_attempt(&mut pool, at(0));
        pool.failed(now, lease, &mut Longest);
    }
    let (now, lease) = next_attempt(&mut pool, at(10));
    keep(&mut pool, now, lease, reached(1));
    pool.closed(at(110), lease, &mut Longest);
    assert_eq!(whom(&mut pool, at(111)), [Some(1)]);
}

/// Attempts through the balancer are one spread apart while a connection is open, including successful ones.
#[test]
fn successful_attempts_through_the_balancer_are_paced() {
    let (mut pool, leases) = connected(None, 1, 1);
    pool.announced(None, None, SECOND * 40);
    let hidden = |index| Member {
        addresses: vec![],
        ..member(index)
    };
    pool.members(at(0), Some(leases[0]), (1..4).map(hidden).collect());
    for index in 1..4 {
        let start = at(40 * u64::try_from(index - 1).unwrap());
        let (now, lease) = next_attempt(&mut pool, at(0));
        assert_eq!(now, start);
        keep(&mut pool, now, lease, reached(index));
    }
}

#[test]
fn a_new_config_is_applied() {
    let mut pool = pool(Some(1));
    let addresses = |actions: &[Action]| -> Vec<String> {
        let address_of = |action: &Action| match action {
            Action::Connect {
                whom: AttemptDestination::Configured { address },
                ..
            } => Some(address.clone()),
            Action::Connect { .. } | Action::LetGo { .. } => None,
        };
        actions.iter().filter_map(address_of).collect()
    };
    let first = poll(&mut pool, at(0));
    assert_eq!(addresses(&first), ["balancer:7443"]);
    let [Action::Connect { lease, .. }] = first[..] else {
        panic!("{first:?}")
    };
    pool.failed(at(0), lease, &mut Longest);
    assert!(
        poll(&mut pool, at(0)).is_empty(),
        "it must wait after a failure"
    );
    // The failures belong to the former address.
    pool.configure(vec!["other:7443".into()], Some(1));
    let [Action::Connect { lease, .. }] = poll(&mut pool, at(0))[..] else {
        panic!("no attempt")
    };
    assert_eq!(
        pool.connected(at(0), lease, reached(1), &mut Longest),
        Verdict::Keep
    );
    pool.members(at(0), Some(lease), vec![member(1), member(2), member(3)]);
    pool.announced(Some(lease), Some(2), Duration::ZERO);
    assert_eq!(pool.counts(at(0)).desired, 1);
    // Without a configured count, the announced one applies.
    pool.configure(vec!["other:7443".into()], None);
    assert_eq!(pool.counts(at(0)).desired, 2);
    pool.configure(vec!["other:7443".into()], Some(0));
    assert_eq!(pool.counts(at(0)).desired, 3);
}

#[test]
fn refusals_during_the_drain_of_the_only_proxy_do_not_delay_the_return() {
    let (mut pool, leases) = connected(None, 1, 1);
    pool.draining(at(10), leases[0], 30 * SECOND, &mut Longest);
    let mut refusals = 0;
    for second in 10..40 {
        for (lease, _) in attempts(&mut pool, at(second)) {
            pool.failed(at(second), lease, &mut Longest);
            refusals += 1;
        }
    }
    assert!(refusals >= 5, "{refusals}");
    pool.closed(at(40), leases[0], &mut Longest);
    assert_eq!(whom(&mut pool, at(41)), [None]);
}
