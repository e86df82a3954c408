//! Releases after drains, restarts and new generations.

use super::*;

#[test]
fn a_draining_connection_is_released_after_its_replacement_has_settled() {
    let (mut pool, leases) = connected(Some(1), 1, 2);
    pool.announced(None, None, SECOND * 100);
    pool.draining(at(10), leases[0], SECOND * 30, &mut Longest);
    assert_eq!(poll(&mut pool, at(24)), []);
    // The wait is at most half of the drain time, however long the spread.
    let (lease, one) = attempts(&mut pool, at(25))[0];
    assert_eq!(one, Some(1));
    keep(&mut pool, at(26), lease, reached(1));
    assert_eq!(poll(&mut pool, at(28)), [], "not settled yet");
    let why = ReleaseReason::Drained;
    assert_eq!(
        poll(&mut pool, at(29)),
        [Action::LetGo {
            lease: leases[0],
            why
        }]
    );
    let counts = Counts {
        desired: 1,
        connected: 1,
        held: 2,
        ..Counts::default()
    };
    assert_eq!(pool.counts(at(29)), counts);
    // The end of a released connection is not a loss.
    pool.closed(at(30), leases[0], &mut Longest);
    assert_eq!(pool.counts(at(30)), Counts { held: 1, ..counts });
    assert_eq!(poll(&mut pool, at(30)), []);
    pool.closed(at(31), lease, &mut Longest);
    assert_eq!(whom(&mut pool, at(130)), []);
    assert_eq!(
        attempts(&mut pool, at(131)).len(),
        1,
        "the attempt must come after the spread"
    );
}

/// A drain shortens a wait that has already begun.
#[test]
fn a_drain_shortens_the_wait() {
    let (mut pool, leases) = connected(Some(2), 2, 4);
    pool.announced(None, None, SECOND * 100);
    pool.closed(at(10), leases[0], &mut Longest);
    pool.draining(at(10), leases[1], SECOND * 10, &mut Longest);
    assert_eq!(attempts(&mut pool, at(14)), []);
    assert_eq!(attempts(&mut pool, at(15)).len(), 2);
}

#[test]
fn a_newer_start_replaces_the_connection() {
    let (mut pool, leases) = connected(None, 2, 4);
    let in_progress = attempts(&mut pool, at(10));
    // The connection to its earlier start is still open.
    let start = |epoch| ReachedProxy {
        epoch,
        ..reached(1)
    };
    keep(&mut pool, at(10), in_progress[0].0, start(2));
    let why = ReleaseReason::Stale;
    let lease = leases[1];
    assert!(poll(&mut pool, at(10)).contains(&Action::LetGo { lease, why }));
    // A released connection does not count as the current one.
    let attempt = attempts(&mut pool, at(10)).pop().unwrap_or(in_progress[1]);
    keep(&mut pool, at(11), attempt.0, start(3));
    let lease = in_progress[0].0;
    assert!(poll(&mut pool, at(11)).contains(&Action::LetGo { lease, why }));
    assert_eq!(pool.counts(at(11)).held, 4);
    assert_eq!(pool.tracker().claimed().count(), 2);
}

/// The old connection closes before the pool releases it. It was already replaced.
#[test]
fn the_end_of_a_stale_connection_is_not_a_loss() {
    let (mut pool, leases) = connected(None, 1, 1);
    pool.announced(None, None, SECOND * 100);
    pool.members(at(10), Some(leases[0]), vec![member(1)]);
    // The agent connects to the new proxy within the spread.
    let (lease, _) = attempts(&mut pool, at(110))[0];
    keep(
        &mut pool,
        at(110),
        lease,
        ReachedProxy {
            epoch: 2,
            ..reached(0)
        },
    );
    let before = pool.paced_until;
    pool.closed(at(110), leases[0], &mut Longest);
    assert_eq!(pool.counts(at(110)).held, 1);
    // Otherwise no proxy would be tried for the time of the spread.
    assert_eq!(pool.paced_until, before);
    assert!(pool.tracker().is_claimed(&["proxy-0"]));
}

#[test]
fn an_older_start_does_not_replace_a_newer_one() {
    let (mut pool, _) = connected(None, 1, 2);
    let (lease, _) = attempts(&mut pool, at(0))[0];
    let older = ReachedProxy {
        epoch: 0,
        ..reached(0)
    };
    assert_eq!(
        pool.connected(at(0), lease, older, &mut Longest),
        Verdict::Duplicate
    );
    // The attempt was for proxy 1, which now cools down.
    assert_eq!(pool.counts(at(0)).cooling, 1);
}

/// The pool keeps a connection to an old generation only as long as too few others are open.
#[test]
fn connections_to_undesired_proxies_are_limited() {
    let new = |index| Member {
        generation: Generation(2),
        addresses: vec![],
        ..member(index)
    };
    let mut pool = pool(None);
    let (lease, _) = attempts(&mut pool, at(0))[0];
    keep(&mut pool, at(0), lease, reached(0));
    pool.members(
        at(0),
        Some(lease),
        vec![member(0), member(1), new(2), new(3)],
    );
    let mut before = at(0);
    for (index, verdict) in [
        (1, Verdict::Keep),
        (4, Verdict::Duplicate),
        (5, Verdict::Duplicate),
    ] {
        let (now, lease) = next_attempt(&mut pool, before);
        assert!(
            now > before || index == 1,
            "no wait before the attempt that reaches {index}"
        );
        before = now;
        assert_eq!(
            pool.connected(now, lease, reached(index), &mut Longest),
            verdict,
            "{index}"
        );
    }
}

/// A connection lost during a rollout is replaced before the last old one is released.
#[test]
fn an_old_generation_is_released_when_enough_new_proxies_have_settled() {
    let new = |index| Member {
        generation: Generation(2),
        ..member(index)
    };
    let (mut pool, leases) = connected(Some(2), 2, 2);
    pool.closed(at(10), leases[1], &mut Longest);
    pool.members(at(10), Some(leases[0]), vec![new(2), new(3)]);
    let new_attempts = attempts(&mut pool, at(10));
    assert_eq!(new_attempts.len(), 2);
    let reached = |index| ReachedProxy {
        generation: Generation(2),
        ..reached(index)
    };
    keep(&mut pool, at(10), new_attempts[0].0, reached(2));
    assert_eq!(poll(&mut pool, at(19)), [], "one connection is too few");
    keep(&mut pool, at(20), new_attempts[1].0, reached(3));
    assert_eq!(
        poll(&mut pool, at(20)),
        [],
        "the second one has not settled"
    );
    let released = Action::LetGo {
        lease: leases[0],
        why: ReleaseReason::OldGeneration,
    };
    assert_eq!(poll(&mut pool, at(23)), [released]);
}

#[test]
fn release_reasons_have_names() {
    let all = [
        ReleaseReason::Stale,
        ReleaseReason::Drained,
        ReleaseReason::OldGeneration,
        ReleaseReason::Surplus,
    ];
    let names = ["stale", "drained", "old_generation", "surplus"];
    assert_eq!(all.map(ReleaseReason::as_str), names);
}

/// A connection to a draining proxy is kept only if no other one is available.
#[test]
fn a_draining_proxy_is_used_only_as_a_last_resort() {
    let view = vec![
        Member {
            addresses: vec![],
            ..draining(1)
        },
        Member {
            addresses: vec![],
            ..member(2)
        },
    ];
    let (mut pool, leases) = connected(None, 2, 2);
    pool.members(at(1), Some(leases[0]), view);
    let balanced = attempts(&mut pool, at(1))[0].0;
    pool.closed(at(1), leases[1], &mut Longest);
    let draining = reached(1);
    assert_eq!(
        pool.connected(at(2), balanced, draining.clone(), &mut Longest),
        Verdict::Keep,
        "two are wanted and one is held"
    );
    assert_eq!(pool.tracker().want(), 2, "a draining proxy is not desired");
    let balanced = next_attempt(&mut pool, at(2));
    assert_eq!(
        pool.connected(balanced.0, balanced.1, draining, &mut Longest),
        Verdict::Duplicate
    );
    let balanced = next_attempt(&mut pool, balanced.0);
    keep(&mut pool, balanced.0, balanced.1, reached(2));
    let settled = balanced.0 + Limits::default().settle;
    let released = poll(&mut pool, settled);
    assert!(
        matches!(
            released[..],
            [Action::LetGo {
                why: ReleaseReason::Drained,
                ..
            }]
        ),
        "{released:?}"
    );
}
