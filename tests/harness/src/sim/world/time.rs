//! Virtual time, and the wall clocks of a world.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use node::clock::WallClock;
use tokio::time::Instant;

use super::{NodeId, World};
use crate::Result;

/// The maximum time to wait for a condition, in virtual time.
const PATIENCE: Duration = Duration::from_secs(600);

/// The interval between two checks of a condition, in virtual time.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl World {
    /// Returns the virtual time since the start of the scenario.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Runs the simulation for this virtual time.
    pub async fn run_for(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Runs the simulation until `condition` returns `true`.
    ///
    /// # Errors
    /// After ten virtual minutes.
    pub async fn until(&self, what: &str, condition: impl FnMut(&Self) -> bool) -> Result {
        self.within(PATIENCE, what, condition).await.map(drop)
    }

    /// Runs the simulation until `condition` returns `true`, and returns the virtual time that this took.
    ///
    /// # Errors
    /// After the virtual time `bound`.
    pub async fn within(
        &self,
        bound: Duration,
        what: &str,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result<Duration> {
        let started = Instant::now();
        while !condition(self) {
            if started.elapsed() >= bound {
                bail!("waited {bound:?} of virtual time for: {what}");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(started.elapsed())
    }

    /// Sets the error of a node's wall clock, in seconds. Virtual time is not affected.
    pub fn set_clock_off(&self, node: NodeId, seconds: i64) {
        self.nodes[node.index].clock.set(seconds);
    }

    /// Advances the wall clocks of all nodes, including those that start later. Virtual time is not affected.
    pub fn skip_time(&self, time: Duration) {
        self.clock.skip(time);
    }

    /// Returns the time of a correct wall clock, in Unix seconds.
    #[must_use]
    pub fn unix_time(&self) -> i64 {
        self.wall_clock().unix_seconds().cast_signed()
    }

    /// Returns a correct wall clock.
    #[must_use]
    pub fn wall_clock(&self) -> WallClock {
        WallClock::of(Arc::new(self.clock.for_host()))
    }
}
