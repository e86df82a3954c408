//! Narrows a choice among agents to the nearest ones.
//!
//! A site or a forwarded port of an ingress can be served by several agents, its *candidates*. With `prefer = "near"`
//! in its config, only the near ones get traffic.
//!
//! The *distance* of an agent is the shortest round-trip time to it, directly or through a peer. An agent is *near* if
//! its distance is within a margin of the smallest one ([`is_near`]). The margin is twice as wide for an agent that was
//! near before, so that jitter does not move traffic back and forth.
//!
//! Before it chooses an agent, [`Attempts`](super::attempts::Attempts) gets [`Balancer::distances`] and passes them to
//! [`Balancer::keep_near`].
//!
//! For example, with agents at 2, 5 and 80 ms, `keep_near` keeps the first two. If both have failed, it measures the
//! margin from the third, and keeps that too. The flag in [`Distances`] ignores failures, and only decides which agents
//! get the wider margin.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::distance::is_near;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::target::DialTarget;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Balancer;
use super::candidates::{Condition, LISTS_MAX, ListKey, ListVersion};

/// How long distances are reused while their list stays the same. Reading one locks its connection.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(1);

/// The last distances of each list of candidates.
#[derive(Debug, Default)]
pub(super) struct DistanceCache(Mutex<HashMap<ListKey, Measurement>>);

#[derive(Debug)]
struct Measurement {
    at: Instant,
    /// The version of the measured list.
    version: ListVersion,
    distances: Arc<Distances>,
}

/// The round trip to each agent, and whether it is near.
#[derive(Debug, Default)]
pub(super) struct Distances(HashMap<NodeName, (Duration, bool)>);

impl Distances {
    /// Returns the round trip to `agent`, and whether it is near. An agent without a measurement is infinitely far.
    fn of(&self, agent: &NodeName) -> (Duration, bool) {
        self.0.get(agent).copied().unwrap_or((Duration::MAX, false))
    }

    /// Returns the distances for newly measured `round_trips`. `self` is the previous result, which decides the margin
    /// of each agent.
    fn updated(&self, round_trips: Vec<(NodeName, Duration)>) -> Self {
        let Some((nearest_agent, nearest)) =
            round_trips.iter().min_by_key(|(_, round_trip)| *round_trip)
        else {
            return Self::default();
        };
        // When a much nearer agent appears, traffic should move to it. So the wider margins apply only if the nearest
        // agent was already near in the previous result.
        let (_, was_nearest_near) = self.of(nearest_agent);
        let nearest = *nearest;
        let entries = round_trips.into_iter().map(|(agent, round_trip)| {
            let (_, was_near) = self.of(&agent);
            let is_near = is_near(round_trip, nearest, was_nearest_near && was_near);
            (agent, (round_trip, is_near))
        });
        Self(entries.collect())
    }
}

impl Balancer {
    /// Returns the shortest round trip on the path that a dial of `agent` takes, or `None` if no path answers.
    ///
    /// Until a peer has reported its own round trip to the agent, that part counts as zero, so the
    /// agent seems nearer than it is.
    pub(crate) fn distance(&self, agent: &NodeName) -> Option<Duration> {
        let name = AgentName::from(agent);
        let here = self.directory.connections.live(&name);
        // A dial tries the first connection here before any peer. Silent connections, which are open but do not answer,
        // are listed last, so if the first is silent, all are.
        if let Some(connection) = here
            .first()
            .filter(|connection| !connection.quic.is_silent())
        {
            return Some(connection.quic.min_rtt());
        }
        let holders = self.directory.agent_routes.holders(&name);
        let links = holders.iter().filter_map(|peer| self.links.best(peer));
        links
            .filter(|link| !link.is_silent_for(&name))
            .map(|link| link.connection.min_rtt() + link.round_trips.of(&name))
            .min()
    }

    /// Returns the recent distances of `agents`, which are the list of `key` at `version`.
    pub(super) fn distances(
        &self,
        key: ListKey,
        version: ListVersion,
        agents: &[NodeName],
    ) -> Arc<Distances> {
        // Held during the measurement, so that concurrent requests measure once.
        let mut cache = self.distances.0.lock();
        let earlier = match cache.get(&key) {
            Some(last) if last.version == version && last.at.elapsed() < MEASUREMENT_AGE_MAX => {
                return last.distances.clone();
            }
            last => last.map(|last| last.distances.clone()).unwrap_or_default(),
        };

        let measure = |agent: &NodeName| Some((agent.clone(), self.distance(agent)?));
        let distances = Arc::new(earlier.updated(agents.iter().filter_map(measure).collect()));

        if cache.len() > LISTS_MAX {
            cache.clear();
        }
        let measurement = Measurement {
            at: Instant::now(),
            version,
            distances: distances.clone(),
        };
        cache.insert(key, measurement);
        distances
    }

    /// Finds the nearest of the agents in the best [`Condition`], and removes those that are farther than the margin
    /// from it.
    ///
    /// Nearer agents in a worse condition remain in the list. That does no harm, because [`Balancer::choose`] then
    /// takes only agents in the best condition.
    pub(super) fn keep_near(
        &self,
        agents: &mut Vec<&NodeName>,
        distances: &Distances,
        target: &DialTarget,
    ) {
        // Conditions are ordered from the best, `Ready`, to the worst, `LacksService`. The smallest pair is therefore
        // the nearest agent in the best condition.
        let mut best = (Condition::LacksService, Duration::MAX);
        for agent in agents.iter() {
            let (round_trip, _) = distances.of(agent);
            // Looks the condition up only if the agent could beat the best one so far.
            if (Condition::Ready, round_trip) < best {
                best = best.min((self.condition(agent, target), round_trip));
            }
        }
        let (_, nearest) = best;
        agents.retain(|agent| {
            let (round_trip, was_near) = distances.of(agent);
            is_near(round_trip, nearest, was_near)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wider_margin_does_not_outlast_a_failover() {
        let [a, b]: [NodeName; 2] = ["a", "b"].map(|it| it.parse().unwrap());
        let mut distances = Distances::default();
        for (to_a, to_b, expected) in [
            (Some(4), 19, true),
            (Some(4), 25, true),
            (Some(4), 40, false),
            (Some(4), 25, false),
            (None, 25, true),
            (Some(4), 25, false),
        ] {
            let measured = [(&a, to_a), (&b, Some(to_b))].into_iter();
            let measured =
                measured.filter_map(|(it, ms)| Some((it.clone(), Duration::from_millis(ms?))));
            distances = distances.updated(measured.collect());
            assert_eq!(distances.of(&b).1, expected, "{to_a:?} {to_b}");
        }
    }
}
