use super::PacketTransport::{Udp, WebSocket};
use super::*;
use crate::rng::SeededRng;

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
        let (mut selector, mut rng) = (TransportSelector::default(), SeededRng::new(seed));
        let (mut now, mut returns) = (at(0), Vec::new());
        for _ in 0..60 {
            selector.websocket_in_use(now, &proxy(1), &mut Share(0.0));
            selector.tcp_replaced(now, &proxy(1));
            now = selector.return_due(&proxy(1));
            selector.udp_opened(now, &proxy(1));
            returns.push(now);
            now = now + Duration::from_secs(1 << rng.below(18));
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
