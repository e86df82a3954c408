use quinn::{Dir, Side};

use super::*;

const MS: Duration = Duration::from_millis(1);
const RTT: Duration = Duration::from_millis(20);

/// A full packet, and the time that it takes at 100 Mbit/s.
const FULL: usize = 1452;
const GAP: Duration = Duration::from_micros(120);

/// The receiving side of a connection, which calls a coalescer as the driver does.
struct Receiver {
    coalescer: Coalescer,
    now: Instant,
    rtt: Duration,
    window_bytes: usize,
    number: u64,
    acknowledgements: usize,
    woken: Vec<u64>,
}

impl Receiver {
    fn new(rtt: Duration) -> Self {
        let now = tokio::time::Instant::now().into_std();
        Self {
            coalescer: Coalescer::new(now),
            now,
            rtt,
            window_bytes: 2 << 20,
            number: 0,
            acknowledgements: 0,
            woken: Vec::new(),
        }
    }

    /// Returns a receiver in the middle of a download on stream 0, whose reader has just read everything.
    fn in_bulk(rtt: Duration) -> Self {
        let mut receiver = Self::new(rtt);
        receiver.take_turns(1, 2500);
        receiver.packet(FULL - 1, &[0]);
        receiver.acknowledgements = 0;
        receiver.woken.clear();
        receiver
    }

    fn wake(&mut self, id: Option<StreamId>) {
        self.woken.extend(id.map(StreamId::index));
    }

    fn wake_ready(&mut self) {
        while let id @ Some(_) = self.coalescer.pop_ready() {
            self.wake(id);
        }
    }

    fn serve(&mut self) {
        self.acknowledgements += 1;
        self.coalescer.served(self.now, self.rtt);
        self.wake_ready();
    }

    fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(due) = self.coalescer.due().filter(|due| *due <= until) {
            self.now = due;
            self.serve();
        }
        self.now = until;
    }

    fn packet(&mut self, bytes: usize, streams: &[u64]) {
        self.wait(GAP);
        self.coalescer.begin_packet(self.now, bytes);
        self.coalescer.numbered(self.number);
        self.number += 1;
        for index in streams {
            let id = StreamId::new(Side::Client, Dir::Bi, *index);
            let ended = self.coalescer.readable(id);
            self.wake(ended);
        }
        let filled = self.coalescer.end_packet(self.now, self.window_bytes);
        self.wake(filled);
        self.wake_ready();
        if self.coalescer.take_urgent() {
            self.serve();
        }
    }

    /// Receives full packets of so many streams in turn.
    fn take_turns(&mut self, streams: u64, packets: u64) {
        for packet in 0..packets {
            self.packet(FULL, &[packet % streams]);
        }
    }
}

#[test]
fn bulk_data_is_acknowledged_and_read_in_batches() {
    // 900 packets take 108 ms.
    for (rtt, streams, acknowledgements, reads) in [
        (RTT, 1, 37, 20),
        (RTT, 32, 37, 160),
        (8 * MS, 1, 56, 20),
        (3 * MS, 1, 900, 900),
    ] {
        let mut receiver = Receiver::in_bulk(rtt);
        receiver.take_turns(streams, 900);
        let found = (receiver.acknowledgements, receiver.woken.len());
        assert_eq!(found, (acknowledgements, reads), "{rtt:?}, {streams}");
    }
}

#[test]
fn nothing_waits_without_bulk_data() {
    let mut after_a_pause = Receiver::in_bulk(RTT);
    after_a_pause.wait(2 * PERIOD);
    for mut receiver in [Receiver::new(RTT), after_a_pause] {
        receiver.acknowledgements = 0;
        receiver.take_turns(1, 100);
        assert_eq!(
            (receiver.acknowledgements, receiver.woken.len()),
            (100, 100)
        );
    }
}

#[test]
fn nothing_waits_while_the_sender_searches() {
    let mut receiver = Receiver::new(RTT);
    receiver.take_turns(1, 2000);
    assert_eq!(
        (receiver.acknowledgements, receiver.woken.len()),
        (2000, 2000)
    );
}

#[test]
fn the_end_of_a_message_does_not_wait() {
    // A small message before the download's data; the end of the download, and the start of another; a short packet.
    for (bytes, streams, woken) in [
        (FULL, &[1, 0][..], &[1][..]),
        (FULL, &[0, 1], &[0]),
        (FULL - 1, &[0, 1], &[0, 1]),
    ] {
        let mut receiver = Receiver::in_bulk(RTT);
        receiver.take_turns(1, 3);
        receiver.packet(bytes, streams);
        assert_eq!(receiver.woken, woken);
        assert_eq!(receiver.acknowledgements, usize::from(bytes < FULL));
    }
}

#[test]
fn a_message_that_ends_with_its_packet_is_read_when_it_misses_its_turn() {
    let mut receiver = Receiver::in_bulk(RTT);
    for stream in [0, 1, 0] {
        receiver.packet(FULL, &[stream]);
    }
    assert_eq!(receiver.woken, [0; 0]);
    receiver.packet(FULL, &[0]);
    assert_eq!(receiver.woken, [1]);
}

#[test]
fn nothing_stays_unread_when_the_packets_stop() {
    let mut receiver = Receiver::in_bulk(RTT);
    receiver.take_turns(3, 6);
    receiver.wait(ACK_WAIT_MAX);
    assert_eq!(receiver.woken, [0, 1, 2]);
    assert_eq!(receiver.coalescer.due(), None);
}

#[test]
fn a_small_window_is_not_used_up() {
    let mut receiver = Receiver::in_bulk(RTT);
    receiver.window_bytes = 64 << 10;
    receiver.take_turns(1, 60);
    assert_eq!(receiver.woken.len(), 10);
}

#[test]
fn the_waiting_readers_are_bounded() {
    let mut receiver = Receiver::in_bulk(RTT);
    for index in 0..1000 {
        receiver.now -= GAP;
        receiver.packet(FULL, &[index]);
    }
    assert_eq!(receiver.woken.len(), 1000 - HELD_MAX);
}

#[test]
fn a_message_beside_datagrams_is_read_with_the_next_packet() {
    let mut receiver = Receiver::in_bulk(RTT);
    receiver.packet(FULL, &[1]);
    receiver.packet(FULL, &[]);
    assert_eq!(receiver.woken, [1]);
}

#[test]
fn acknowledgements_do_not_wait_after_losses() {
    // Each loss is followed by 1,000 packets, which take 120 ms.
    for (lost, times, is_immediate) in [
        (1, 10, [false, false, false]),
        (LOST_PACKETS_MIN, 2, [true, false, false]),
        (LOST_PACKETS_MIN, 4, [true, true, false]),
    ] {
        let mut receiver = Receiver::in_bulk(RTT);
        for _ in 0..times {
            receiver.number += lost;
            receiver.take_turns(1, 1000);
        }

        let found = [Duration::ZERO, SHORT_MEMORY, LONG_MEMORY].map(|time| {
            receiver.take_turns(1, time.div_duration_f64(GAP) as u64);
            receiver.acknowledgements = 0;
            receiver.take_turns(1, 100);
            receiver.acknowledgements == 100
        });
        assert_eq!(found, is_immediate, "{times} times {lost}");
    }
}
