//! Lists of members: entries that are applied, ignored or delayed.

use super::*;

/// The effect of entries for one proxy. Two proxies are known, and the first is connected.
#[test]
fn entries_update_the_known_proxies() {
    type Case = (&'static str, Option<usize>, Vec<Member>, usize);
    let with = |change: fn(&mut Member)| {
        let mut member = member(1);
        change(&mut member);
        member
    };
    // The sender (a connected proxy, or unknown), the entries, and the number of proxies then desired.
    let cases: Vec<Case> = vec![
        ("nothing", None, vec![], 2),
        ("the same", None, vec![member(1)], 2),
        ("draining", None, vec![draining(1)], 1),
        ("gone", None, vec![gone(1)], 1),
        ("gone, and alive again", None, vec![gone(1), member(1)], 2),
        (
            "an older start is draining",
            None,
            vec![with(|it| {
                it.epoch = 0;
                it.state = MemberState::Draining;
            })],
            2,
        ),
        (
            "an older start is gone",
            None,
            vec![with(|it| {
                it.epoch = 0;
                it.state = MemberState::Gone;
            })],
            2,
        ),
        (
            "an older start with a newer generation",
            None,
            vec![with(|it| {
                it.epoch = 0;
                it.generation = Generation(9);
            })],
            2,
        ),
        (
            "a new start is gone",
            None,
            vec![
                with(|it| {
                    it.epoch = 2;
                    it.state = MemberState::Gone;
                }),
                member(1),
            ],
            1,
        ),
        (
            "a new start of a new generation",
            None,
            vec![with(|it| {
                it.epoch = 2;
                it.generation = Generation(2);
            })],
            1,
        ),
        (
            "the same start with an older generation",
            None,
            vec![with(|it| it.generation = Generation(0))],
            2,
        ),
        (
            "another group",
            None,
            vec![with(|it| {
                it.group = "green".parse().unwrap();
                it.epoch = 2;
            })],
            2,
        ),
        (
            "an older generation of the connected proxy",
            None,
            vec![Member {
                generation: Generation(0),
                ..member(0)
            }],
            2,
        ),
        (
            "an older generation, sent by the proxy itself",
            Some(0),
            vec![Member {
                generation: Generation(0),
                ..member(0)
            }],
            1,
        ),
    ];
    for (what, from, view, desired) in cases {
        let (mut pool, leases) = connected(None, 1, 2);
        pool.members(at(1), from.map(|index| leases[index]), view);
        assert_eq!(pool.tracker().want(), desired, "{what}");
        assert_eq!(pool.tracker().desired().count(), desired, "{what}");
        poll(&mut pool, at(1));
    }
}

#[test]
fn a_proxy_decides_whether_it_drains() {
    let (mut pool, leases) = connected(None, 2, 2);
    pool.draining(at(10), leases[1], SECOND * 30, &mut Longest);
    assert_eq!(pool.tracker().want(), 1);
    // The other proxy does not know yet.
    pool.members(at(10), Some(leases[0]), vec![member(0), member(1)]);
    assert_eq!(pool.tracker().want(), 1);
    // It has cancelled the drain.
    pool.members(at(11), Some(leases[1]), vec![member(1)]);
    assert_eq!(pool.tracker().want(), 2);
    assert_eq!(poll(&mut pool, at(20)), []);
    // Any proxy may report a newer start.
    pool.draining(at(20), leases[1], SECOND * 30, &mut Longest);
    pool.members(
        at(21),
        Some(leases[0]),
        vec![Member {
            epoch: 2,
            ..member(1)
        }],
    );
    assert_eq!(pool.tracker().want(), 2);
    // A notification from its earlier start is ignored.
    pool.draining(at(22), leases[1], SECOND * 30, &mut Longest);
    assert_eq!(pool.tracker().want(), 2);
}

#[test]
fn times_to_live_are_bounded() {
    let with_ttl = |ttl| Member {
        ttl: Some(ttl),
        ..member(1)
    };
    for (ttl, until) in [
        (Duration::ZERO, SECOND * 30),
        (SECOND * 29, SECOND * 30),
        (SECOND * 40, SECOND * 40),
        (SECOND * 86_400 * 365 * 5, SECOND * 3600),
        (Duration::MAX, SECOND * 3600),
    ] {
        let (mut pool, _) = connected(None, 1, 1);
        let ignored = pool.members(at(10), None, vec![with_ttl(ttl)]);
        assert_eq!(ignored.get(Ignored::Ttl), u64::from(ttl != until));
        let in_progress = attempts(&mut pool, at(10));
        assert_eq!(in_progress.len(), 1);
        pool.failed(at(10), in_progress[0].0, &mut Longest);
        assert!(pool.tracker().tracked().any(|name| &**name == "proxy-1"));
        let last = at(10) + until;
        pool.poll(last);
        assert!(
            pool.tracker().tracked().any(|name| &**name == "proxy-1"),
            "{ttl:?}"
        );
        pool.poll(last + Duration::from_nanos(1));
        assert!(
            !pool.tracker().tracked().any(|name| &**name == "proxy-1"),
            "{ttl:?}"
        );
    }
}

#[test]
fn members_without_addresses_are_reached_through_the_balancer() {
    for addresses in [vec![], vec![String::new()]] {
        let (mut pool, _) = connected(None, 1, 1);
        pool.members(
            at(0),
            None,
            vec![Member {
                addresses,
                ..member(1)
            }],
        );
        assert_eq!(whom(&mut pool, at(0)), [None]);
    }
    let mut pool = Pool::new(
        "agent".parse().unwrap(),
        "example.com",
        vec![],
        None,
        Limits::default(),
    );
    assert_eq!(poll(&mut pool, at(0)), [], "there is no address to try");
}

#[test]
fn members_are_bounded() {
    let (mut pool, _) = connected(None, 1, 1);
    let max = Limits::default().members_max;
    let over = |pool: &mut Pool, now, view| pool.members(now, None, view).get(Ignored::OverLimit);
    assert_eq!(over(&mut pool, at(1), (0..max).map(member).collect()), 0);
    assert_eq!(pool.tracker().want(), max);
    let view = vec![member(max), member(1), member(max + 1)];
    assert_eq!(over(&mut pool, at(1), view), 2);
    assert_eq!(pool.tracker().want(), max);
    let in_progress = attempts(&mut pool, at(1));
    assert_eq!(in_progress.len(), 4);
    // A proxy that answers is added above the limit.
    keep(&mut pool, at(1), in_progress[0].0, reached(max));
    assert_eq!(pool.tracker().want(), max + 1);
    assert_eq!(over(&mut pool, at(1), vec![member(max)]), 0);
    // Expired entries make room.
    poll(&mut pool, at(200));
    assert_eq!(over(&mut pool, at(200), vec![member(max + 1)]), 0);
}

/// Ignored parts of a list are counted by reason.
#[test]
fn ignored_entries_are_counted() {
    let with = |change: fn(&mut Member)| {
        let mut member = member(1);
        change(&mut member);
        member
    };
    let older = |it: &mut Member| it.epoch = 0;
    let downgraded = |it: &mut Member| it.generation = Generation(0);
    let bad_addresses = |it: &mut Member| {
        it.addresses = ["0.0.0.0:1", "", "proxy-1:7443", "224.0.0.1:1", "a:0"]
            .map(str::to_owned)
            .to_vec();
    };
    for (what, view, expected) in [
        ("nothing to ignore", vec![member(0), member(1)], vec![]),
        ("without the sender", vec![member(1)], vec![]),
        (
            "a duplicate",
            vec![member(1), member(2), member(1), member(1)],
            vec![(Ignored::Duplicate, 2)],
        ),
        (
            "an older start",
            vec![with(older)],
            vec![(Ignored::Stale, 1)],
        ),
        (
            "an older generation of the same start",
            vec![with(downgraded)],
            vec![(Ignored::Stale, 1)],
        ),
        (
            "addresses",
            vec![with(bad_addresses)],
            vec![(Ignored::Address, 4)],
        ),
        (
            "its own generation",
            vec![Member {
                generation: Generation(0),
                ..member(0)
            }],
            vec![(Ignored::Stale, 1)],
        ),
    ] {
        let (mut pool, leases) = connected(None, 1, 2);
        let ignored = pool.members(at(1), Some(leases[0]), view);
        assert_eq!(ignored.iter().collect::<Vec<_>>(), expected, "{what}");
    }
    let (mut pool, _) = connected(None, 1, 1);
    pool.members(at(1), None, vec![with(bad_addresses)]);
    let known = &pool.members[&name(1)];
    assert_eq!(known.addresses, ["proxy-1:7443"]);
}

/// Repeated reports of restarts do not cause one attempt each.
#[test]
fn repeated_restarts_do_not_cause_repeated_attempts() {
    let (mut pool, _) = connected(None, 1, 2);
    let mut attempt_count = 0;
    for epoch in 2..1_000 {
        let now = at(0) + Duration::from_millis(100) * u32::try_from(epoch).unwrap();
        let restarted = Member { epoch, ..member(1) };
        pool.members(now, None, vec![restarted]);
        for (lease, whom) in attempts(&mut pool, now) {
            attempt_count += usize::from(whom.is_some());
            pool.failed(now, lease, &mut Longest);
        }
    }
    // In 100 s the failures are reset four times, and each time the waits begin with 500 ms.
    assert!(
        (8..=28).contains(&attempt_count),
        "{attempt_count} attempts"
    );
}

/// A proxy whose entries expire at once is not tried more often than others.
#[test]
fn a_zero_time_to_live_does_not_bypass_the_backoff() {
    let (mut pool, _) = connected(None, 1, 1);
    let mut attempt_count = 0;
    for step in 0..3_000 {
        let now = at(0) + Duration::from_millis(100) * step;
        let brief = Member {
            ttl: Some(Duration::ZERO),
            ..member(1)
        };
        pool.members(now, None, vec![brief]);
        for (lease, whom) in attempts(&mut pool, now) {
            attempt_count += usize::from(whom.is_some());
            pool.failed(now, lease, &mut Longest);
        }
    }
    assert!(
        (5..25).contains(&attempt_count),
        "{attempt_count} attempts in 300 s"
    );
}

/// Two proxies that repeatedly report different states of a third do not cause an attempt per report.
#[test]
fn contradictory_reports_do_not_cause_repeated_attempts() {
    let (mut pool, _) = connected(None, 1, 2);
    let mut attempt_count = 0;
    for second in 0..100 {
        let moved = Member {
            addresses: vec!["elsewhere:1".to_owned()],
            ..member(1)
        };
        for view in [gone(1), member(1), moved, member(1)] {
            pool.members(at(second), None, vec![view]);
            for (lease, whom) in attempts(&mut pool, at(second)) {
                attempt_count += usize::from(whom.is_some());
                pool.failed(at(second), lease, &mut Longest);
            }
        }
    }
    assert!(attempt_count < 12, "{attempt_count} attempts in 100 s");
}

#[test]
fn a_restart_resets_the_backoff() {
    let (mut pool, _) = connected(None, 1, 2);
    let (lease, _) = attempts(&mut pool, at(0))[0];
    pool.failed(at(0), lease, &mut Longest);
    assert_eq!(whom(&mut pool, at(0)), [None]);
    pool.members(
        at(0),
        None,
        vec![Member {
            epoch: 2,
            ..member(1)
        }],
    );
    assert_eq!(pool.counts(at(0)).cooling, 0);
}

/// Changes that reach the whole fleet at the same time do not cause attempts at once.
#[test]
fn attempts_after_changes_are_spread() {
    let spread = SECOND * 100;
    for (what, change) in [
        ("a new proxy", member(5)),
        (
            "a restart",
            Member {
                epoch: 2,
                ..member(2)
            },
        ),
        (
            "a new generation",
            Member {
                generation: Generation(2),
                epoch: 2,
                ..member(5)
            },
        ),
    ] {
        let (mut pool, leases) = connected(None, 2, 2);
        pool.announced(None, None, spread);
        pool.members(at(10), Some(leases[0]), vec![change.clone()]);
        let delay = rendezvous::delay(&pool.agent, &change.name, change.epoch, spread);
        assert!(delay > SECOND);
        assert_eq!(attempts(&mut pool, at(10)), [], "{what}");
        assert_eq!(attempts(&mut pool, at(10) + (delay - SECOND)), [], "{what}");
        assert_eq!(attempts(&mut pool, at(10) + delay).len(), 1, "{what}");
    }
    // Other proxies report that one is gone or draining before its own connection does.
    for change in [gone(0), draining(0)] {
        let (mut pool, leases) = connected(Some(2), 2, 4);
        pool.announced(None, None, spread);
        pool.members(at(10), Some(leases[1]), vec![change]);
        let delay = rendezvous::delay(&pool.agent, &name(0), 1, spread);
        assert_eq!(attempts(&mut pool, at(10)), []);
        assert_eq!(attempts(&mut pool, at(10) + delay).len(), 1);
    }
}

#[test]
fn a_proxy_that_answers_is_alive() {
    let (mut pool, leases) = connected(None, 1, 2);
    let directed = attempts(&mut pool, at(0))[0].0;
    pool.members(at(0), Some(leases[0]), vec![gone(1)]);
    assert_eq!(pool.tracker().want(), 1);
    keep(&mut pool, at(1), directed, reached(1));
    assert_eq!(pool.tracker().want(), 2);
    assert_eq!(poll(&mut pool, at(10)), []);
}
