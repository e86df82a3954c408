//! The drivers of the pools, and the invariants that are checked after each step.

use mesh_proto::name::Generation;
use mesh_proto::pool::{
    Action, AttemptDestination, Member, MemberState, ReachedProxy, ReleaseReason, Verdict,
};
use mesh_proto::tracker::LeaseId;

use super::{Balancer, Connection, Event, Health, Proxy, World, millis};

impl World {
    /// The proxy that the balancer selects. Its health checks are always up to date.
    pub(super) fn balance(&mut self, agent: usize) -> Option<usize> {
        let up = self.up();
        if up.is_empty() {
            return None;
        }
        match self.setup.balancer {
            Balancer::RoundRobin => {
                self.next_proxy += 1;
                Some(up[self.next_proxy % up.len()])
            }
            Balancer::Random => Some(up[self.rng.below(up.len())]),
            Balancer::Sticky => Some(up[agent % up.len()]),
            Balancer::Always(proxy) => up.contains(&proxy).then_some(proxy),
            Balancer::Down => None,
        }
    }

    pub(super) fn arrive(&mut self, agent: usize, lease: LeaseId, proxy: Option<usize>) {
        let Some(proxy) = proxy
            .or_else(|| self.balance(agent))
            .filter(|proxy| self.proxies[*proxy].health == Health::Up)
            .filter(|proxy| {
                self.agents[agent]
                    .pool
                    .accepts(lease, &self.proxies[*proxy].name)
            })
        else {
            return self.fail(agent, lease);
        };
        let second = self.now.elapsed().as_secs();
        let target = &mut self.proxies[proxy];
        *target.arrivals.entry(second).or_default() += 1;
        let reached = ReachedProxy {
            proxy: target.name.clone(),
            epoch: target.epoch,
            group: target.group.clone(),
            generation: Generation(target.generation),
        };
        let epoch = target.epoch;
        let mut rng = self.rng.clone();
        let saved = &mut self.agents[agent];
        assert!(saved.connecting.remove(&lease).is_some());
        let verdict = saved.pool.connected(self.now, lease, reached, &mut rng);
        self.rng = rng;
        match verdict {
            Verdict::Keep => {
                saved.connections.insert(
                    lease,
                    Connection {
                        proxy,
                        epoch,
                        released: None,
                    },
                );
                self.after(self.setup.hello, Event::Hello { agent, lease });
            }
            Verdict::Duplicate => saved.duplicates += 1,
        }
        self.drive(agent);
    }

    pub(super) fn fail(&mut self, agent: usize, lease: LeaseId) {
        assert!(self.agents[agent].connecting.remove(&lease).is_some());
        let mut rng = self.rng.clone();
        self.agents[agent].pool.failed(self.now, lease, &mut rng);
        self.rng = rng;
        self.drive(agent);
    }

    /// Sends the agent the list of members of the connection's proxy, whose entry for itself is always current.
    pub(super) fn send_members(&mut self, agent: usize, lease: LeaseId) {
        let Some(connection) = self.agents[agent].connections.get(&lease).copied() else {
            return;
        };
        if self.proxies[connection.proxy].epoch != connection.epoch
            || self.proxies[connection.proxy].health == Health::Down
        {
            return;
        }
        let ttl = self.setup.ttl;
        let member = |(index, proxy): (usize, &Proxy)| {
            let (health, epoch) = match index == connection.proxy {
                true => (proxy.health, proxy.epoch),
                false => proxy.known_by_peers?,
            };
            Some(Member {
                name: proxy.name.clone(),
                group: proxy.group.clone(),
                generation: Generation(proxy.generation),
                epoch,
                addresses: vec![format!("{}:7443", proxy.name)],
                state: match health {
                    Health::Up => MemberState::Alive,
                    Health::Draining => MemberState::Draining,
                    Health::Down => MemberState::Gone,
                },
                ttl: Some(ttl),
            })
        };
        let view = self.proxies.iter().enumerate().filter_map(member).collect();
        let pool = &mut self.agents[agent].pool;
        pool.announced(Some(lease), self.setup.count, self.setup.spread);
        pool.members(self.now, Some(lease), view);
        self.drive(agent);
    }

    /// Executes all due actions, as the driver must do after each input.
    pub(crate) fn drive(&mut self, agent: usize) {
        let mut actions = 0;
        while let Some(action) = self.agents[agent].pool.poll(self.now) {
            actions += 1;
            assert!(
                actions < 1000,
                "seed {}: the actions do not end",
                self.setup.seed
            );
            self.agents[agent]
                .log
                .push((self.now, format!("{action:?}")));
            match action {
                Action::Connect { lease, whom } => self.attempt(agent, lease, whom),
                Action::LetGo { lease, why } => self.released(agent, lease, why),
            }
        }
        let next = self.agents[agent].pool.next_wake(self.now);
        assert!(
            next.is_none_or(|next| next > self.now),
            "a wake in the past: {next:?}"
        );
        if self.setup.step.is_none() {
            let next = next.map(|next| self.on_grid(next));
            if self.agents[agent].wake != next {
                self.agents[agent].wake = next;
                if let Some(next) = next {
                    self.wake_at(agent, next);
                }
            }
        }
        if self.setup.checked {
            self.check(agent);
        }
    }

    pub(super) fn attempt(&mut self, agent: usize, lease: LeaseId, whom: AttemptDestination) {
        let it = &mut self.agents[agent];
        let proxy = match &whom {
            AttemptDestination::Configured { .. } => {
                it.attempts_configured += 1;
                None
            }
            AttemptDestination::Directed { proxy, addresses } => {
                assert!(!addresses.is_empty());
                it.attempts_directed += 1;
                self.proxies.iter().position(|known| known.name == *proxy)
            }
        };
        assert!(
            it.connecting.insert(lease, whom).is_none(),
            "a lease is used twice"
        );
        let fails = self.rng.below(1000) < self.setup.failures_per_mille;
        let answers = match proxy {
            Some(proxy) => {
                self.proxies[proxy].reachable && self.proxies[proxy].health == Health::Up
            }
            None => self.setup.balancer != Balancer::Down,
        };
        if answers && !fails {
            self.after(
                self.setup.latency,
                Event::Arrive {
                    agent,
                    lease,
                    proxy,
                },
            );
        } else {
            let wait = self
                .rng
                .between(self.setup.latency, self.setup.attempt_timeout);
            self.after(wait, Event::Fail { agent, lease });
        }
    }

    pub(super) fn released(&mut self, agent: usize, lease: LeaseId, why: ReleaseReason) {
        let seed = self.setup.seed;
        let it = self.agents[agent]
            .connections
            .get_mut(&lease)
            .expect("an open connection");
        assert_eq!(it.released, None, "seed {seed}: released twice");
        it.released = Some(why);
        assert!(
            !self.agents[agent].serving().is_empty(),
            "seed {seed}: the last connection was released: {why:?}"
        );
        let wait = self.rng.between(millis(1), self.setup.linger);
        self.after(wait, Event::Close { agent, lease });
    }

    /// Checks the invariants of a pool.
    pub(super) fn check(&self, index: usize) {
        let (agent, seed) = (&self.agents[index], self.setup.seed);
        let tracker = agent.pool.tracker();
        let counts = agent.pool.counts(self.now);
        assert_eq!(
            tracker.inflight(),
            agent.connecting.len(),
            "seed {seed}: leases leak"
        );
        assert_eq!(counts.connecting, agent.connecting.len(), "seed {seed}");
        assert_eq!(counts.held, agent.connections.len(), "seed {seed}");
        assert!(
            counts.connecting <= self.setup.limits.parallel_attempts_max,
            "seed {seed}"
        );
        let serving = agent.serving();
        let index_of = |name: &str| {
            self.proxies
                .iter()
                .position(|proxy| proxy.name.as_str() == name)
                .unwrap()
        };
        let mut claimed: Vec<usize> = tracker.claimed().map(|name| index_of(name)).collect();
        claimed.sort_unstable();
        assert_eq!(
            claimed, serving,
            "seed {seed}: the claimed proxies differ from the serving ones"
        );
    }
}
