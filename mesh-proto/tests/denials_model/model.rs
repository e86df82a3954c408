//! The reference: a plain set without ids, digests or limits, which a node sends whole.

use std::collections::BTreeSet;

use mesh_proto::denials::{Record, Scope, Statement};

use super::rules::{ToyRules, denial, hash, sign};

/// The entry and the nonce of a denial.
pub(super) type Key = (String, u64);

/// A record. The numbers are those of the CAs that have signed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fact {
    Unsigned(Key),
    Signed(u8, Key),
    Lifting(u8, Vec<Key>),
}

impl Fact {
    pub(super) fn record(&self) -> Record {
        let of_key = |(entry, nonce): &Key| denial(entry, *nonce);
        match self {
            Self::Unsigned(key) => Record::Unsigned(of_key(key)),
            Self::Signed(ca, key) => Record::Signed(sign(*ca, &Statement::Deny(of_key(key)))),
            Self::Lifting(ca, keys) => {
                let denials = keys.iter().map(of_key);
                let ids = denials.flat_map(|denial| [denial.id(hash), denial.signed_id(hash)]);
                Record::Signed(sign(*ca, &Statement::Lift(ids.collect())))
            }
        }
    }

    /// Returns `None` for a lifting.
    pub(super) fn denied(&self) -> Option<&Key> {
        match self {
            Self::Unsigned(key) | Self::Signed(_, key) => Some(key),
            Self::Lifting(..) => None,
        }
    }

    pub(super) fn scope(&self) -> Scope {
        match self {
            Self::Unsigned(_) => Scope::All,
            Self::Signed(..) | Self::Lifting(..) => Scope::Signed,
        }
    }

    fn is_valid(&self, rules: &ToyRules) -> bool {
        match self {
            Self::Unsigned((entry, _)) => !entry.starts_with("proxy:"),
            Self::Signed(ca, _) | Self::Lifting(ca, _) => rules.0.contains(ca),
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Model(pub(super) BTreeSet<Fact>);

impl Model {
    pub(super) fn merge(&mut self, facts: impl IntoIterator<Item = Fact>, rules: &ToyRules) {
        let valid = facts.into_iter().filter(|fact| fact.is_valid(rules));
        self.0.extend(valid);
        let mut lifted = BTreeSet::new();
        for fact in &self.0 {
            if let Fact::Lifting(_, keys) = fact {
                lifted.extend(keys.iter().cloned());
            }
        }
        self.0
            .retain(|fact| fact.denied().is_none_or(|key| !lifted.contains(key)));
    }

    /// The denials of a former CA become unsigned, and its liftings are dropped.
    pub(super) fn apply_rules(&mut self, rules: &ToyRules) {
        let facts = std::mem::take(&mut self.0).into_iter();
        let facts = facts.map(|fact| match fact.denied() {
            Some(key) if !fact.is_valid(rules) => Fact::Unsigned(key.clone()),
            _ => fact,
        });
        self.merge(facts, rules);
    }

    pub(super) fn within(&self, scope: Scope) -> Vec<Fact> {
        let facts = self.0.iter().filter(|fact| fact.scope() <= scope);
        facts.cloned().collect()
    }
}
