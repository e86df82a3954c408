//! The load and the pauses of the agents among which a site or port chooses.
//!
//! The *load* of an agent is the number of connections and requests that this proxy has open through it. A *pause* is
//! the time after a failure during which other agents are preferred. It applies to one target of the agent, and doubles
//! with each further failure until a success.
//!
//! [`Attempts`](super::attempts::Attempts) and UDP flows record both here, and the choice among the candidates reads
//! them. Proxies do not share these numbers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use mesh_proto::target::DialTarget;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How long an agent is skipped after consecutive failures.
const PAUSES: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(60));

/// How long after its pause an agent without a success counts as failed in reports.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(300);

/// The maximum number of stored pauses. Beyond it all are forgotten, which costs a failover for each.
const PAUSES_MAX: usize = 16_384;

/// The load and the pauses of agents, as this proxy has observed them.
#[derive(Debug, Default)]
pub(in crate::router) struct AgentUsage(Mutex<UsageTables>);

#[derive(Debug, Default)]
struct UsageTables {
    /// The open connections and requests of clients: one for each [`AgentLoad`], with no entry for zero. Idle streams
    /// of a pool do not count: an agent with one more of them would not be chosen until they expire.
    loads: HashMap<NodeName, usize>,
    /// When the last pause ends or has ended, and the backoff that yields the length of the next one.
    pauses: HashMap<(NodeName, DialTarget), (Instant, Backoff)>,
    /// The requests that a target has dropped or has let time out since its last success.
    unanswered: HashMap<(NodeName, DialTarget), u32>,
}

/// Counts as load of an agent until all its clones are dropped.
pub type LoadGuard = Arc<AgentLoad>;

/// One connection or request at an agent.
#[derive(Debug)]
pub struct AgentLoad {
    usage: Arc<AgentUsage>,
    agent: NodeName,
}

impl AgentUsage {
    fn lock(&self) -> MutexGuard<'_, UsageTables> {
        self.0.lock()
    }

    pub(in crate::router) fn load(&self, agent: &NodeName) -> usize {
        self.lock().loads.get(agent).copied().unwrap_or(0)
    }

    /// Counts one connection or request at `agent` until the guard is dropped.
    pub(in crate::router) fn add_load(self: &Arc<Self>, agent: &NodeName) -> LoadGuard {
        *self.lock().loads.entry(agent.clone()).or_default() += 1;
        Arc::new(AgentLoad {
            usage: self.clone(),
            agent: agent.clone(),
        })
    }

    pub(in crate::router) fn is_paused(&self, agent: &NodeName, target: &DialTarget) -> bool {
        let tables = self.lock();
        let pause = tables.pauses.get(&(agent.clone(), target.clone()));
        pause.is_some_and(|(until, _)| Instant::now() < *until)
    }

    /// Whether the last attempt has failed, and its pause still lasts or has ended less than [`FAILURE_AGE_MAX`] ago.
    pub(in crate::router) fn has_failed(&self, agent: &NodeName, target: &DialTarget) -> bool {
        let tables = self.lock();
        let pause = tables.pauses.get(&(agent.clone(), target.clone()));
        pause.is_some_and(|(until, _)| until.elapsed() < FAILURE_AGE_MAX)
    }

    /// Counts a request without a response, and returns the number of those since the last success.
    pub(in crate::router) fn count_unanswered(&self, agent: &NodeName, target: &DialTarget) -> u32 {
        let unanswered = &mut self.lock().unanswered;
        if unanswered.len() >= PAUSES_MAX {
            unanswered.clear();
        }
        let count = unanswered
            .entry((agent.clone(), target.clone()))
            .or_default();
        *count = count.saturating_add(1);
        *count
    }

    /// Begins a pause and returns its length. Returns `None` during a pause, so that concurrent failures count once.
    pub(in crate::router) fn pause(
        &self,
        agent: &NodeName,
        target: &DialTarget,
    ) -> Option<Duration> {
        let now = Instant::now();
        let pauses = &mut self.lock().pauses;
        if pauses.len() >= PAUSES_MAX {
            pauses.clear();
        }
        let entry = pauses.entry((agent.clone(), target.clone()));
        let (until, backoff) = entry.or_insert((now, PAUSES));
        let pause = (*until <= now).then(|| backoff.next_delay())?;
        *until = now + pause;
        Some(pause)
    }

    /// Records a success: ends a pause, and forgets earlier failures. This has nothing to do with resumable streams.
    pub(in crate::router) fn resume(&self, agent: &NodeName, target: &DialTarget) {
        let mut tables = self.lock();
        let key = (agent.clone(), target.clone());
        tables.pauses.remove(&key);
        if !tables.unanswered.is_empty() {
            tables.unanswered.remove(&key);
        }
    }
}

impl AgentLoad {
    pub(in crate::router) fn agent(&self) -> &NodeName {
        &self.agent
    }

    pub(in crate::router) fn usage(&self) -> &AgentUsage {
        &self.usage
    }
}

impl Drop for AgentLoad {
    fn drop(&mut self) {
        let loads = &mut self.usage.lock().loads;
        debug_assert!(
            loads.get(&self.agent).is_some_and(|load| *load > 0),
            "a load must be counted until it is dropped"
        );
        match loads.get_mut(&self.agent) {
            Some(load) if *load > 1 => *load -= 1,
            Some(_) | None => drop(loads.remove(&self.agent)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_double_until_a_success() {
        let usage = AgentUsage::default();
        let (agent, web) = ("a1".parse().unwrap(), "service:web".parse().unwrap());
        for pause in [10, 20, 40, 60, 60].map(Duration::from_secs) {
            assert_eq!(usage.pause(&agent, &web), Some(pause));
            tokio::time::advance(pause / 2).await;
            assert_eq!(usage.pause(&agent, &web), None);
            assert!(usage.is_paused(&agent, &web));
            assert!(!usage.is_paused(&agent, &"udp:service:web".parse().unwrap()));
            assert!(!usage.is_paused(&agent, &"service:db".parse().unwrap()));
            tokio::time::advance(pause / 2).await;
            assert!(!usage.is_paused(&agent, &web));
        }
        usage.resume(&agent, &web);
        assert_eq!(usage.pause(&agent, &web), Some(Duration::from_secs(10)));
    }

    #[test]
    fn a_success_ends_a_series_without_responses() {
        let usage = AgentUsage::default();
        let (agent, web) = ("a1".parse().unwrap(), "service:web".parse().unwrap());
        assert_eq!(
            [(); 2].map(|()| usage.count_unanswered(&agent, &web)),
            [1, 2]
        );
        usage.resume(&agent, &web);
        assert_eq!(usage.count_unanswered(&agent, &web), 1);
    }

    #[test]
    fn tables_are_bounded() {
        let usage = Arc::new(AgentUsage::default());
        let agent = "a1".parse().unwrap();
        let guards = [usage.add_load(&agent), usage.add_load(&agent)];
        assert_eq!(usage.load(&agent), 2);
        drop(guards);
        assert!(usage.lock().loads.is_empty());
        for number in 0..=PAUSES_MAX {
            usage.pause(&agent, &format!("service:s{number}").parse().unwrap());
        }
        assert!(usage.lock().pauses.len() <= PAUSES_MAX);
    }
}
