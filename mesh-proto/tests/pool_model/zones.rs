//! Agents prefer near proxies. Each agent is simulated alone, with attempts that end at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_proto::name::{Generation, NodeName};
use mesh_proto::pool::{
    Action, AttemptDestination, Limits, Member, MemberState, Pool, ReachedProxy, RoundTrips,
    Verdict, rank,
};
use mesh_proto::time::Time;
use mesh_proto::tracker::LeaseId;

use super::world::{Rng, millis, seconds};

const MINUTE: Duration = seconds(60);
const DAY: Duration = seconds(24 * 3600);

/// Zones lie on a line, and the round trip between two places is their distance in milliseconds, plus 2.
#[derive(Clone)]
struct Proxy {
    name: NodeName,
    place: u64,
    epoch: u64,
    is_up: bool,
    is_reachable: bool,
}

fn zones(places: &[u64], size: usize) -> Vec<Proxy> {
    let proxy = |index: usize| Proxy {
        name: format!("p{index}").parse().unwrap(),
        place: places[index / size],
        epoch: 1,
        is_up: true,
        is_reachable: true,
    };
    (0..places.len() * size).map(proxy).collect()
}

struct Agent {
    name: NodeName,
    pool: Pool,
    place: u64,
    proxies: Vec<Proxy>,
    /// The proxy at the configured address.
    first: usize,
    now: Time,
    rng: Rng,
    /// Each sample is longer by up to this time.
    jitter: Duration,
    connections: BTreeMap<LeaseId, usize>,
    attempts: usize,
    probes: Vec<(Time, usize)>,
    next_list: Time,
}

impl Agent {
    fn new(number: usize, place: u64, count: u32, proxies: &[Proxy]) -> Self {
        let name: NodeName = format!("a{number}").parse().unwrap();
        let first = number % proxies.len();
        let addresses = vec![format!("p{first}:7443")];
        let limits = Limits::default();
        let mut pool = Pool::new(name.clone(), "example.com", addresses, Some(count), limits);
        pool.set_rebalancing(true);
        Self {
            name,
            pool,
            place,
            proxies: proxies.to_vec(),
            first,
            now: Time::ZERO,
            rng: Rng(number as u64),
            jitter: Duration::ZERO,
            connections: BTreeMap::new(),
            attempts: 0,
            probes: Vec::new(),
            next_list: Time::ZERO,
        }
    }

    fn index(&self, name: &NodeName) -> usize {
        self.proxies.iter().position(|it| it.name == *name).unwrap()
    }

    fn answers(&self, index: usize) -> bool {
        self.proxies[index].is_up && self.proxies[index].is_reachable
    }

    fn round_trips(&mut self, index: usize) -> RoundTrips {
        let to = &self.proxies[index];
        let mut sample = |from: u64| {
            millis(2 + from.abs_diff(to.place)) + self.rng.between(Duration::ZERO, self.jitter)
        };
        let own = sample(self.place);
        let peers = self.proxies.iter();
        let peers = peers.filter(|peer| peer.is_up && peer.name != to.name);
        let peers = peers.map(|it| (it.name.clone(), sample(it.place)));
        RoundTrips {
            own,
            peers: peers.collect(),
        }
    }

    fn send_list(&mut self, lease: LeaseId, index: usize) {
        let member = |proxy: &Proxy| Member {
            name: proxy.name.clone(),
            group: "blue".parse().unwrap(),
            generation: Generation(1),
            epoch: proxy.epoch,
            addresses: vec![format!("{}:7443", proxy.name)],
            state: if proxy.is_up {
                MemberState::Alive
            } else {
                MemberState::Gone
            },
            ttl: None,
        };
        let list = self.proxies.iter().map(member).collect();
        // The spread of a proxy with 400 agents.
        self.pool.announced(Some(lease), None, seconds(3));
        self.pool.members(self.now, Some(lease), list);
        let round_trips = self.round_trips(index);
        self.pool.measured(self.now, lease, round_trips);
    }

    fn attempt(&mut self, lease: LeaseId, whom: AttemptDestination) {
        self.attempts += 1;
        let index = match whom {
            AttemptDestination::Configured { .. } => self.first,
            AttemptDestination::Directed { proxy, .. } => self.index(&proxy),
        };
        if !self.answers(index) {
            return self.pool.failed(self.now, lease, &mut self.rng);
        }
        let reached = ReachedProxy {
            proxy: self.proxies[index].name.clone(),
            epoch: self.proxies[index].epoch,
            group: "blue".parse().unwrap(),
            generation: Generation(1),
        };
        if self.pool.connected(self.now, lease, reached, &mut self.rng) == Verdict::Keep {
            self.connections.insert(lease, index);
            self.send_list(lease, index);
        }
    }

    fn close(&mut self, lease: LeaseId) {
        self.connections.remove(&lease);
        self.pool.closed(self.now, lease, &mut self.rng);
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            if self.next_list <= self.now {
                self.next_list = self.now + MINUTE;
                for (lease, index) in self.connections.clone() {
                    self.send_list(lease, index);
                }
            }
            match self.pool.poll(self.now) {
                Some(Action::Connect { lease, whom }) => self.attempt(lease, whom),
                Some(Action::LetGo { lease, .. }) => self.close(lease),
                None => self.probe_or_wait(end),
            }
        }
    }

    fn probe_or_wait(&mut self, end: Time) {
        if let Some(probe) = self.pool.poll_probe(self.now) {
            let index = self.index(&probe.proxy);
            self.probes.push((self.now, index));
            let balanced = probe.fallback.map(|_| self.rng.below(self.proxies.len()));
            let reached = self.answers(index).then_some(index).or(balanced);
            let result = reached.map(|it| (self.proxies[it].name.clone(), self.round_trips(it)));
            self.pool.probed(self.now, &probe.proxy, result);
        } else {
            let wake = self.pool.next_wake(self.now).unwrap_or(end);
            self.now = wake.min(self.next_list).min(end);
        }
    }

    fn set_zone(&mut self, place: u64, is_up: bool) {
        for proxy in self.proxies.iter_mut().filter(|it| it.place == place) {
            proxy.is_up = is_up;
            proxy.epoch += u64::from(is_up);
        }
        for (lease, index) in self.connections.clone() {
            if !self.answers(index) {
                self.close(lease);
            }
        }
        self.next_list = self.now;
    }

    /// The places of the connected proxies, in ascending order.
    fn places(&self) -> Vec<u64> {
        let indices = self.connections.values();
        let mut places: Vec<_> = indices.map(|index| self.proxies[*index].place).collect();
        places.sort_unstable();
        places
    }

    fn connected(&self) -> BTreeSet<usize> {
        self.connections.values().copied().collect()
    }

    /// The proxies at `place`, in the order of their hashes.
    fn by_hash(&self, place: u64) -> Vec<usize> {
        let all = 0..self.proxies.len();
        let mut indices: Vec<_> = all.filter(|it| self.proxies[*it].place == place).collect();
        indices.sort_by_key(|it| std::cmp::Reverse(rank(&self.name, &self.proxies[*it].name)));
        indices
    }
}

#[test]
fn one_connection_is_far_and_the_hash_decides_within_a_zone() {
    for number in 0..36 {
        for (count, near, far) in [(1, 1, 0), (2, 1, 1), (3, 2, 1), (5, 3, 2)] {
            let mut agent = Agent::new(number, 0, count, &zones(&[0, 120, 300], 3));
            agent.run_for(3 * MINUTE);
            let (home, next) = (agent.by_hash(0), agent.by_hash(120));
            let expected: BTreeSet<_> = home[..near].iter().chain(&next[..far]).copied().collect();
            assert_eq!(agent.connected(), expected, "a{number} with {count}");
            assert_eq!(agent.pool.failover(agent.now), None);
        }
    }
}

#[test]
fn one_zone_needs_no_probe() {
    for (number, place) in (0..20).zip([0, 80].into_iter().cycle()) {
        let mut agent = Agent::new(number, place, 2, &zones(&[0], 6));
        agent.run_for(3 * MINUTE);
        let expected: BTreeSet<_> = agent.by_hash(0)[..2].iter().copied().collect();
        assert_eq!((agent.connected(), agent.probes.len()), (expected, 0));
    }
}

#[test]
fn without_rebalancing_an_agent_neither_probes_nor_moves() {
    let mut agent = Agent::new(3, 0, 1, &zones(&[0, 120], 2));
    agent.pool.set_rebalancing(false);
    agent.run_for(60 * MINUTE);
    assert_eq!(agent.places(), [120]);
    assert_eq!((agent.attempts, agent.probes.len()), (1, 0));
}

#[test]
fn an_unreachable_proxy_leaves_its_place_to_the_same_zone() {
    for number in 0..24 {
        let mut agent = Agent::new(number, 0, 2, &zones(&[0, 120], 3));
        let best = [0, 120].map(|place| agent.by_hash(place)[0]);
        for index in best.into_iter().filter(|index| *index != agent.first) {
            agent.proxies[index].is_reachable = false;
        }
        agent.run_for(5 * MINUTE);
        for _ in 0..60 {
            assert_eq!(agent.places(), [0, 120], "a{number}");
            agent.run_for(MINUTE);
        }
    }
}

#[test]
fn a_lost_connection_is_replaced_in_its_zone() {
    for number in 0..24 {
        let mut agent = Agent::new(number, 0, 2, &zones(&[0, 120], 3));
        agent.run_for(3 * MINUTE);
        for (lease, index) in agent.connections.clone() {
            agent.proxies[index].is_up = false;
            agent.close(lease);
            agent.next_list = agent.now;
            agent.run_for(seconds(5));
            assert_eq!(agent.places(), [0, 120], "a{number}");
        }
    }
}

#[test]
fn an_agent_returns_to_its_zone_without_a_probe() {
    for number in 0..18 {
        let mut agent = Agent::new(number, 0, 2, &zones(&[0, 120, 300], 3));
        agent.run_for(3 * MINUTE);
        agent.set_zone(0, false);
        agent.run_for(10 * MINUTE);
        assert_eq!(agent.places(), [120, 300]);
        let failover = agent.pool.failover(agent.now).unwrap();
        assert_eq!((failover.from.1, failover.to.1), (millis(2), millis(122)));

        let probes = agent.probes.len();
        agent.set_zone(0, true);
        agent.run_for(MINUTE);
        assert_eq!(agent.places(), [0, 120], "a{number}");
        assert_eq!(agent.pool.failover(agent.now), None);
        assert_eq!(agent.probes.len(), probes);
    }
}

#[test]
fn an_agent_that_is_carried_to_another_zone_follows() {
    let mut agent = Agent::new(0, 0, 1, &zones(&[0, 120], 2));
    agent.run_for(3 * MINUTE);
    agent.place = 120;
    agent.run_for(9 * MINUTE);
    assert_eq!(agent.places(), [0], "a queue could last this long");
    agent.run_for(5 * MINUTE);
    assert_eq!(agent.places(), [120]);
    assert_eq!(agent.pool.failover(agent.now), None);
}

#[test]
fn a_day_with_jitter_and_load_causes_no_move() {
    // In a zone, at the margin between two, and far from all.
    for (number, place) in (0..12).zip([0, 46, 60, 500].into_iter().cycle()) {
        let count = if number % 3 == 0 { 1 } else { 2 };
        let mut agent = Agent::new(number, place, count, &zones(&[0, 120, 300], 3));
        agent.jitter = millis(10);
        agent.run_for(30 * MINUTE);
        let before = (agent.connected(), agent.attempts);
        for _ in 0..25 {
            agent.jitter = millis(400);
            agent.run_for(5 * MINUTE);
            agent.jitter = millis(10);
            agent.run_for(55 * MINUTE);
        }
        assert_eq!((agent.connected(), agent.attempts), before, "a{number}");
        assert!(agent.probes.len() <= 10, "{:?}", agent.probes);
    }
}

#[test]
fn a_probe_that_meets_a_queue_is_repeated() {
    for number in [2, 3, 6, 7] {
        let mut agent = Agent::new(number, 0, 1, &zones(&[0, 120], 2));
        agent.run_for(millis(1));
        agent.jitter = seconds(5);
        agent.run_for(seconds(20));
        assert!(!agent.probes.is_empty());
        agent.jitter = Duration::ZERO;
        agent.run_for(5 * MINUTE);
        assert_eq!(agent.places(), [0], "a{number}");
    }
}

#[test]
fn failing_probes_become_rare() {
    let mut proxies = zones(&[120, 0], 25);
    for proxy in &mut proxies[25..] {
        proxy.is_reachable = false;
    }
    let mut agent = Agent::new(0, 0, 1, &proxies);
    agent.run_for(DAY);
    assert!(
        (24..=36).contains(&agent.probes.len()),
        "{:?}",
        agent.probes
    );
    assert_eq!(agent.places(), [120]);
}

/// Each agent starts at any proxy. A sixth of them is in no zone.
#[test]
#[expect(clippy::disallowed_methods, reason = "the depth of the test")]
fn a_large_fleet_needs_few_probes() {
    let is_full = std::env::var("MESH_TEST_DEPTH").is_ok_and(|depth| depth == "full");
    let agents = if is_full { 10_000 } else { 600 };
    let places = [0, 70, 150, 240, 340];
    let proxies = zones(&places, 10);
    let (mut at_proxy, mut in_second) = (vec![0; proxies.len()], BTreeMap::new());
    let mut most = 0;
    for number in 0..agents {
        let place = places.get(number / 50 % 6).copied();
        let mut agent = Agent::new(number, place.unwrap_or(190), 2, &proxies);
        agent.run_for(if is_full { 15 } else { 3 } * MINUTE);
        if let Some(place) = place {
            let at_home = agent.places().into_iter().filter(|it| *it == place);
            assert_eq!(at_home.count(), 1, "a{number}");
        }
        most = most.max(agent.probes.len());
        for (time, index) in agent.probes {
            at_proxy[index] += 1;
            let second = (index, time.elapsed().as_secs());
            *in_second.entry(second).or_insert(0) += 1;
        }
    }
    let total: usize = at_proxy.iter().sum();
    let (busiest, peak) = (at_proxy.iter().max(), in_second.values().max());
    let figures = format!(
        "{agents} agents: {total} probes, at most {most} by one; at one proxy {busiest:?}, and {peak:?} in a second"
    );
    println!("{figures}");
    assert!(most < 3 * places.len() && total <= 2 * agents, "{figures}");
    assert!(busiest <= Some(&(agents / 10)), "{figures}");
    assert!(peak <= Some(&(agents / 100)), "{figures}");
}
