//! A cluster in which each node has a list and a [`Model`] of it. Random pairs exchange, so partitions are the rule.
//!
//! Besides the comparison with the model, these promises are checked:
//!
//! - A denial that one node has saved reaches all proxies and the signer, and a signed one also the agents.
//! - It then stays until the CA lifts it, whatever happens to files and proxies, while one complete copy remains.
//! - The stolen proxy can neither end a denial nor deny a proxy.
//! - A proxy denies users and agents without any other node.

use std::collections::BTreeSet;

use mesh_proto::denials::{Denial, DenialList, Record, Scope, Summary};

use super::model::{Fact, Key, Model};
use super::rules::{SIGNED_BYTES_START, ToyRules, answer, hash, save};

/// The honest proxies are the first nodes. The signer and then the agents follow.
const PROXIES: usize = 3;
const SIGNER: usize = PROXIES;
const NODES: usize = SIGNER + 3;

const LIAR: &str = "proxy:liar";
const PLAIN_ENTRIES: &[&str] = &["user:alice", "user:bob", "agent:a1", "serial 4f"];
const PROXY_ENTRIES: &[&str] = &[LIAR, "proxy:old", "serial 4f"];

#[derive(Clone)]
struct Node {
    scope: Scope,
    rules: ToyRules,
    list: DenialList,
    model: Model,
    backup: (Vec<Record>, Model),
    /// Its `tls.deny`, which keeps all its lines.
    lines: BTreeSet<&'static str>,
    /// Whether it must have [`World::promised`].
    is_complete: bool,
}

impl Node {
    fn add(&mut self, fact: &Fact) {
        let _ = self.list.insert(fact.record(), &self.rules);
        self.model.merge([fact.clone()], &self.rules);
    }

    fn read_lines(&mut self) {
        for line in self.lines.clone() {
            self.add(&Fact::Unsigned((line.to_owned(), 0)));
        }
    }

    fn file(&self) -> (Vec<Record>, Model) {
        (save(&self.list), self.model.clone())
    }

    fn start(&mut self, (records, model): (Vec<Record>, Model)) {
        self.list = DenialList::default();
        for record in records {
            self.list.restore(record, &self.rules);
        }
        self.model = model;
        self.model.apply_rules(&self.rules);
        self.read_lines();
    }

    fn send_to(&mut self, receiver: &mut Self, summary: &Summary) {
        for record in answer(&mut self.list, summary, self.scope, &self.rules) {
            let _ = receiver.list.insert(record, &receiver.rules);
        }
    }

    fn matches(&mut self, other: &mut Self) -> bool {
        let own = self.list.digests(self.scope, &self.rules);
        own.matches(other.list.digests(other.scope, &other.rules))
    }

    /// Returns the scope and the key of each denial in the real list, sorted.
    fn denials(&self) -> Vec<(Scope, &str, u64)> {
        let signed = self.list.signed_denials();
        let unsigned = self.list.unsigned_denials();
        let mut denials: Vec<_> = (signed.map(|denial| (Scope::Signed, denial)))
            .chain(unsigned.map(|denial| (Scope::All, denial)))
            .map(|(scope, denial)| (scope, denial.entry.as_str(), denial.nonce))
            .collect();
        denials.sort_unstable();
        denials
    }

    /// Asserts that it has those of the denials that are within its scope.
    #[track_caller]
    fn assert_has(&self, facts: &BTreeSet<Fact>) {
        let denials = self.denials();
        for row in facts.iter().filter_map(row) {
            let is_kept = row.0 > self.scope || denials.binary_search(&row).is_ok();
            assert!(is_kept, "{row:?} is missing");
        }
    }
}

fn row(fact: &Fact) -> Option<(Scope, &str, u64)> {
    let (entry, nonce) = fact.denied()?;
    Some((fact.scope(), entry, *nonce))
}

pub(super) struct World {
    random: u128,
    nodes: Vec<Node>,
    /// The CA that signs.
    ca: u8,
    /// All that was ever made, except by the liar, who can replay it.
    history: Vec<Fact>,
    /// The denials that have spread once, and that the CA has not lifted since.
    promised: BTreeSet<Fact>,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let node = |index| Node {
            scope: if index <= SIGNER {
                Scope::All
            } else {
                Scope::Signed
            },
            rules: ToyRules(0..=0),
            list: DenialList::default(),
            model: Model::default(),
            backup: Default::default(),
            lines: BTreeSet::new(),
            is_complete: true,
        };
        Self {
            random: seed.into(),
            nodes: (0..NODES).map(node).collect(),
            ca: 0,
            history: Vec::new(),
            promised: BTreeSet::new(),
        }
    }

    pub(super) fn step(&mut self) {
        let proxy = self.below(PROXIES);
        let node = self.below(NODES);
        match self.below(100) {
            0..8 => {
                let fact = Fact::Unsigned(self.key(PLAIN_ENTRIES));
                self.submit(proxy, fact.clone());
                self.nodes[proxy].assert_has(&[fact].into());
            }
            8..13 => {
                let key = self.key(PROXY_ENTRIES);
                self.submit(proxy, Fact::Signed(self.ca, key));
            }
            13..20 => self.lift(proxy),
            20..23 => {
                let line = self.entry(&[PLAIN_ENTRIES, PROXY_ENTRIES].concat());
                self.nodes[proxy].lines.insert(line);
                self.nodes[proxy].read_lines();
            }
            23..50 => self.exchange(node, proxy),
            50..55 => {
                let file = self.nodes[node].file();
                self.nodes[node].start(file);
            }
            55..60 => self.nodes[node].backup = self.nodes[node].file(),
            60..64 => self.replace_file(node, self.nodes[node].backup.clone()),
            64..66 => self.replace_file(node, Default::default()),
            66 => self.replace_proxies(),
            67..70 => self.settle(),
            70..82 => self.rotate(),
            _ => self.lie(node),
        }
        self.check();
    }

    /// Ends the partitions. Two rounds through one proxy must be enough.
    pub(super) fn settle(&mut self) {
        let hub = self.below(PROXIES);
        let saved = self.nodes[..=SIGNER].iter().flat_map(|node| &node.model.0);
        let saved: Vec<Fact> = saved.cloned().collect();
        for node in (0..NODES).chain(0..NODES) {
            self.exchange(node, hub);
        }
        // During a rotation, only some nodes accept the records of the former CA.
        let is_lasting = |fact: &Fact| !matches!(fact, Fact::Signed(ca, _) if *ca != self.ca);
        let lasting = saved.into_iter().filter(|fact| {
            is_lasting(fact) && fact.denied().is_some_and(|key| !self.was_lifted(key))
        });
        self.promised.extend(lasting.collect::<Vec<_>>());
        let mut hub = self.nodes[hub].clone();
        let have_same_cas = self.nodes.iter().all(|node| node.rules == hub.rules);
        for node in &mut self.nodes {
            node.is_complete = true;
            assert!(!have_same_cas || node.matches(&mut hub), "the lists differ");
        }
        self.check();
    }

    fn check(&self) {
        for node in &self.nodes {
            let mut expected: Vec<_> = node.model.0.iter().filter_map(row).collect();
            expected.sort_unstable();
            assert_eq!(node.denials(), expected);
            let signed = node
                .model
                .0
                .iter()
                .filter(|fact| fact.scope() == Scope::Signed);
            assert_eq!(node.list.signed_records().count(), signed.count());
            if node.is_complete {
                node.assert_has(&self.promised);
            }
        }
    }

    fn was_lifted(&self, key: &Key) -> bool {
        let mut history = self.history.iter();
        history.any(|fact| matches!(fact, Fact::Lifting(_, keys) if keys.contains(key)))
    }

    fn submit(&mut self, proxy: usize, fact: Fact) {
        self.nodes[proxy].add(&fact);
        self.history.push(fact);
    }

    /// Lifts the denials of an entry that one proxy lists, and its line.
    fn lift(&mut self, proxy: usize) {
        let entry = self.entry(&[PLAIN_ENTRIES, PROXY_ENTRIES].concat());
        let listed = self.nodes[proxy].model.0.iter().filter_map(Fact::denied);
        let mut keys: Vec<Key> = listed.filter(|key| key.0 == entry).cloned().collect();
        keys.push((entry.to_owned(), 0));
        self.promised
            .retain(|fact| fact.denied().is_some_and(|key| !keys.contains(key)));
        self.submit(proxy, Fact::Lifting(self.ca, keys));
    }

    /// The real lists exchange only if their digests differ. The models always do.
    fn exchange(&mut self, opener: usize, proxy: usize) {
        let Ok([opener, proxy]) = self.nodes.get_disjoint_mut([opener, proxy]) else {
            return;
        };
        let scope = opener.scope;
        if !opener.matches(proxy) {
            let first = opener.list.summary(scope, &opener.rules);
            let second = proxy.list.summary(scope, &proxy.rules);
            proxy.send_to(opener, &first);
            opener.send_to(proxy, &second);
        }
        opener.model.merge(proxy.model.within(scope), &opener.rules);
        proxy.model.merge(opener.model.within(scope), &proxy.rules);
        opener.is_complete |= proxy.is_complete;
        proxy.is_complete |= opener.is_complete && scope == Scope::All;
    }

    /// Returns another node that has the whole list.
    fn complete_node_besides(&self, node: usize) -> Option<usize> {
        (0..=SIGNER).find(|other| *other != node && self.nodes[*other].is_complete)
    }

    fn replace_file(&mut self, node: usize, file: (Vec<Record>, Model)) {
        if self.complete_node_besides(node).is_some() {
            self.nodes[node].start(file);
            self.nodes[node].is_complete = false;
        }
    }

    fn replace_proxies(&mut self) {
        for proxy in 0..PROXIES {
            if let Some(other) = self.complete_node_besides(proxy) {
                self.nodes[proxy].lines.clear();
                self.replace_file(proxy, Default::default());
                self.lie(proxy);
                self.exchange(other, proxy);
            }
        }
    }

    /// Takes the next step of a rotation: one node removes the former CA or adds the next one, or that CA takes over.
    fn rotate(&mut self) {
        let ca = self.ca;
        let find = |is_due: &dyn Fn(&ToyRules) -> bool| {
            self.nodes.iter().position(|node| is_due(&node.rules))
        };
        if let Some(node) = find(&|rules| *rules.0.start() < ca) {
            self.trust(node, ToyRules(ca..=ca));
        } else if let Some(node) = find(&|rules| *rules.0.end() == ca) {
            self.trust(node, ToyRules(ca..=ca + 1));
        } else {
            self.settle();
            self.ca += 1;
            self.promised.retain(|fact| fact.scope() == Scope::All);
            for fact in self.nodes[0].model.within(Scope::Signed) {
                if let Some((entry, _)) = fact.denied() {
                    let key = (entry.clone(), self.nonce());
                    self.submit(0, Fact::Signed(self.ca, key));
                }
            }
            self.settle();
        }
    }

    /// Changes the CAs with a restart or a reload.
    fn trust(&mut self, node: usize, rules: ToyRules) {
        let restarts = self.below(2) == 0;
        let node = &mut self.nodes[node];
        node.rules = rules;
        if restarts {
            node.start(node.file());
        } else {
            node.list.check_signatures(&node.rules);
            node.model.apply_rules(&node.rules);
            node.read_lines();
        }
    }

    /// The stolen proxy sends something to a node, and withholds all else. The model receives only what is genuine.
    fn lie(&mut self, victim: usize) {
        let mut signed = self.nodes[victim].list.signed_denials();
        let is_revoked = signed.any(|denial| denial.entry == LIAR);
        drop(signed);
        let scope = if is_revoked {
            Scope::Signed
        } else {
            self.nodes[victim].scope
        };
        let index = self.below(self.history.len().max(1));
        let earlier = self.history.get(index).cloned();
        let keys = self.nodes[victim].model.0.iter().filter_map(Fact::denied);
        let lifting = Fact::Lifting(self.ca, keys.cloned().collect());
        let denial = Fact::Signed(self.ca, self.key(&["proxy:p0"]));
        match self.below(6) {
            0 => {
                // A damaged copy of a genuine record must not block that record.
                for fact in [lifting, denial].iter().chain(&earlier) {
                    self.forge(victim, fact);
                }
            }
            1 => {
                let key = self.key(&["proxy:p0"]);
                let lifted = self.promised.iter().filter_map(Fact::denied);
                let lifting = Fact::Lifting(u8::MAX, lifted.cloned().collect());
                self.nodes[victim].add(&lifting);
                self.nodes[victim].add(&Fact::Signed(u8::MAX, key.clone()));
                self.nodes[victim].add(&Fact::Unsigned(key));
            }
            2 if scope == Scope::All => {
                for _ in 0..10 {
                    let key = self.key(PLAIN_ENTRIES);
                    self.nodes[victim].add(&Fact::Unsigned(key));
                }
            }
            3 => self.send_false_summary(victim, scope),
            _ => {
                if let Some(fact) = earlier.filter(|fact| fact.scope() <= scope) {
                    self.replay(victim, fact);
                }
            }
        }
    }

    fn forge(&mut self, victim: usize, fact: &Fact) {
        if let Record::Signed(mut bytes) = fact.record() {
            bytes[1 + self.below(SIGNED_BYTES_START - 1)] ^= 1;
            let node = &mut self.nodes[victim];
            let cut = bytes[..bytes.len() / 2].to_vec();
            for bytes in [bytes, cut] {
                assert_ne!(
                    node.list.insert(Record::Signed(bytes), &node.rules),
                    Ok(true)
                );
            }
        }
    }

    /// Changes the parts that the id does not cover.
    fn replay(&mut self, victim: usize, fact: Fact) {
        let mut record = fact.record();
        match &mut record {
            Record::Unsigned(Denial { origin, .. }) => origin.push_str("another proxy"),
            Record::Signed(bytes) => bytes[0] = 1,
        }
        let node = &mut self.nodes[victim];
        let _ = node.list.insert(record, &node.rules);
        node.model.merge([fact], &node.rules);
    }

    fn send_false_summary(&mut self, victim: usize, scope: Scope) {
        let buckets = (0..100).map(|_| (self.below(600).try_into().unwrap(), self.random));
        let summary = Summary {
            scope: Scope::All,
            buckets: buckets.collect(),
        };
        let node = &mut self.nodes[victim];
        let records = answer(&mut node.list, &summary, scope, &node.rules);
        assert!(records.iter().all(|record| record.scope() <= scope));
    }

    fn key(&mut self, entries: &[&'static str]) -> Key {
        (self.entry(entries).to_owned(), self.nonce())
    }

    fn entry(&mut self, entries: &[&'static str]) -> &'static str {
        entries[self.below(entries.len())]
    }

    fn nonce(&mut self) -> u64 {
        self.random = hash(&self.random.to_be_bytes());
        (self.random >> 64).try_into().unwrap()
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.nonce() % bound as u64).try_into().unwrap()
    }
}
