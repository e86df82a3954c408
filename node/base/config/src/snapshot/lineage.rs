//! Decides whether one snapshot descends from another. Numbers alone cannot: a source that was restored from a backup
//! uses them a second time. Each start of a source therefore numbers its snapshots within a random *run*.

use serde::{Deserialize, Serialize};

/// The most runs that are remembered. A start without a change adds none.
const RUNS_MAX: usize = 512;

/// Each run with its last number, in ascending order of the numbers. The last entry identifies the snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(Vec<(u64, u64)>);

impl Lineage {
    /// The number of the snapshot, or 0 without one.
    pub fn number(&self) -> u64 {
        self.0.last().map_or(0, |(_, number)| *number)
    }

    /// Whether this is the snapshot `other`, or descends from it. One that is older than all remembered runs counts as
    /// an ancestor.
    pub fn covers(&self, other: &Self) -> bool {
        let Some(&(run, number)) = other.0.last() else {
            return true;
        };
        let is_forgotten = self.0.len() >= RUNS_MAX && self.0.iter().all(|own| number < own.1);
        is_forgotten || self.0.iter().any(|own| own.0 == run && number <= own.1)
    }

    /// Whether both have a common ancestor.
    pub fn is_related(&self, other: &Self) -> bool {
        self.0
            .iter()
            .any(|own| other.0.iter().any(|it| it.0 == own.0))
    }

    /// Adds a snapshot.
    pub fn advance(&mut self, run: u64) {
        self.merge(&Self(vec![(run, self.number().saturating_add(1))]));
    }

    /// Makes the next snapshot descend from `other` too.
    pub fn merge(&mut self, other: &Self) {
        for &(run, number) in &other.0 {
            match self.0.iter_mut().find(|own| own.0 == run) {
                Some(own) => own.1 = own.1.max(number),
                None => self.0.push((run, number)),
            }
        }
        self.0.sort_by_key(|(_, number)| *number);
        self.0.drain(..self.0.len().saturating_sub(RUNS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: &Lineage, runs: impl IntoIterator<Item = u64>) -> Lineage {
        let mut lineage = start.clone();
        runs.into_iter().for_each(|run| lineage.advance(run));
        lineage
    }

    #[test]
    fn a_restored_source_does_not_catch_up_by_counting() {
        let backup = after(&Lineage::default(), [1, 1]);
        let (follower, mut restored) = (after(&backup, [1, 2]), after(&backup, [3; 10]));
        assert!(follower.covers(&backup) && restored.covers(&backup));
        assert!(!backup.covers(&follower) && !restored.covers(&follower));
        assert!(restored.is_related(&follower));
        assert!(!after(&Lineage::default(), [4]).is_related(&follower));
        restored.merge(&follower);
        restored.advance(3);
        assert_eq!(restored.number(), 13);
        assert!(restored.covers(&follower) && restored.covers(&after(&backup, [1])));
    }

    #[test]
    fn a_follower_may_return_after_any_number_of_runs() {
        let follower = after(&Lineage::default(), [0]);
        let source = after(&follower, 1..2 * RUNS_MAX as u64);
        assert_eq!(source.0.len(), RUNS_MAX);
        assert!(source.covers(&follower) && !source.covers(&after(&source, [0])));
    }
}
