//! Detects that the proxies hold uneven shares of the agents for longer than the agents need to move. Agents
//! prefer near proxies, so each proxy compares only the shares of its own zone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_io::live::Live;
use mesh_link::observe::problems::listed;
use mesh_proto::distance::is_near;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::pool::rank;
use mesh_proto::wire::{Member, MemberState};
use prometheus::Gauge;
use tokio::time::Instant;

use crate::context::member_state::highest_generations;
use crate::context::settings::ProxySettings;
use crate::context::spread::spread_ms;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;

/// The interval between checks, while there are several proxies.
const INTERVAL: Duration = Duration::from_secs(15);

/// How long agents may need to move after the last change of the proxies, in addition to the spread.
const MOVE_TIME: Duration = Duration::from_secs(180);

/// A share may differ by this many agents even if that is more than a third.
const TOLERATED_AGENTS: usize = 2;

/// The agents that are read at a time. Other tasks run between the pages.
const AGENTS_PER_PAGE: usize = 256;

/// A number of agents for each desired proxy.
type Shares = BTreeMap<NodeName, usize>;

/// Compares the shares of the proxies.
#[derive(Debug)]
pub(crate) struct ImbalanceMonitor {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) membership: Arc<SharedMembership>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) links: Arc<PeerLinks>,
    /// The share of this proxy divided by the mean of all proxies.
    pub(crate) ratio: Gauge,
    pub(crate) problem: Arc<Live<Option<Problem>>>,
}

impl ImbalanceMonitor {
    /// Never completes.
    pub(crate) async fn run(self) {
        let mut changes = self.membership.changes();
        // The proxies with their epochs, and since when their shares have been uneven.
        let mut uneven: Option<(BTreeMap<NodeName, u64>, Instant)> = None;
        let mut near = BTreeSet::new();
        loop {
            let mut proxies = desired_proxies(&self.membership.view());
            let is_alone = proxies.len() < 2;
            self.set_ratio(self.shares(&proxies).as_ref());
            near = self.near_peers(&near);
            proxies.retain(|name, _| *name == self.settings.name || near.contains(name));
            let shares = self.shares(&proxies);
            let earlier = uneven.take().filter(|(earlier, _)| *earlier == proxies);
            let mut problem = None;
            if let Some(shares) = shares.filter(|shares| self.is_uneven(shares)) {
                let since = earlier.map_or_else(Instant::now, |(_, since)| since);
                uneven = Some((proxies, since));
                if since.elapsed() >= self.move_time(&shares) {
                    problem = describe(&shares, &self.ranked_shares(&shares).await);
                }
            }
            if *self.problem.now() != problem {
                self.problem.replace(problem);
            }
            if is_alone {
                changes.changed().await;
            } else {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }

    /// The connected peers that are near this proxy and each other. Between two of them, the distances add up.
    fn near_peers(&self, earlier: &BTreeSet<NodeName>) -> BTreeSet<NodeName> {
        let peers = self.links.round_trips().into_iter();
        peers
            .filter(|(name, time)| {
                is_near(
                    time.saturating_mul(2),
                    Duration::ZERO,
                    earlier.contains(name),
                )
            })
            .map(|(name, _)| name)
            .collect()
    }

    /// `None` if the routes of one of the proxies are not known.
    fn shares(&self, proxies: &BTreeMap<NodeName, u64>) -> Option<Shares> {
        let routes = &self.directory.agent_routes;
        let share = |proxy: &NodeName| {
            let head = if *proxy == self.settings.name {
                routes.own().head()
            } else {
                routes.copy_head(proxy)?
            };
            Some((proxy.clone(), usize::try_from(head.count).ok()?))
        };
        proxies.keys().map(share).collect()
    }

    fn set_ratio(&self, shares: Option<&Shares>) {
        let ratio = shares.and_then(|shares| {
            let number = |count: usize| u32::try_from(count).ok().map(f64::from);
            let own = number(*shares.get(&self.settings.name)? * shares.len())?;
            let total = number(shares.values().sum())?;
            Some(if total > 0.0 { own / total } else { 1.0 })
        });
        self.ratio.set(ratio.unwrap_or(f64::NAN));
    }

    fn is_uneven(&self, shares: &Shares) -> bool {
        let mean = mean(shares);
        self.settings.config().agent_rebalance && shares.values().any(|share| differs(*share, mean))
    }

    fn move_time(&self, shares: &Shares) -> Duration {
        let largest = shares.values().max().copied().unwrap_or(0);
        let largest = u64::try_from(largest).unwrap_or(u64::MAX);
        let rate = self.settings.config().reconnects_per_second;
        MOVE_TIME.saturating_add(Duration::from_millis(spread_ms(largest, rate)))
    }

    /// The shares if each agent had its present number of connections at its highest-ranked proxies. In a small fleet
    /// these are uneven too, and no operator could change that.
    async fn ranked_shares(&self, shares: &Shares) -> Shares {
        let mut ranked: Shares = shares.keys().map(|proxy| (proxy.clone(), 0)).collect();
        let routes = &self.directory.agent_routes;
        let mut only_here: BTreeSet<AgentName> = BTreeSet::new();
        if shares.contains_key(&self.settings.name) {
            let own = routes.own();
            only_here.extend(own.rows(None, usize::MAX).map(|row| row.agent.clone()));
        }
        let mut after = None;
        loop {
            let page = routes.holders_after(after.as_ref(), AGENTS_PER_PAGE);
            for (agent, holders) in &page {
                let at_peers = holders.iter().filter(|peer| shares.contains_key(*peer));
                let connections = at_peers.count() + usize::from(only_here.remove(agent));
                add_ranked(&mut ranked, agent, connections);
            }
            let Some((last, _)) = page.into_iter().next_back() else {
                break;
            };
            after = Some(last);
            tokio::task::yield_now().await;
        }
        for agent in &only_here {
            add_ranked(&mut ranked, agent, 1);
            tokio::task::coop::consume_budget().await;
        }
        ranked
    }
}

/// The serving proxies with the highest generation of their group, and their epochs.
fn desired_proxies(view: &[Member]) -> BTreeMap<NodeName, u64> {
    let serving = || {
        let members = view.iter();
        members.filter(|member| matches!(member.state, MemberState::Alive | MemberState::Suspect))
    };
    let highest = highest_generations(serving().map(|member| (&member.group, member.generation)));
    serving()
        .filter(|member| highest.get(&member.group) == Some(&member.generation))
        .map(|member| (member.name.clone(), member.epoch))
        .collect()
}

/// Adds one to the shares of the highest-ranked proxies of `agent`.
fn add_ranked(shares: &mut Shares, agent: &AgentName, connections: usize) {
    let Some(agent) = agent.node() else {
        return;
    };
    let mut proxies: Vec<_> = shares.iter_mut().collect();
    if connections < proxies.len() {
        proxies.sort_by_cached_key(|(proxy, _)| Reverse(rank(&agent, proxy)));
    }
    for (_, share) in proxies.into_iter().take(connections) {
        *share += 1;
    }
}

fn mean(shares: &Shares) -> usize {
    shares.values().sum::<usize>() / shares.len().max(1)
}

fn differs(share: usize, from: usize) -> bool {
    share.abs_diff(from) > (from / 3).max(TOLERATED_AGENTS)
}

/// Names the proxies whose shares differ from both the mean and their ranked ones, the farthest from the mean first.
fn describe(shares: &Shares, ranked: &Shares) -> Option<Problem> {
    let mean = mean(shares);
    let mut uneven: Vec<_> = shares
        .iter()
        .zip(ranked.values())
        .filter(|((_, share), ranked)| differs(**share, mean) && differs(**share, **ranked))
        .map(|(share, _)| share)
        .collect();
    uneven.sort_by_key(|(_, share)| Reverse(share.abs_diff(mean)));
    let named: Vec<String> = uneven
        .iter()
        .map(|(proxy, share)| format!("{proxy} holds {share}"))
        .collect();
    listed(&named).map(|named| {
        Problem::new(
            ProblemKind::Imbalance,
            format!(
                "the agents are spread unevenly: the mean of {} proxies is {mean}, but {named}",
                shares.len()
            ),
            "check that agents can reach the proxies with too few (quic.advertise, quic.connections_max), \
             and that those do not restart often; through a load balancer, a large fleet moves slowly; \
             if the shares are intended, set proxy.agent_rebalance = false",
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn shares(counts: &[usize]) -> Shares {
        let name = |number| format!("p{number}").parse().unwrap();
        (1..).map(name).zip(counts.iter().copied()).collect()
    }

    #[test]
    fn only_shares_that_moves_would_change_are_reported() {
        let what = |held: &[usize], ranked: &[usize]| {
            describe(&shares(held), &shares(ranked)).map(|problem| problem.what)
        };
        assert_eq!(
            what(&[12, 11, 1, 0], &[6, 5, 7, 6]).unwrap(),
            "the agents are spread unevenly: the mean of 4 proxies is 6, but p1 holds 12, p4 holds 0, p2 holds 11, p3 holds 1"
        );
        assert!(
            what(&[120, 120, 120, 40], &[100; 4])
                .unwrap()
                .ends_with("is 100, but p4 holds 40")
        );
        // Within a third; uneven by the names of the agents; even, although not by rank; too few to matter.
        assert_eq!(what(&[133, 67], &[100, 100]), None);
        assert_eq!(what(&[10, 2], &[10, 2]), None);
        assert_eq!(what(&[6, 6], &[10, 2]), None);
        assert_eq!(what(&[4, 0], &[2, 2]), None);
    }
}
