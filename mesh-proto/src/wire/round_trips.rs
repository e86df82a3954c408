//! The round trips between a proxy and its peers, from which agents find the near proxies.

use std::time::Duration;

use super::{Connections, Ext, Members, OpenControl, Opened, ext, tags};
use crate::name::NodeName;

/// The most peers that are written and read.
const PEERS_MAX: usize = 256;

impl OpenControl {
    /// For a [check](Self::check_only) whose answer has the proxy's round trips, and which the proxy does not log.
    #[doc(hidden)]
    #[must_use]
    pub fn probe() -> Self {
        let mut open = Self::check_only();
        ext::set(&mut open.ext, tags::open_control::PROBE, &[]);
        open
    }

    /// Whether the sender has used [`Self::probe`].
    #[doc(hidden)]
    #[must_use]
    pub fn is_probe(&self) -> bool {
        self.is_check_only() && ext::get(&self.ext, tags::open_control::PROBE).is_some()
    }
}

impl Members {
    /// Adds the shortest round trips between the sender and its peers.
    #[doc(hidden)]
    #[must_use]
    pub fn with_round_trips(mut self, peers: &[(NodeName, Duration)]) -> Self {
        write(&mut self.ext, tags::members::ROUND_TRIPS, peers);
        self
    }

    /// Returns those round trips. `None` if the frame has none.
    #[doc(hidden)]
    #[must_use]
    pub fn round_trips(&self) -> Option<Vec<(NodeName, Duration)>> {
        ext::get(&self.ext, tags::members::ROUND_TRIPS)
            .map(|_| read(&self.ext, tags::members::ROUND_TRIPS))
    }
}

impl Opened {
    /// The answer to a [probe](OpenControl::probe).
    #[doc(hidden)]
    #[must_use]
    pub fn with_round_trips(mut self, peers: &[(NodeName, Duration)]) -> Self {
        write(&mut self.ext, tags::opened::ROUND_TRIPS, peers);
        self
    }

    /// Returns the round trips of that answer.
    #[doc(hidden)]
    #[must_use]
    pub fn round_trips(&self) -> Vec<(NodeName, Duration)> {
        read(&self.ext, tags::opened::ROUND_TRIPS)
    }
}

impl Connections {
    /// Sets whether the agent has failed over to far proxies.
    #[doc(hidden)]
    #[must_use]
    pub fn with_failover(mut self, has_failed_over: bool) -> Self {
        if has_failed_over {
            ext::set(&mut self.ext, tags::connections::FAILED_OVER, &[]);
        }
        self
    }

    /// Whether the agent has failed over to far proxies.
    #[doc(hidden)]
    #[must_use]
    pub fn has_failed_over(&self) -> bool {
        ext::get(&self.ext, tags::connections::FAILED_OVER).is_some()
    }
}

fn write(ext: &mut Ext, tag: u16, peers: &[(NodeName, Duration)]) {
    let word = |(name, time): &(NodeName, Duration)| {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        format!("{name}={micros}")
    };
    let words: Vec<String> = peers.iter().take(PEERS_MAX).map(word).collect();
    ext::set(ext, tag, words.join(" ").as_bytes());
}

/// Skips invalid words.
fn read(ext: &Ext, tag: u16) -> Vec<(NodeName, Duration)> {
    let peer = |word: &str| {
        let (name, micros) = word.split_once('=')?;
        let micros: u32 = micros.parse().ok()?;
        Some((name.parse().ok()?, Duration::from_micros(micros.into())))
    };
    let words = ext::get_words(ext, tag).take(PEERS_MAX);
    words.filter_map(peer).collect()
}
