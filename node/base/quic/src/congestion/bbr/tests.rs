//! Single rules of the controller. `tests/simulated/quic/links.rs` tests it on whole links.

use super::*;

const MTU: u64 = 1_000;
const RTT: Duration = Duration::from_millis(50);

/// The packets that the path holds.
const CAPACITY: u64 = 500;

fn ack(bytes: u64, sent: Instant) -> Ack {
    Ack {
        bytes,
        first_sent: sent,
        last_sent: sent,
    }
}

/// Returns the packets that the path holds according to the model.
fn capacity(bbr: &Bbr) -> u64 {
    (bbr.path.bytes_in(RTT) / MTU as f64).round() as u64
}

/// Sends `packets` through a path with an unlimited queue, and returns how many may leave in the next round trip.
fn send(bbr: &mut Bbr, now: &mut Instant, packets: u64, is_app_limited: bool) -> u64 {
    let rtt = RTT.mul_f64((packets as f64 / CAPACITY as f64).max(1.0));
    for _ in 0..packets {
        *now += rtt / packets as u32;
        bbr.acknowledged(
            *now,
            ack(MTU, *now - rtt),
            ((packets - 1) * MTU) as f64,
            is_app_limited,
        );
    }
    let paced = bbr
        .pace
        .map_or(u64::MAX, |pace| (pace * RTT.as_secs_f64()) as u64);
    bbr.window().min(paced) / MTU
}

/// Returns a controller that has found the path's rate, and the time.
fn settled() -> (Bbr, Instant) {
    let mut now = tokio::time::Instant::now().into_std();
    let (mut bbr, mut window) = (Bbr::new(now, MTU as f64, Arc::default()), 10);
    for _ in 0..30 {
        window = send(&mut bbr, &mut now, window, false);
    }
    assert_eq!((capacity(&bbr), bbr.search.is_some()), (CAPACITY, false));
    (bbr, now)
}

#[test]
fn only_the_first_losses_of_a_small_search_may_be_late_packets() {
    for (packets, expected) in [(20, [true, true, true, false]), (200, [false; 4])] {
        let mut now = tokio::time::Instant::now().into_std();
        let mut bbr = Bbr::new(now, MTU as f64, Arc::default());
        let searches = [1, 2, 3, 4].map(|step| {
            let (sent, delivered) = (now, step * packets / 2 * MTU);
            now += RTT;
            bbr.on_congestion_event(now, sent, false, delivered);
            bbr.acknowledged(now, ack(delivered, sent), delivered as f64, false);
            bbr.search.is_some()
        });
        assert_eq!(searches, expected, "{packets}");
    }
}

#[test]
fn keepalives_keep_the_window() {
    let (mut bbr, mut now) = settled();
    for _ in 0..100 {
        now += Duration::from_secs(5);
        let window = send(&mut bbr, &mut now, 1, true);
        assert!(window >= CAPACITY, "{window}");
    }
}

#[test]
fn marks_take_the_sender_below_the_capacity() {
    let (mut bbr, mut now) = settled();
    let mut window = bbr.window() / MTU;
    let windows = [(); 2 * CYCLE_ROUNDS as usize].map(|()| {
        bbr.on_congestion_event(now, now, false, 0);
        window = send(&mut bbr, &mut now, window, false);
        window
    });
    // The mean of a cycle, because one of its rounds is a probe.
    let mean = windows[CYCLE_ROUNDS.into()..].iter().sum::<u64>() / u64::from(CYCLE_ROUNDS);
    assert!(mean < CAPACITY * 9 / 10, "{windows:?}");
}

#[test]
fn a_pause_after_a_delayed_burst_is_no_rate() {
    let (mut bbr, mut now) = settled();
    for _ in 0..2 {
        now += Duration::from_secs(60);
        bbr.acknowledged(now, ack(4 * MTU, now - 8 * RTT), 0.0, true);
    }
    assert_eq!(capacity(&bbr), CAPACITY);
}

#[test]
fn lost_keepalives_set_no_ceiling() {
    let (mut bbr, mut now) = settled();
    for _ in 0..100 {
        now += Duration::from_secs(5);
        bbr.on_congestion_event(now, now, false, 50);
        bbr.acknowledged(now, ack(50, now - 2 * RTT), 0.0, true);
    }
    assert!(bbr.ceiling.bytes().is_infinite(), "{bbr:?}");
}

#[test]
fn a_mark_in_the_handshake_does_not_end_the_search() {
    let mut now = tokio::time::Instant::now().into_std();
    let mut bbr = Bbr::new(now, MTU as f64, Arc::default());
    bbr.on_congestion_event(now, now, false, 0);
    for _ in 0..3 {
        send(&mut bbr, &mut now, 1, true);
    }
    assert!(bbr.search.is_some());
}

#[test]
fn an_outage_starts_anew() {
    let (mut bbr, now) = settled();
    bbr.on_congestion_event(now, now, true, MTU);
    assert_eq!(bbr.window(), INITIAL_WINDOW_BYTES);
}

#[test]
fn a_path_that_drops_almost_everything_lowers_the_rate() {
    let (mut bbr, mut now) = settled();
    for _ in 0..4 {
        bbr.on_congestion_event(now, now, false, 100 * MTU);
        send(&mut bbr, &mut now, 1, true);
    }
    assert!(capacity(&bbr) < CAPACITY / 2, "{bbr:?}");
}

#[test]
fn short_transfers_do_not_burst_into_a_queue_that_has_overflowed() {
    let gains = [(1, 20), (CAPACITY / 2, 20), (CAPACITY / 2, 300)].map(|(lost, keepalives)| {
        let (mut bbr, mut now) = settled();
        bbr.on_congestion_event(now, now, false, lost * MTU);
        for _ in 0..keepalives {
            now += Duration::from_secs(5);
            send(&mut bbr, &mut now, 1, true);
        }
        bbr.pacing_gain(0.0)
    });
    assert_eq!(gains, [BURST_GAIN, PROBING_GAIN, BURST_GAIN]);
}

#[test]
fn only_a_loss_behind_a_short_queue_sets_a_ceiling() {
    for (what, percent, lost, expected) in [
        ("random", 100, 1, false),
        ("a fade", 100, CAPACITY / 2, false),
        ("a short queue", 120, 1, true),
        ("a deep queue", 190, 1, false),
    ] {
        let (mut bbr, mut now) = settled();
        for round in 0..7 {
            if round == 4 {
                bbr.on_congestion_event(now, now, false, lost * MTU);
            }
            send(&mut bbr, &mut now, CAPACITY * percent / 100, false);
        }
        let found = (bbr.has_low_ceiling(), bbr.pace.is_none());
        assert_eq!(found, (expected, expected), "{what}");
    }
}

#[test]
fn a_collapse_counts_once_and_not_soon_after_a_backoff() {
    let (mut bbr, now) = settled();
    let window = bbr.steady_window();
    bbr.ceiling.lower(now, window, Overflow::OwnLoss);
    let mut round = Round::new(now);
    round.delivered = CAPACITY * MTU;
    for (calm_rounds, expected) in [(CYCLE_ROUNDS, Some(Overflow::OtherYielded)), (1, None)] {
        for _ in 0..10 {
            bbr.path.add_quickest(RTT * 3 / 2);
        }
        bbr.path.add_quickest(RTT);
        bbr.calm_rounds = calm_rounds;
        assert_eq!(bbr.overflow(&round), expected, "{calm_rounds} calm rounds");

        // The rounds of a drain do not measure the queue again.
        bbr.calm_rounds = CYCLE_ROUNDS;
        assert_eq!(bbr.overflow(&round), None, "{calm_rounds} calm rounds");
    }
}

#[test]
fn a_standing_queue_outlasts_the_packets_that_were_sent_in_a_drain() {
    let (mut bbr, mut now) = settled();
    for _ in 0..2 {
        bbr.path.add_quickest(RTT * 3 / 2);
    }
    assert!(bbr.path.has_standing_queue());
    bbr.path.begin_drain(now);
    while bbr.path.has_drained_since(now) {
        now += Duration::from_millis(1);
        bbr.path.acknowledged(now, now - RTT, false);
    }

    let has_queue = [now - RTT, now].map(|first_sent| {
        let mut round = Round::new(first_sent + RTT);
        round.previous_last_sent = first_sent;
        (round.quickest, round.slowest) = (RTT, RTT * 3 / 2);
        bbr.round_ended(round.began + RTT, &round);
        bbr.path.has_standing_queue()
    });
    assert_eq!(has_queue, [true, false]);
}

#[test]
fn a_burst_of_losses_in_a_short_response_keeps_the_rate() {
    let (mut bbr, mut now) = settled();
    for lost in [1, 1, 6, 6, 6] {
        now += Duration::from_secs(1);
        bbr.on_congestion_event(now, now, false, lost * MTU);
        send(&mut bbr, &mut now, 10, true);
    }
    assert_eq!(capacity(&bbr), CAPACITY);
}

#[test]
fn the_overflow_of_a_search_sets_no_ceiling() {
    let (mut bbr, mut now) = settled();
    for round in 0..7 {
        if round == 4 {
            bbr.search = Some(Search::default());
            bbr.on_congestion_event(now, now, false, CAPACITY / 2 * MTU);
        }
        send(&mut bbr, &mut now, CAPACITY * 120 / 100, false);
    }
    assert!(
        bbr.search.is_none() && bbr.ceiling.bytes().is_infinite(),
        "{bbr:?}"
    );
}
