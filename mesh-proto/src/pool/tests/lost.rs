//! The search for a lost proxy that the others report as down.

use super::*;

/// A pool with connections to two proxies. It loses the second one, which the first then reports with this entry.
fn after_loss(count: Option<u32>, entry: Member) -> (Pool, LeaseId) {
    let (mut pool, leases) = connected(count, 2, 2);
    pool.closed(at(10), leases[1], &mut Longest);
    pool.members(at(10), Some(leases[0]), vec![member(0), entry]);
    (pool, leases[0])
}

/// Lets each probe in these seconds fail, and returns when they were made.
fn failed_probes(pool: &mut Pool, lease: LeaseId, seconds: std::ops::Range<u64>) -> Vec<u64> {
    let mut times = Vec::new();
    for second in seconds.step_by(5) {
        pool.members(at(second), Some(lease), vec![member(0)]);
        assert_eq!(poll(pool, at(second)), []);
        if let Some(probe) = pool.poll_probe(at(second)) {
            assert_eq!(probe.addresses, member(1).addresses);
            pool.probed(at(second), &probe.proxy, None);
            times.push(second);
        }
    }
    times
}

#[test]
fn a_lost_proxy_is_tried_when_it_answers_a_probe() {
    let (mut pool, lease) = after_loss(None, gone(1));
    failed_probes(&mut pool, lease, 10..600);
    assert_eq!(pool.counts(at(600)).desired, 1);
    assert_eq!(poll(&mut pool, at(600)), []);
    pool.members(at(800), Some(lease), vec![member(0)]);
    let probe = pool.poll_probe(at(800)).unwrap();
    let round_trips = RoundTrips {
        own: SECOND,
        peers: Vec::new(),
    };
    pool.probed(at(800), &probe.proxy, Some((name(1), round_trips)));
    assert_eq!(whom(&mut pool, at(800)), [Some(1)]);
}

#[test]
fn probes_become_rarer_and_end_after_a_day() {
    let (mut pool, lease) = after_loss(None, gone(1));
    let times = failed_probes(&mut pool, lease, 10..2 * 86_400);
    assert!(times[0] <= 20, "{times:?}");
    assert!(times.len() < 200, "{} probes", times.len());
    assert!((80_000..86_410).contains(times.last().unwrap()));
}

#[test]
fn no_probe_looks_for_a_proxy_that_is_not_needed() {
    let (mut drained, lease) = after_loss(None, draining(1));
    assert!(failed_probes(&mut drained, lease, 10..600).is_empty());

    let (mut satisfied, lease) = after_loss(Some(2), gone(1));
    satisfied.configure(vec!["balancer:7443".to_owned()], Some(1));
    assert!(failed_probes(&mut satisfied, lease, 10..600).is_empty());

    let (mut replaced, lease) = after_loss(None, gone(1));
    let newer = Member {
        generation: Generation(2),
        ..member(2)
    };
    replaced.members(at(10), Some(lease), vec![newer]);
    for second in 10..100 {
        poll(&mut replaced, at(second));
        assert_eq!(replaced.poll_probe(at(second)), None);
    }
}

#[test]
fn proxies_that_report_each_other_as_down_both_count() {
    let (mut pool, leases) = connected(None, 2, 2);
    pool.members(at(10), Some(leases[0]), vec![member(0), gone(1)]);
    pool.members(at(11), Some(leases[1]), vec![gone(0), member(1)]);
    let counts = pool.counts(at(11));
    assert_eq!((counts.connected, counts.desired), (2, 2));
}
