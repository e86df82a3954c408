//! Shows whether a measurement over an emulated link has measured the link or the machine.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::tun::TunLink;

/// If the link's thread is busy for more than this part of the time, it may limit the rate.
const BUSY_PERCENT_MAX: f64 = 90.0;

/// If more packets than this are late, the link has had a jitter that its model lacks.
const LATE_PERCENT_MAX: f64 = 10.0;

/// The counters of a link and of the kernel at one time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkReading {
    at: Instant,
    busy: Duration,
    delivered: u64,
    late: u64,
    queue_drops: u64,
    device_drops: u64,
    socket_drops: u64,
}

/// What happened to the packets of a link during a measurement.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct LinkHealth {
    busy_percent: f64,
    late_percent: f64,
    /// Packets that the queue or the policer of the model has dropped.
    queue_drops: u64,
    /// Packets that the emulator has lost by itself, at a TUN device.
    device_drops: u64,
    /// Packets that have crossed the link, and met a full UDP socket.
    socket_drops: u64,
}

impl LinkReading {
    /// Reads the counters. `pids` are processes at both ends of the link.
    pub(crate) fn new(link: &TunLink, pids: &[u32]) -> anyhow::Result<Self> {
        let counts = link.counts();
        let (mut device_drops, mut socket_drops) = (counts.refused, 0);
        for (pid, device) in pids.iter().zip(link.devices()) {
            let read = |file| fs::read_to_string(format!("/proc/{pid}/net/{file}"));
            device_drops += send_drops(&read("dev")?, &device).context("no drops of the device")?;
            socket_drops += receive_buffer_errors(&read("snmp")?).context("no counters of UDP")?;
        }
        Ok(Self {
            at: Instant::now(),
            busy: link.busy(),
            delivered: counts.delivered,
            late: counts.late,
            queue_drops: counts.queue_drops,
            device_drops,
            socket_drops,
        })
    }

    pub(crate) fn since(&self, before: &Self) -> LinkHealth {
        let busy = self.busy.saturating_sub(before.busy);
        let delivered = (self.delivered - before.delivered).max(1);
        LinkHealth {
            busy_percent: 100.0 * busy.div_duration_f64(self.at - before.at),
            late_percent: 100.0 * (self.late - before.late) as f64 / delivered as f64,
            queue_drops: self.queue_drops - before.queue_drops,
            device_drops: self.device_drops - before.device_drops,
            socket_drops: self.socket_drops - before.socket_drops,
        }
    }
}

impl LinkHealth {
    /// The metrics for the report.
    pub(crate) fn values(&self) -> [(&'static str, f64); 5] {
        [
            ("emulator_percent", self.busy_percent),
            ("late_percent", self.late_percent),
            ("queue_drops", self.queue_drops as f64),
            ("device_drops", self.device_drops as f64),
            ("socket_drops", self.socket_drops as f64),
        ]
    }

    /// Returns a note for the report, if the machine was too busy for the measurement that `name` describes.
    pub(crate) fn disturbance(&self, name: &str) -> Option<String> {
        let cause = if self.device_drops > 0 {
            format!("the emulator lost {} packets", self.device_drops)
        } else if self.busy_percent > BUSY_PERCENT_MAX {
            "the emulator was always busy".to_owned()
        } else if self.late_percent > LATE_PERCENT_MAX {
            let percent = self.late_percent;
            format!("the emulator delivered {percent:.0} % of the packets late")
        } else if self.socket_drops > 0 {
            let packets = self.socket_drops;
            format!("a receiver fell behind, and its socket dropped {packets} packets")
        } else {
            return None;
        };
        Some(format!(
            "Disturbed: {name}: {cause}. Repeat it on an idle or faster machine."
        ))
    }
}

/// Finds the packets that a device has not sent, in the text of `/proc/net/dev`.
fn send_drops(text: &str, device: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.split_once(':'));
    let (_, numbers) = lines.find(|(name, _)| name.trim() == device)?;
    // Eight numbers for received packets, then bytes, packets, errors and drops.
    numbers.split_whitespace().nth(11)?.parse().ok()
}

/// Finds the packets that full UDP sockets have dropped, in the text of `/proc/net/snmp`.
fn receive_buffer_errors(text: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with("Udp:"));
    let (names, numbers) = (lines.next()?, lines.next()?);
    let mut counters = names.split_whitespace().zip(numbers.split_whitespace());
    let (_, number) = counters.find(|(name, _)| *name == "RcvbufErrors")?;
    number.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counters_of_the_kernel_are_found() {
        let devices = "    lo: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n\
                       mb7t0: 0 0 0 4 0 0 0 0 9000 6 0 25 0 0 0 0\n";
        assert_eq!(send_drops(devices, "mb7t0"), Some(25));
        assert_eq!(send_drops(devices, "mb7t1"), None);
        let protocols = "Udp: InDatagrams NoPorts InErrors OutDatagrams RcvbufErrors SndbufErrors\n\
                         Udp: 900 1 766 400 765 0\n";
        assert_eq!(receive_buffer_errors(protocols), Some(765));
    }

    #[test]
    fn only_faults_outside_the_model_are_disturbances() {
        let good = LinkHealth {
            busy_percent: 50.0,
            late_percent: 1.0,
            queue_drops: 5_000,
            device_drops: 0,
            socket_drops: 0,
        };
        assert_eq!(good.disturbance("node"), None);
        let note = |change: fn(&mut LinkHealth)| {
            let mut health = good;
            change(&mut health);
            health.disturbance("node").unwrap()
        };
        assert!(note(|health| health.device_drops = 3).contains("lost 3 packets"));
        assert!(note(|health| health.busy_percent = 95.0).contains("always busy"));
        assert!(note(|health| health.late_percent = 30.0).contains("30 % of the packets late"));
        assert!(note(|health| health.socket_drops = 7).contains("dropped 7 packets"));
    }
}
