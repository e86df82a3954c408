//! A simulated fleet in virtual time: proxies that start and stop, a load balancer in front of them, gossip
//! between them, and agents that consist only of a pool. Equal seeds give equal runs.

#[path = "driving.rs"]
mod driving;

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_proto::name::{Group, NodeName};
use mesh_proto::pool::{AttemptDestination, JitterSource, Limits, Pool, ReleaseReason};
use mesh_proto::time::Time;
use mesh_proto::tracker::LeaseId;

pub(crate) const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// SplitMix64.
#[derive(Debug, Clone)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut hash = self.0;
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound.max(1) as u64).unwrap()
    }

    pub(crate) fn between(&mut self, from: Duration, to: Duration) -> Duration {
        from + self.up_to(to.saturating_sub(from))
    }
}

impl JitterSource for Rng {
    fn up_to(&mut self, bound: Duration) -> Duration {
        let nanoseconds = (bound.as_nanos() * u128::from(self.next() >> 32)) >> 32;
        Duration::from_nanos(u64::try_from(nanoseconds).unwrap())
    }
}

/// How the balancer chooses among the proxies that are in service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Balancer {
    RoundRobin,
    /// Like a hash of addresses and ports, if each attempt uses a new port.
    Random,
    /// Always the same proxy for each agent.
    Sticky,
    /// This proxy for all agents, if it is in service.
    Always(usize),
    Down,
}

/// The states of a proxy, in the order in which it passes through them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Up,
    Draining,
    Down,
}

#[derive(Debug)]
pub(crate) struct Proxy {
    pub(crate) name: NodeName,
    pub(crate) group: Group,
    pub(crate) generation: u64,
    pub(crate) epoch: u64,
    pub(crate) health: Health,
    /// Whether agents can reach its advertised address.
    pub(crate) reachable: bool,
    /// Its health and epoch as known to the other proxies.
    known_by_peers: Option<(Health, u64)>,
    /// The number of attempts that found it up, by second.
    pub(crate) arrivals: BTreeMap<u64, usize>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection {
    pub(crate) proxy: usize,
    pub(crate) epoch: u64,
    pub(crate) released: Option<ReleaseReason>,
}

pub(crate) struct Agent {
    pub(crate) pool: Pool,
    pub(crate) connecting: BTreeMap<LeaseId, AttemptDestination>,
    pub(crate) connections: BTreeMap<LeaseId, Connection>,
    pub(crate) attempts_directed: usize,
    pub(crate) attempts_configured: usize,
    pub(crate) duplicates: usize,
    pub(crate) wakes: usize,
    wake: Option<Time>,
    pub(crate) log: Vec<(Time, String)>,
}

impl Agent {
    pub(crate) fn attempts(&self) -> usize {
        self.attempts_configured + self.attempts_directed
    }

    /// The indices of the proxies with connections that were not released, in ascending order.
    pub(crate) fn serving(&self) -> Vec<usize> {
        let mut serving: Vec<usize> = self
            .connections
            .values()
            .filter(|connection| connection.released.is_none())
            .map(|connection| connection.proxy)
            .collect();
        serving.sort_unstable();
        serving
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// An attempt arrives at its proxy.
    Arrive {
        agent: usize,
        lease: LeaseId,
        proxy: Option<usize>,
    },
    Fail {
        agent: usize,
        lease: LeaseId,
    },
    Hello {
        agent: usize,
        lease: LeaseId,
    },
    Close {
        agent: usize,
        lease: LeaseId,
    },
    /// The other proxies learn the state of a proxy.
    PeersLearn {
        proxy: usize,
        health: Health,
        epoch: u64,
    },
    /// A connection's proxy sends its list of members again.
    Renew {
        agent: usize,
        lease: LeaseId,
    },
    DrainEnds {
        proxy: usize,
        epoch: u64,
    },
    Wake {
        agent: usize,
    },
}

pub(crate) struct Setup {
    pub(crate) seed: u64,
    pub(crate) balancer: Balancer,
    /// The spread that proxies announce.
    pub(crate) spread: Duration,
    pub(crate) count: Option<u32>,
    pub(crate) ttl: Duration,
    /// The delay of gossip between proxies.
    pub(crate) gossip: Duration,
    /// The time until peers notice a crash.
    pub(crate) crash_noticed: Duration,
    /// The maximum time until agents notice a crash.
    pub(crate) loss_noticed: Duration,
    /// The time from an attempt to its answer.
    pub(crate) latency: Duration,
    /// The time from an attempt to its failure, if there is no answer.
    pub(crate) attempt_timeout: Duration,
    /// The time from the answer to the first list of members.
    pub(crate) hello: Duration,
    /// The number of attempts per thousand that fail at random.
    pub(crate) failures_per_mille: usize,
    /// The maximum time for which streams keep a released connection open.
    pub(crate) linger: Duration,
    pub(crate) limits: Limits,
    pub(crate) rebalancing: bool,
    /// Polls the pools at this interval instead of at their own wakes.
    pub(crate) step: Option<Duration>,
    /// The times of all events are multiples of this.
    pub(crate) grid: Duration,
    /// Whether to check all invariants of a pool after each input.
    pub(crate) checked: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            seed: 1,
            balancer: Balancer::RoundRobin,
            spread: Duration::ZERO,
            count: None,
            ttl: seconds(180),
            gossip: seconds(1),
            crash_noticed: seconds(5),
            loss_noticed: seconds(1),
            latency: millis(20),
            attempt_timeout: seconds(5),
            hello: millis(20),
            failures_per_mille: 0,
            linger: seconds(2),
            limits: Limits::default(),
            rebalancing: false,
            step: None,
            grid: Duration::from_nanos(1),
            checked: true,
        }
    }
}

pub(crate) struct World {
    pub(crate) setup: Setup,
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    pub(crate) proxies: Vec<Proxy>,
    pub(crate) agents: Vec<Agent>,
    next_proxy: usize,
    events: BTreeMap<(Time, bool, u64), Event>,
    sequence: u64,
}

impl World {
    pub(crate) fn new(setup: Setup) -> Self {
        Self {
            rng: Rng(setup.seed),
            setup,
            now: Time::ZERO,
            proxies: Vec::new(),
            agents: Vec::new(),
            next_proxy: 0,
            events: BTreeMap::new(),
            sequence: 0,
        }
    }

    /// Adds `count` running proxies that know each other.
    pub(crate) fn with_proxies(mut self, count: usize) -> Self {
        for _ in 0..count {
            let proxy = self.add_proxy("blue", 1);
            self.proxies[proxy].known_by_peers = Some((Health::Up, 1));
        }
        self
    }

    pub(crate) fn with_agents(mut self, count: usize, own_count: Option<u32>) -> Self {
        for _ in 0..count {
            self.add_agent(own_count);
        }
        self
    }

    /// Adds a proxy, which starts now.
    pub(crate) fn add_proxy(&mut self, group: &str, generation: u64) -> usize {
        let index = self.proxies.len();
        self.proxies.push(Proxy {
            name: format!("proxy-{index}").parse().unwrap(),
            group: group.parse().unwrap(),
            generation,
            epoch: 0,
            health: Health::Down,
            reachable: true,
            known_by_peers: None,
            arrivals: BTreeMap::new(),
        });
        self.start(index);
        index
    }

    pub(crate) fn start(&mut self, proxy: usize) {
        let gossip = self.setup.gossip;
        let target = &mut self.proxies[proxy];
        target.health = Health::Up;
        target.epoch += 1;
        let epoch = target.epoch;
        self.after(
            gossip,
            Event::PeersLearn {
                proxy,
                health: Health::Up,
                epoch,
            },
        );
    }

    /// Stops a proxy without a drain. Agents and peers notice it later.
    pub(crate) fn crash(&mut self, proxy: usize) {
        let noticed = self.setup.crash_noticed;
        let target = &mut self.proxies[proxy];
        target.health = Health::Down;
        let epoch = target.epoch;
        self.after(
            noticed,
            Event::PeersLearn {
                proxy,
                health: Health::Down,
                epoch,
            },
        );
        for (agent, lease) in self.connections_of(proxy) {
            let wait = self.rng.between(millis(10), self.setup.loss_noticed);
            self.after(wait, Event::Close { agent, lease });
        }
    }

    pub(crate) fn drain(&mut self, proxy: usize, within: Duration) {
        let gossip = self.setup.gossip;
        let target = &mut self.proxies[proxy];
        target.health = Health::Draining;
        let epoch = target.epoch;
        self.after(
            gossip,
            Event::PeersLearn {
                proxy,
                health: Health::Draining,
                epoch,
            },
        );
        self.after(within, Event::DrainEnds { proxy, epoch });
        for (agent, lease) in self.connections_of(proxy) {
            let mut rng = self.rng.clone();
            self.agents[agent]
                .pool
                .draining(self.now, lease, within, &mut rng);
            self.rng = rng;
            self.drive(agent);
        }
    }

    pub(crate) fn add_agent(&mut self, own_count: Option<u32>) {
        let index = self.agents.len();
        self.agents.push(Agent {
            pool: Pool::new(
                format!("agent-{index}").parse().unwrap(),
                "example.com",
                vec!["balancer:7443".to_owned()],
                own_count,
                self.setup.limits.clone(),
            ),
            connecting: BTreeMap::new(),
            connections: BTreeMap::new(),
            attempts_directed: 0,
            attempts_configured: 0,
            duplicates: 0,
            wakes: 0,
            wake: None,
            log: Vec::new(),
        });
        self.agents[index]
            .pool
            .set_rebalancing(self.setup.rebalancing);
        if self.setup.step.is_some() {
            self.wake_at(index, self.now);
        }
        self.drive(index);
    }

    /// Runs the simulation for this time.
    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(entry) = self.events.first_entry() {
            let at = entry.key().0;
            if at > end {
                break;
            }
            assert!(at >= self.now, "time goes back");
            let event = entry.remove();
            self.now = at;
            self.happen(event);
        }
        self.now = end;
    }

    /// Runs until `done` returns `true`, checked every 100 ms. Returns the time that this took. Panics after
    /// `patience`.
    pub(crate) fn run_until(
        &mut self,
        patience: Duration,
        what: &str,
        done: impl Fn(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(
                self.now - start < patience,
                "seed {}: not within {patience:?}: {what}; the first agent did {:#?}; the agents are served by {:?}",
                self.setup.seed,
                self.agents.first().map(|agent| agent
                    .log
                    .iter()
                    .rev()
                    .take(20)
                    .collect::<Vec<_>>()),
                self.agents
                    .iter()
                    .take(20)
                    .map(Agent::serving)
                    .collect::<Vec<_>>()
            );
            self.run(millis(100));
        }
        self.now - start
    }

    /// Whether each agent is connected to all running proxies and no others.
    pub(crate) fn is_full_mesh(&self) -> bool {
        let up = self.up();
        self.agents.iter().all(|agent| agent.serving() == up)
    }

    pub(crate) fn up(&self) -> Vec<usize> {
        (0..self.proxies.len())
            .filter(|proxy| self.proxies[*proxy].health == Health::Up)
            .collect()
    }

    /// The number of agents that are connected to each proxy.
    pub(crate) fn loads(&self) -> Vec<usize> {
        let mut loads = vec![0; self.proxies.len()];
        for proxy in self.agents.iter().flat_map(Agent::serving) {
            loads[proxy] += 1;
        }
        loads
    }

    fn connections_of(&self, proxy: usize) -> Vec<(usize, LeaseId)> {
        let epoch = self.proxies[proxy].epoch;
        let of_agent = |(index, agent): (usize, &Agent)| -> Vec<(usize, LeaseId)> {
            agent
                .connections
                .iter()
                .filter(|(_, connection)| connection.proxy == proxy && connection.epoch == epoch)
                .map(|(lease, _)| (index, *lease))
                .collect()
        };
        self.agents.iter().enumerate().flat_map(of_agent).collect()
    }

    fn on_grid(&self, at: Time) -> Time {
        let grid = self.setup.grid.as_nanos();
        let nanoseconds = at.elapsed().as_nanos().div_ceil(grid) * grid;
        Time::since_start(Duration::from_nanos(
            u64::try_from(nanoseconds).unwrap_or(u64::MAX),
        ))
    }

    fn after(&mut self, wait: Duration, event: Event) {
        let at = self.on_grid(self.now + wait);
        self.sequence += 1;
        self.events.insert((at, false, self.sequence), event);
    }

    /// Wakes are processed after all other events of the same time.
    fn wake_at(&mut self, agent: usize, at: Time) {
        self.sequence += 1;
        self.events
            .insert((at, true, self.sequence), Event::Wake { agent });
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Wake { agent } => {
                if let Some(step) = self.setup.step {
                    self.wake_at(agent, self.now + step);
                } else if self.agents[agent].wake != Some(self.now) {
                    return;
                }
                self.agents[agent].wake = None;
                self.agents[agent].wakes += 1;
                self.drive(agent);
            }
            Event::Arrive {
                agent,
                lease,
                proxy,
            } => self.arrive(agent, lease, proxy),
            Event::Fail { agent, lease } => self.fail(agent, lease),
            Event::Hello { agent, lease } => {
                self.send_members(agent, lease);
                self.after(self.setup.ttl / 3, Event::Renew { agent, lease });
            }
            Event::Renew { agent, lease } => {
                if self.agents[agent].connections.contains_key(&lease) {
                    self.send_members(agent, lease);
                    self.after(self.setup.ttl / 3, Event::Renew { agent, lease });
                }
            }
            Event::Close { agent, lease } => {
                if self.agents[agent].connections.remove(&lease).is_some() {
                    let mut rng = self.rng.clone();
                    self.agents[agent].pool.closed(self.now, lease, &mut rng);
                    self.rng = rng;
                    self.drive(agent);
                }
            }
            Event::PeersLearn {
                proxy,
                health,
                epoch,
            } => {
                // Reports may arrive in any order. For the same start, the later state applies.
                if self.proxies[proxy]
                    .known_by_peers
                    .is_some_and(|(known_health, known_epoch)| {
                        (known_epoch, known_health) >= (epoch, health)
                    })
                {
                    return;
                }
                self.proxies[proxy].known_by_peers = Some((health, epoch));
                for agent in 0..self.agents.len() {
                    let leases: Vec<LeaseId> =
                        self.agents[agent].connections.keys().copied().collect();
                    for lease in leases {
                        self.send_members(agent, lease);
                    }
                }
            }
            Event::DrainEnds { proxy, epoch } => {
                if self.proxies[proxy].epoch == epoch
                    && self.proxies[proxy].health == Health::Draining
                {
                    self.proxies[proxy].health = Health::Down;
                    self.after(
                        self.setup.gossip,
                        Event::PeersLearn {
                            proxy,
                            health: Health::Down,
                            epoch,
                        },
                    );
                    for (agent, lease) in self.connections_of(proxy) {
                        self.after(millis(10), Event::Close { agent, lease });
                    }
                }
            }
        }
    }
}
