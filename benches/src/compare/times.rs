//! The durations and sizes of a comparison.

use std::time::Duration;

use crate::loads::latency::Schedule;

/// The durations and sizes of a comparison.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Times {
    /// The time before a measurement begins.
    pub(crate) warm_up: Duration,
    pub(crate) bulk: Duration,
    pub(crate) latency: Duration,
    pub(crate) connections: Duration,
    /// The warm-up on the slow link, where congestion control needs longer.
    pub(crate) link_warm_up: Duration,
    pub(crate) link: Duration,
    /// The warm-up over a distance, where windows need many round trips to grow.
    pub(crate) distance_warm_up: Duration,
    pub(crate) distance: Duration,
    pub(crate) https: Duration,
    /// The duration of downloads over an ordinary link.
    pub(crate) ordinary: Duration,
    /// The duration of a download beside a few small requests.
    pub(crate) interactive: Duration,
    /// The duration of UDP packets over a link with packet loss.
    pub(crate) udp_loss: Duration,
    pub(crate) rounds: usize,
    /// No round starts if it would probably end after this time.
    pub(crate) rounds_time: Duration,
    pub(crate) idle_streams: &'static [usize],
    pub(crate) idle_agents: usize,
    pub(crate) loss_percents: &'static [u32],
}

impl Times {
    pub(crate) fn new(quick: bool) -> Self {
        if quick {
            Self {
                warm_up: Duration::from_millis(200),
                bulk: Duration::from_millis(700),
                latency: Duration::from_secs(1),
                connections: Duration::from_millis(700),
                link_warm_up: Duration::from_millis(1500),
                link: Duration::from_secs(4),
                distance_warm_up: Duration::from_secs(3),
                distance: Duration::from_secs(2),
                https: Duration::from_secs(1),
                ordinary: Duration::from_secs(2),
                interactive: Duration::from_secs(2),
                udp_loss: Duration::from_secs(4),
                rounds: 1,
                rounds_time: Duration::from_secs(60),
                idle_streams: &[1_000],
                idle_agents: 100,
                loss_percents: &[1],
            }
        } else {
            Self {
                warm_up: Duration::from_millis(300),
                bulk: Duration::from_secs(1),
                latency: Duration::from_millis(1500),
                connections: Duration::from_secs(1),
                link_warm_up: Duration::from_secs(2),
                link: Duration::from_secs(5),
                distance_warm_up: Duration::from_secs(4),
                distance: Duration::from_secs(6),
                https: Duration::from_millis(1500),
                ordinary: Duration::from_secs(3),
                interactive: Duration::from_secs(5),
                udp_loss: Duration::from_secs(8),
                rounds: 5,
                rounds_time: Duration::from_secs(320),
                idle_streams: &[1_000, 10_000],
                idle_agents: 1_000,
                loss_percents: &[0, 1, 3],
            }
        }
    }

    /// 1,000 requests per second.
    pub(crate) fn requests(&self) -> Schedule {
        Schedule {
            connections: 8,
            interval: Duration::from_millis(8),
            time: self.latency,
        }
    }

    /// Four times as many requests, so that code and data are still in the processor's caches.
    pub(crate) fn frequent_requests(&self) -> Schedule {
        let requests = self.requests();
        Schedule {
            interval: requests.interval / 4,
            ..requests
        }
    }

    /// 160 requests per second, on so many connections that each response arrives before the next request of its
    /// connection, unless packets are lost.
    pub(crate) fn link_requests(&self) -> Schedule {
        Schedule {
            connections: 40,
            interval: Duration::from_millis(250),
            time: self.link,
        }
    }
}
