//! The metrics of the mesh.

use std::collections::BTreeMap;

use mesh_link::observe::metrics::{MetricsError, gauge_value};
use mesh_proto::Generation;
use mesh_proto::membership::KnownMember;
use mesh_proto::name::Group;
use mesh_proto::wire::{MemberState, Profile};
use prometheus::{IntGauge, IntGaugeVec, Registry};

use super::catalog;
use crate::context::member_state::{highest_generations, is_active, state_name};

/// The states of other proxies. Their series exist from the start.
pub(super) const STATES: [MemberState; 6] = [
    MemberState::Alive,
    MemberState::Suspect,
    MemberState::Draining,
    MemberState::Left,
    MemberState::Down,
    // All states that later versions add.
    MemberState::Other(u16::MAX),
];

/// The maximum number of groups with a series: this proxy's own, and the first others by name.
const GROUPS_MAX: usize = 32;

/// The metrics of known and connected proxies.
#[derive(Debug, Clone)]
pub(crate) struct MeshMetrics {
    members: IntGaugeVec,
    generations: IntGaugeVec,
    own_generation: IntGaugeVec,
    desired_peers: IntGauge,
    /// The connected peers.
    pub(crate) connected_peers: IntGauge,
}

impl MeshMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            members: catalog::MEMBERS.register(registry)?,
            generations: catalog::MEMBERSHIP_GENERATION.register(registry)?,
            own_generation: catalog::OWN_GENERATION.register(registry)?,
            desired_peers: catalog::DESIRED_PEERS.register(registry)?,
            connected_peers: catalog::CONNECTED_PEERS.register(registry)?,
        })
    }

    /// Updates the metrics from the members. `seeds`: whether the config names peers.
    pub(crate) fn set(&self, own: &Profile, others: &[KnownMember], seeds: bool) {
        for state in STATES.map(state_name) {
            let count = others
                .iter()
                .filter(|known| state_name(known.state) == state)
                .count();
            self.members
                .with_label_values(&[state])
                .set(gauge_value(count));
        }
        self.own_generation
            .with_label_values(&[own.group.as_str()])
            .set(gauge_value(own.generation.0));
        let active: Vec<&Profile> = others
            .iter()
            .filter(|known| is_active(known.state))
            .map(|known| &*known.profile)
            .collect();
        self.desired_peers
            .set(gauge_value(active.len().max(usize::from(seeds))));
        let labelled = active
            .into_iter()
            .map(|profile| (&profile.group, profile.generation));
        self.set_generations(&generations((&own.group, own.generation), labelled));
    }

    /// Updates the series of all groups, and removes those of groups without a proxy.
    fn set_generations(&self, generations: &BTreeMap<&Group, Generation>) {
        use prometheus::core::Collector as _;
        for family in self.generations.collect() {
            for series in family.get_metric() {
                let group = series.get_label().first().map_or("", |label| label.value());
                if !generations.keys().any(|known| known.as_str() == group) {
                    let _ = self.generations.remove_label_values(&[group]);
                }
            }
        }
        for (group, generation) in generations {
            let series = self.generations.with_label_values(&[group.as_str()]);
            series.set(gauge_value(generation.0));
        }
    }
}

/// The highest generation of each group that has a series.
fn generations<'a>(
    own: (&'a Group, Generation),
    others: impl Iterator<Item = (&'a Group, Generation)>,
) -> BTreeMap<&'a Group, Generation> {
    let mut highest = highest_generations(others.chain([own]));
    while highest.len() > GROUPS_MAX {
        let last = highest.keys().rev().find(|group| **group != own.0).copied();
        match last {
            Some(group) => highest.remove(group),
            None => break,
        };
    }
    highest
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn group(name: &str) -> Group {
        name.parse().unwrap()
    }

    #[test]
    fn only_groups_with_proxies_have_a_generation() {
        let metrics = MeshMetrics::new(&Registry::new()).unwrap();
        let labelled = |series: &IntGaugeVec| {
            use prometheus::core::Collector as _;
            let family = series.collect().remove(0);
            let labelled = family.get_metric().iter().map(|series| {
                let group = series.get_label()[0].value().to_owned();
                (group, series.get_gauge().get_value() as u64)
            });
            labelled.collect::<BTreeMap<_, _>>()
        };
        let (blue, green, zulu) = (group("blue"), group("green"), group("zulu"));
        let others = [
            (&green, Generation(4)),
            (&blue, Generation(3)),
            (&green, Generation(5)),
        ];
        metrics.set_generations(&generations((&blue, Generation(2)), others.into_iter()));
        let expected = [("blue".to_owned(), 3), ("green".to_owned(), 5)];
        assert_eq!(labelled(&metrics.generations), BTreeMap::from(expected));

        // The series of a group ends with its last proxy.
        metrics.set_generations(&generations((&blue, Generation(2)), std::iter::empty()));
        let expected = [("blue".to_owned(), 2)];
        assert_eq!(labelled(&metrics.generations), BTreeMap::from(expected));

        let many: Vec<Group> = (0..100).map(|n| group(&format!("g{n:02}"))).collect();
        let others = many.iter().map(|group| (group, Generation(1)));
        let kept = generations((&zulu, Generation(7)), others);
        assert_eq!(kept.len(), GROUPS_MAX);
        assert_eq!(kept[&zulu], Generation(7));
        assert!(kept.contains_key(&many[0]) && !kept.contains_key(&many[99]));
    }
}
