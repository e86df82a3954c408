//! Links as agents have them. The simulator and the benchmarks use the same ones, in both directions.

use std::time::Duration;

use super::link::Link;

const MS: Duration = Duration::from_millis(1);

/// A kind of link.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The name in tables and on the command line.
    pub name: &'static str,
    /// The link during the handshake.
    pub first: Link,
    /// The link from [`Self::CHANGES_AFTER`] on.
    pub then: Link,
}

impl Profile {
    /// The time from the handshake until a link changes.
    pub const CHANGES_AFTER: Duration = Duration::from_secs(2);

    /// Returns all profiles.
    #[must_use]
    pub fn all() -> Vec<Self> {
        vec![
            Self::steady("radio", line(40, 50, 800).batching(30 * MS).lossy(0.005)),
            Self::steady("wifi", line(4, 100, 300).batching(8 * MS).lossy(0.01)),
            Self {
                name: "rerouted",
                first: line(20, 100, 1_000).lossy(0.005),
                then: line(80, 100, 1_000).lossy(0.005),
            },
            Self::steady("home", line(20, 20, 600)),
            Self::steady("thin", line(100, 1, 100)),
            Self::steady("shallow", line(50, 200, 20)),
            Self::steady(
                "policer",
                Link::latency(20 * MS).policed(50_000_000, 60_000),
            ),
            Self::steady("satellite", line(600, 20, 1_500).lossy(0.005)),
            Self::steady("bursts", line(40, 50, 250).lossy(0.01).in_bursts(10)),
            Self::steady("reordering", line(50, 200, 1_250).reordering(0.02)),
            Self::steady("bonded", line(30, 10, 125).bonded(10 * MS)),
            Self::steady(
                "scattered",
                line(30, 50, 400).reordering(1.0).late_by(10 * MS),
            ),
            Self::steady(
                "stragglers",
                line(30, 50, 400).reordering(0.01).late_by(200 * MS),
            ),
            Self {
                name: "slowed",
                first: line(20, 50, 600),
                then: line(20, 5, 600),
            },
            Self::steady("lossy", line(50, 200, 1_250).lossy(0.03)),
            Self::steady("short-queue", line(40, 50, 60)),
            Self::steady("short-jitter", line(40, 50, 60).batching(2 * MS)),
            Self::steady("campus", line(4, 500, 250)),
        ]
    }

    /// Returns the profile with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::all().into_iter().find(|profile| profile.name == name)
    }

    /// Returns the profile of a link that does not change.
    #[must_use]
    pub fn steady(name: &'static str, link: Link) -> Self {
        Self {
            name,
            first: link.clone(),
            then: link,
        }
    }
}

fn line(rtt_millis: u32, mbit_per_second: u64, queue_kilobytes: usize) -> Link {
    Link::latency(rtt_millis * MS / 2).limited(mbit_per_second * 1_000_000, queue_kilobytes * 1000)
}
