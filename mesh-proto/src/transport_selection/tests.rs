use rand_core::SeedableRng as _;
use rand_pcg::Pcg32;

use super::PacketTransport::{Udp, WebSocket};
use super::*;
use crate::rng::below;

/// Returns this share of each bound.
struct Share(f64);

impl JitterSource for Share {
    fn up_to(&mut self, bound: Duration) -> Duration {
        bound.mul_f64(self.0)
    }
}

fn at(seconds: u64) -> Time {
    Time::since_start(Duration::from_secs(seconds))
}

fn proxy(number: usize) -> NodeName {
    format!("p{number}").parse().unwrap()
}

fn plan(selector: &TransportSelector, seconds: u64) -> (PacketTransport, u64) {
    let plan = selector.plan(at(seconds), None, Duration::from_secs(10));
    (plan.first, plan.head_start.as_secs())
}

#[test]
fn head_start_follows_the_evidence() {
    let mut selector = TransportSelector::default();
    assert_eq!(plan(&selector, 0), (Udp, 2));
    selector.udp_opened(at(0), &proxy(1));
    selector.udp_opened(at(0), &proxy(2));
    selector.udp_closed(at(1), true);
    selector.udp_stalled(at(1));
    assert_eq!(plan(&selector, 9_000), (Udp, 5), "one proxy has failed");
    selector.udp_closed(at(9_000), true);
    assert_eq!(plan(&selector, 9_000), (Udp, 2));
    assert!(selector.udp_blocked());
    assert!(!selector.udp_blocked());
    assert_eq!(plan(&selector, 9_000), (Udp, 0));
    selector.udp_stalled(at(9_000));
    assert_eq!(plan(&selector, 9_000), (WebSocket, 2));
    selector.udp_opened(at(9_000), &proxy(1));
    selector.udp_closed(at(9_000), false);
    assert_eq!(plan(&selector, 9_599), (Udp, 5));
    assert_eq!(plan(&selector, 9_600), (Udp, 2));
}

#[test]
fn waits_double_and_survive_a_new_connection() {
    let (mut selector, mut now) = (TransportSelector::default(), at(0));
    for minutes in [1, 2, 4, 8, 16, 30, 30] {
        assert!(!selector.websocket_in_use(now, &proxy(1), &mut Share(0.5)));
        let due = selector.return_due(&proxy(1));
        assert_eq!(due - now, Duration::from_mins(minutes));
        now = due;
        selector.return_started(now, &proxy(1), &mut Share(0.5));
    }
}

#[test]
fn evidence_shortens_a_wait_but_no_hold_down() {
    let events: [fn(&mut TransportSelector, Time); 2] = [
        |selector, now| selector.tcp_replaced(now, &proxy(1)),
        |selector, now| assert!(!selector.udp_opened(now, &proxy(2))),
    ];
    for event in events {
        let mut selector = TransportSelector::default();
        for (fails_at, due) in [
            (0, 5),
            (100, 700),
            (1_000, 2_200),
            (90_000, 90_005),
            (90_100, 90_700),
        ] {
            selector.websocket_in_use(at(fails_at), &proxy(1), &mut Share(0.0));
            event(&mut selector, at(fails_at + 5));
            assert_eq!(selector.return_due(&proxy(1)), at(due));
            assert_eq!(
                plan(&selector, fails_at + 5).0 == WebSocket,
                due > fails_at + 5
            );
            assert!(selector.udp_opened(at(due), &proxy(1)));
        }
    }
}

#[test]
fn no_day_has_more_than_ten_returns() {
    for seed in 0..200 {
        let (mut selector, mut rng) = (TransportSelector::default(), Pcg32::seed_from_u64(seed));
        let (mut now, mut returns) = (at(0), Vec::new());
        for _ in 0..60 {
            selector.websocket_in_use(now, &proxy(1), &mut Share(0.0));
            selector.tcp_replaced(now, &proxy(1));
            now = selector.return_due(&proxy(1));
            selector.udp_opened(now, &proxy(1));
            returns.push(now);
            now = now + Duration::from_secs(1 << below(&mut rng, 18));
        }
        assert!(
            returns.windows(11).all(|it| it[10] - it[0] > STABLE_AFTER),
            "seed {seed}"
        );
    }
}

#[test]
fn schedules_are_bounded() {
    let mut selector = TransportSelector::default();
    for number in 0..SCHEDULES_MAX + 5 {
        selector.websocket_in_use(at(number as u64), &proxy(number), &mut Share(0.0));
    }
    assert_eq!(selector.schedules.len(), SCHEDULES_MAX);
    assert!(!selector.schedules.contains_key(&proxy(4)));
}

#[test]
fn silence_shortens_the_head_start_of_small_fleets() {
    let second = Duration::from_secs(1);
    for (spread, after, millis) in [(0, 0, 250), (4, 0, 2_000), (76, 0, 5_000), (0, 10, 5_000)] {
        let mut selector = TransportSelector::default();
        selector.udp_opened(Time::ZERO, &"proxy".parse().unwrap());
        selector.udp_silent(Time::ZERO, spread * second);
        let plan = selector.plan(Time::ZERO + after * second, None, 10 * second);
        assert_eq!(plan.head_start.as_millis(), millis);
    }
}

/// Opens a connection, and lets it fall silent, at each pair of seconds.
fn silence(selector: &mut TransportSelector, spread: u64, flows: &[(u64, u64)]) {
    for &(opened, silent) in flows {
        selector.udp_opened(at(opened), &proxy(1));
        selector.udp_flow_silent(at(silent), Duration::from_secs(spread), at(opened), 100_000);
    }
}

#[test]
fn only_silent_replacements_show_a_firewall() {
    for (what, spread, flows, expected) in [
        ("a firewall", 0, [(0, 5), (6, 10), (11, 15)], WebSocket),
        (
            "little traffic",
            0,
            [(0, 5), (6, 900), (901, 1800)],
            WebSocket,
        ),
        (
            "a large fleet",
            60,
            [(0, 5), (99, 105), (199, 205)],
            WebSocket,
        ),
        ("long outages", 0, [(0, 5), (99, 105), (199, 205)], Udp),
        ("one outage", 0, [(0, 5), (1, 6), (2, 7)], Udp),
        ("rare crashes", 0, [(0, 5), (6, 9_000), (9_001, 9_005)], Udp),
    ] {
        let mut selector = TransportSelector::default();
        silence(&mut selector, spread, &flows);
        assert_eq!(plan(&selector, flows[2].1).0, expected, "{what}");
    }
    let mut selector = TransportSelector::default();
    silence(&mut selector, 0, &[(0, 5), (6, 10)]);
    selector.udp_flow_answered();
    silence(&mut selector, 0, &[(11, 15)]);
    assert_eq!((plan(&selector, 15).0, selector.trial_bytes()), (Udp, None));
}

#[test]
fn trials_become_rare_and_one_more_cut_ends_a_return() {
    let (mut selector, mut now) = (TransportSelector::default(), at(15));
    silence(&mut selector, 0, &[(0, 5), (6, 10), (11, 15)]);
    assert_eq!(selector.trial_bytes(), Some(200_000));
    selector.websocket_in_use(now, &proxy(1), &mut Share(0.5));
    for minutes in [1, 10, 20, 40, 80, 160, 320, 360, 360] {
        now = now + Duration::from_mins(minutes);
        assert_eq!(selector.return_due(&proxy(1)), now);
        selector.return_started(now, &proxy(1), &mut Share(0.0));
        selector.tcp_replaced(now, &proxy(1));
    }
    selector.udp_opened(now, &proxy(1));
    assert!(!selector.is_udp_cut());
    selector.udp_flow_silent(now + Duration::from_mins(1), Duration::ZERO, now, u64::MAX);
    assert!(selector.is_udp_cut());
    assert_eq!(selector.trial_bytes(), Some(TRIAL_BYTES_MAX));
}
