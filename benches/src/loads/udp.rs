//! Numbered UDP packets, which the service echoes.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep_until, timeout};

use super::CONNECT_PATIENCE;
use super::latency::Latencies;

/// The number of packets in flight, of all flows together. So many of 1,200 bytes fit into a default socket buffer.
const IN_FLIGHT: u64 = 64;

/// After this time without an answer, the packets in flight are considered lost.
const SILENCE: Duration = Duration::from_millis(100);

/// The interval at which the first packets of a flow are repeated.
const RETRY: Duration = Duration::from_millis(500);

/// How long answers are awaited after the last packet of a schedule.
const OVERTIME: Duration = Duration::from_secs(2);

/// The result of [`rate`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rate {
    pub(crate) answers_per_s: f64,
    pub(crate) unanswered_percent: f64,
}

/// Sends packets of `bytes` bytes as fast as they are answered.
pub(crate) async fn rate(
    entry: SocketAddr,
    flows: u64,
    bytes: usize,
    warm_up: Duration,
    time: Duration,
) -> anyhow::Result<Rate> {
    let mut opened = Vec::new();
    for _ in 0..flows {
        opened.push(Flow::open(entry, bytes).await?);
    }
    let begin = Instant::now() + warm_up;
    let mut tasks = JoinSet::new();
    for flow in opened {
        tasks.spawn(flow.saturate(IN_FLIGHT / flows, begin..begin + time));
    }
    let (mut sent, mut answered) = (0_u64, 0);
    while let Some(counts) = tasks.join_next().await {
        let counts = counts??;
        sent += counts.sent;
        answered += counts.answered;
    }
    ensure!(answered > 0, "no packet was answered");
    Ok(Rate {
        answers_per_s: answered as f64 / time.as_secs_f64(),
        unanswered_percent: sent.saturating_sub(answered) as f64 * 100.0 / sent as f64,
    })
}

/// The result of [`Flow::paced`].
#[derive(Debug)]
pub(crate) struct RoundTrips {
    pub(crate) answered: Latencies,
    pub(crate) unanswered_percent: f64,
}

/// A client's socket. All its packets have one size, and begin with their number.
#[derive(Debug)]
pub(crate) struct Flow {
    socket: UdpSocket,
    packet: Vec<u8>,
    /// Has one byte more than a packet, so that a longer answer is noticed.
    answer: Vec<u8>,
    next_number: u64,
}

impl Flow {
    /// Completes two exchanges: the first opens the flow, and the second takes the path of an open one.
    pub(crate) async fn open(entry: SocketAddr, bytes: usize) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
        socket.connect(entry).await?;
        let mut flow = Self {
            socket,
            packet: vec![0x11; bytes],
            answer: vec![0; bytes + 1],
            next_number: 0,
        };
        for _ in 0..2 {
            timeout(CONNECT_PATIENCE, flow.exchange())
                .await
                .context("no answer")??;
        }
        Ok(flow)
    }

    /// Sends a packet in each `period`, and measures those after the first `warm_up`. Sending never waits for an
    /// answer, so a stall counts for all packets that it delays.
    pub(crate) async fn paced(
        mut self,
        period: Duration,
        warm_up: Duration,
        time: Duration,
    ) -> anyhow::Result<RoundTrips> {
        let packets = |time: Duration| time.div_duration_f64(period).round() as u64;
        let first = self.next_number + packets(warm_up);
        let measured = first..first + packets(time);
        let end = Instant::now() + warm_up + time + OVERTIME;
        let mut ticks = interval(period);
        let mut unanswered = HashMap::new();
        let mut answered = Latencies::new()?;
        while self.next_number < measured.end || !unanswered.is_empty() {
            let is_sending = self.next_number < measured.end;
            tokio::select! {
                _ = ticks.tick(), if is_sending => {
                    if measured.contains(&self.next_number) {
                        unanswered.insert(self.next_number, Instant::now());
                    }
                    self.send().await?;
                }
                number = self.receive() => {
                    if let Some(sent_at) = unanswered.remove(&number?) {
                        answered.record(sent_at.elapsed())?;
                    }
                }
                () = sleep_until(end), if !is_sending => break,
            }
        }
        ensure!(answered.count() > 0, "no packet was answered");
        Ok(RoundTrips {
            answered,
            unanswered_percent: unanswered.len() as f64 * 100.0 / packets(time) as f64,
        })
    }

    /// Keeps `size` packets in flight until the end of `measured`, and counts those that were sent during it.
    async fn saturate(mut self, size: u64, measured: Range<Instant>) -> anyhow::Result<Counts> {
        let mut window = Window {
            oldest: self.next_number,
        };
        let mut first_measured = u64::MAX;
        let mut answered = 0;
        loop {
            let now = Instant::now();
            if now >= measured.start {
                first_measured = first_measured.min(self.next_number);
            }
            if now < measured.end {
                while window.in_flight(self.next_number) < size {
                    self.send().await?;
                }
            } else if window.in_flight(self.next_number) == 0 {
                let sent = self.next_number - first_measured;
                return Ok(Counts { sent, answered });
            }
            match timeout(SILENCE, self.receive()).await {
                Ok(number) => {
                    let number = number?;
                    answered += u64::from(number >= first_measured);
                    window.release_through(number);
                }
                Err(_) => window.release_through(self.next_number - 1),
            }
        }
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        loop {
            self.send().await?;
            if let Ok(received) = timeout(RETRY, self.receive()).await {
                return received.map(drop);
            }
        }
    }

    async fn send(&mut self) -> anyhow::Result<()> {
        let number = self.packet.first_chunk_mut();
        *number.context("a packet needs room for its number")? = self.next_number.to_be_bytes();
        self.socket.send(&self.packet).await?;
        self.next_number += 1;
        Ok(())
    }

    /// Returns the number of the next answer. Cancel safe.
    async fn receive(&mut self) -> anyhow::Result<u64> {
        let (bytes, expected) = (self.socket.recv(&mut self.answer).await?, self.packet.len());
        ensure!(
            bytes == expected,
            "an answer has {bytes} bytes instead of {expected}"
        );
        let number = self.answer.first_chunk().copied().map(u64::from_be_bytes);
        number
            .filter(|number| *number < self.next_number)
            .context("an answer has the number of no packet")
    }
}

#[derive(Debug)]
struct Counts {
    sent: u64,
    answered: u64,
}

/// The packets of a flow that are in flight.
#[derive(Debug)]
struct Window {
    oldest: u64,
}

impl Window {
    fn in_flight(&self, next_number: u64) -> u64 {
        next_number - self.oldest
    }

    /// Releases a packet and all earlier ones, so that lost packets do not shrink the window.
    fn release_through(&mut self, number: u64) {
        self.oldest = self.oldest.max(number + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_late_packets_leave_the_window() {
        for (answers, in_flight) in [(&[][..], 8), (&[0, 1], 6), (&[5], 2), (&[5, 2], 2)] {
            let mut window = Window { oldest: 0 };
            for number in answers {
                window.release_through(*number);
            }
            assert_eq!(window.in_flight(8), in_flight, "{answers:?}");
        }
    }

    #[tokio::test]
    async fn unanswered_packets_are_counted_apart_from_round_trips() {
        let service = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let entry = service.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut packet = [0; 8];
            while let Ok((_, from)) = service.recv_from(&mut packet).await {
                if u64::from_be_bytes(packet) % 4 != 3 {
                    service.send_to(&packet, from).await.unwrap();
                }
            }
        });
        let flow = Flow::open(entry, 8).await.unwrap();
        let ms = Duration::from_millis;
        let trips = flow.paced(ms(1), ms(10), ms(40)).await.unwrap();
        assert_eq!(trips.answered.count(), 30);
        assert_eq!(trips.unanswered_percent, 25.0);
    }
}
