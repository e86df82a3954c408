//! Which idle connections a pool keeps, and for how long.

#![allow(clippy::unwrap_used)]

use mesh_config::AliasRule;

use super::*;

fn key(agent: &str) -> PoolKey {
    PoolKey {
        site: None,
        agent: agent.parse().unwrap(),
        target: "127.0.0.1:80".parse().unwrap(),
        aliases: AliasRule::Allow,
        scheme: Scheme::Http,
        target_identity: TargetIdentity::default(),
        actor: Actor::from_list("user:alice").unwrap(),
    }
}

fn pool<C>() -> Pool<C> {
    Pool::new(PoolLimits::new(1, Arc::default()))
}

/// Serves `requests` at the same time, and returns the number of dials.
fn burst(pool: &mut Pool<()>, requests: usize, now: Instant) -> usize {
    let reused = (0..requests).filter_map(|_| pool.take(&key("a1"), AGE_MAX, |_| true, now));
    let dials = requests - reused.count();
    for _ in 0..requests {
        pool.put(key("a1"), (), now, now);
    }
    dials
}

fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds)
}

#[test]
fn connections_are_reused_until_they_are_too_old() {
    let opened = Instant::now();
    for (age, may_serve, is_taken, count) in [
        (9.9, true, true, 0),
        (9.9, false, false, 1),
        (10.0, true, false, 0),
    ] {
        let mut pool = pool();
        assert_eq!(pool.put(key("a1"), 7, opened, opened), None);
        let taken = pool.take(&key("a1"), AGE_MAX, |_| may_serve, opened + seconds(age));
        assert_eq!((taken.is_some(), pool.count), (is_taken, count), "{age}");
    }
    assert_eq!(pool().put(key("a1"), 7, opened, opened + AGE_MAX), Some(7));
}

#[test]
fn only_unrepeatable_requests_to_other_hosts_need_young_connections() {
    for (target, age_max) in [
        ("127.0.0.1:80", AGE_MAX),
        ("[::1]:80", AGE_MAX),
        ("localhost:80", AGE_MAX),
        ("unix:/run/web.sock", AGE_MAX),
        ("10.96.0.7:80", UNREPEATABLE_AGE_MAX),
        ("web.shop:80", UNREPEATABLE_AGE_MAX),
        ("service:web", UNREPEATABLE_AGE_MAX),
    ] {
        let mut key = key("a1");
        key.target = target.parse().unwrap();
        assert_eq!([key.age_max(true), key.age_max(false)], [AGE_MAX, age_max]);
    }
}

#[test]
fn the_newest_is_reused_and_the_oldest_closed() {
    let now = Instant::now();
    let mut pool = pool();
    for number in 0..PER_KEY_MIN {
        assert_eq!(pool.put(key("a1"), number, now, now), None);
    }
    assert_eq!(pool.put(key("a1"), 99, now, now), Some(0));
    assert_eq!(pool.take(&key("a2"), AGE_MAX, |_| true, now), None);
    assert_eq!(pool.take(&key("a1"), AGE_MAX, |_| true, now), Some(99));
    assert_eq!(pool.count, PER_KEY_MIN - 1);
    for number in (1..PER_KEY_MIN).rev() {
        assert_eq!(pool.take(&key("a1"), AGE_MAX, |_| true, now), Some(number));
    }
    pool.sweep(now, |_| false);
    assert!(pool.is_empty());
}

#[test]
fn sweep_evict_and_close_remove_connections() {
    let now = Instant::now();
    let mut pool = pool();
    for (agent, number) in [("a1", 1), ("a1", 2), ("a2", 3), ("a3", 4)] {
        assert_eq!(pool.put(key(agent), number, now, now), None);
    }
    assert_eq!(pool.sweep(now, |number| *number == 2), [2]);
    assert_eq!(pool.evict(|number| *number == 1), [1]);
    let mut old = pool.sweep(now + AGE_MAX, |_| false);
    old.sort_unstable();
    assert_eq!(old, [3, 4]);
    assert!(pool.is_empty());
    pool.put(key("a1"), 5, now, now);
    assert_eq!(pool.close(), [5]);
    assert_eq!(pool.put(key("a1"), 6, now, now), Some(6));
    assert!(pool.is_empty());
}

#[test]
fn the_pools_of_an_ingress_share_one_bound() {
    let now = Instant::now();
    let limits = PoolLimits::new(2, Arc::default());
    let mut pools = [Pool::new(limits.clone()), Pool::new(limits)];
    for number in 0..CONNECTIONS_MAX {
        let agent = key(&format!("a{}", number / PER_KEY_MIN));
        assert_eq!(pools[number % 2].put(agent, number, now, now), None);
    }
    assert_eq!(pools[0].put(key("b"), 0, now, now), Some(0));
    assert_eq!(pools[1].clear().len(), CONNECTIONS_MAX / 2);
    assert_eq!(pools[0].put(key("b"), 0, now, now), None);
}

#[test]
fn the_limit_of_a_key_follows_its_concurrency() {
    let (now, mut pool) = (Instant::now(), pool());
    assert_eq!(burst(&mut pool, 500, now), 500);
    assert_eq!(pool.count, PER_KEY_MIN, "one burst proves no need");
    assert_eq!(burst(&mut pool, 500, now), 500 - PER_KEY_MIN);
    assert_eq!(burst(&mut pool, 500, now), 0);

    let later = now + SURPLUS_IDLE_MAX;
    assert_eq!(burst(&mut pool, 100, later), 0);
    assert_eq!(pool.trim(now, &mut KeptCounts::new()).len(), 400);
    assert_eq!(burst(&mut pool, 100, later), 0);
    pool.trim(later, &mut KeptCounts::new());
    burst(&mut pool, 500, later);
    assert_eq!(pool.count, PER_KEY_MIN);
}

#[test]
fn unused_connections_are_counted_across_pools() {
    let (now, mut kept) = (Instant::now(), KeptCounts::new());
    let counts = [20, 20, 20].map(|requests| {
        let mut pool = pool();
        burst(&mut pool, requests, now);
        pool.trim(now, &mut kept);
        pool.count
    });
    assert_eq!(counts, [20, PER_KEY_MIN - 20, 0]);
}

#[test]
fn requested_names_share_a_limit_but_no_connection() {
    let named = |number: usize| {
        let (mut key, name) = (key("a1"), format!("n{number}.test").try_into().unwrap());
        key.target_identity.name = TargetTlsName::Requested(Some(name));
        key
    };
    let (now, mut pool) = (Instant::now(), pool());
    for number in 0..100 {
        assert_eq!(pool.take(&named(number), AGE_MAX, |_| true, now), None);
        assert_eq!(pool.put(named(number), number, now, now), None);
    }
    assert_eq!(pool.take(&named(7), AGE_MAX, |_| true, now), Some(7));
    pool.put(key("a1"), 100, now, now);
    pool.trim_requested(now, &mut KeptCounts::new());
    assert_eq!(pool.count, PER_KEY_MIN + 1);
}

#[test]
fn many_connections_expire_at_different_times() {
    let (start, mut pool) = (Instant::now(), pool());
    burst(&mut pool, 500, start);
    burst(&mut pool, 500, start);
    let expired = [4.9, 7.5, 9.99].map(|age| {
        while pool.take(&key("a1"), AGE_MAX, |_| true, start).is_some() {}
        let opened = (0..500).map(|number| start + Duration::from_micros(number));
        let put = |opened| pool.put(key("a1"), (), opened, opened + seconds(age));
        opened.filter_map(put).count()
    });
    let is_spread = matches!(expired, [0, 200..300, 490..=500]);
    assert!(is_spread, "{expired:?}");
}

#[test]
fn a_pool_forgets_a_key_that_it_has_given_away() {
    let (now, mut pool) = (Instant::now(), pool());
    burst(&mut pool, 1, now);
    assert!(pool.take(&key("a1"), AGE_MAX, |_| true, now).is_some() && pool.knows(&key("a1")));
    burst(&mut pool, 1, now);
    assert!(pool.give(&key("a1"), AGE_MAX, |_| true, now).is_some() && !pool.knows(&key("a1")));
    assert_eq!(pool.limits.reserved.load(Ordering::Relaxed), 0);
}
