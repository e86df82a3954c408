//! Continuous dials from random proxies to random agents.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, Running, World, echoes};
use node::Dialer;
use rand::RngExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::large_fleet::fleet::SECOND;

/// The default of `proxy.dial_deadline`, and a margin for tokio's timers and the last hop.
const DIAL_DEADLINE: Duration = Duration::from_millis(10_100);

/// A stream is broken if a few bytes do not return within this time.
const ECHO_DEADLINE: Duration = Duration::from_secs(20);

/// The result of a dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ended {
    /// The agent's echo service answered.
    Reached,
    /// The dial was refused for this reason.
    Refused(&'static str),
    /// The stream was open, then failed.
    Broke,
}

struct Dial {
    way: String,
    /// [`Load::faults`] at its start, if the fleet was calm then.
    calm_after: Option<u32>,
    took: Duration,
    ended: Ended,
    why: String,
}

/// The running dials, and the results of the others.
pub(crate) struct Load {
    rng: StdRng,
    running: JoinSet<Result<Dial>>,
    /// The number of faults that have begun. A short one can begin and end during one dial.
    pub(crate) faults: u32,
    pub(crate) ended: BTreeMap<Ended, u64>,
    pub(crate) longest: Duration,
}

impl Load {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed ^ 0x6c6f_6164),
            running: JoinSet::new(),
            faults: 0,
            ended: BTreeMap::new(),
            longest: Duration::ZERO,
        }
    }

    /// Starts `count` dials. A dial must succeed if the fleet is `calm` from its start to its end.
    pub(crate) fn begin(
        &mut self,
        world: &World,
        (proxies, agents): (&[NodeId], &[(NodeId, Running)]),
        count: usize,
        calm: bool,
    ) -> Result {
        for _ in 0..count {
            let (Some(proxy), Some((agent, echo))) =
                (proxies.choose(&mut self.rng), agents.choose(&mut self.rng))
            else {
                continue;
            };
            let dialer = world.proxy(*proxy)?.dialer(world.name(*agent))?;
            let way = format!("{} through {}", world.name(*agent), world.name(*proxy));
            let wait = Duration::from_millis(self.rng.random_range(0..200));
            let calm_after = calm.then_some(self.faults);
            self.running
                .spawn(dial(dialer, echo.rule(), way, calm_after, wait));
        }
        Ok(())
    }

    /// Checks the dials that have ended.
    pub(crate) fn check(&mut self, calm: bool) -> Result {
        while let Some(dial) = self.running.try_join_next() {
            self.count(dial??, calm)?;
        }
        Ok(())
    }

    /// Waits for all running dials.
    pub(crate) async fn finish(&mut self) -> Result {
        while let Some(dial) = self.running.join_next().await {
            self.count(dial??, false)?;
        }
        Ok(())
    }

    fn count(&mut self, dial: Dial, calm: bool) -> Result {
        let Dial {
            way,
            calm_after,
            took,
            ended,
            why,
        } = dial;
        *self.ended.entry(ended).or_default() += 1;
        self.longest = self.longest.max(took);
        ensure!(took <= DIAL_DEADLINE, "the dial to {way} took {took:?}");
        ensure!(
            !(calm && calm_after == Some(self.faults)) || ended == Ended::Reached,
            "without a fault, the dial to {way} ended as {ended:?}: {why}"
        );
        Ok(())
    }

    /// The number of dials with the result `ended`, and the number of all dials.
    pub(crate) fn count_of(&self, ended: Ended) -> (u64, u64) {
        let all = self.ended.values().sum();
        (self.ended.get(&ended).copied().unwrap_or(0), all)
    }
}

async fn dial(
    dialer: Dialer,
    target: String,
    way: String,
    calm_after: Option<u32>,
    wait: Duration,
) -> Result<Dial> {
    tokio::time::sleep(wait).await;
    let started = Instant::now();
    // Without this timeout, a dial that never ends would not be detected.
    let dialled = tokio::time::timeout(DIAL_DEADLINE + SECOND, dialer.dial(&target)).await;
    let took = started.elapsed();
    let (ended, why) = match dialled {
        Ok(Ok(tunnel)) => {
            let echo = tokio::time::timeout(ECHO_DEADLINE, echoes(tunnel, b"are you there?"));
            match echo.await {
                Ok(Ok(())) => (Ended::Reached, String::new()),
                Ok(Err(error)) => (Ended::Broke, error.to_string()),
                Err(_) => (Ended::Broke, format!("no echo within {ECHO_DEADLINE:?}")),
            }
        }
        Ok(Err(refused)) => (Ended::Refused(refused.reason.as_str()), refused.message),
        Err(_) => (Ended::Broke, "it did not end".into()),
    };
    Ok(Dial {
        way,
        calm_after,
        took,
        ended,
        why,
    })
}
