//! What the states and generations of proxies mean.

use std::collections::BTreeMap;

use mesh_proto::Generation;
use mesh_proto::name::Group;
use mesh_proto::wire::MemberState;

/// Whether a proxy in this state may serve.
pub(crate) fn is_active(state: MemberState) -> bool {
    match state {
        MemberState::Alive
        | MemberState::Suspect
        | MemberState::Draining
        | MemberState::Other(_) => true,
        MemberState::Left | MemberState::Down => false,
    }
}

/// The name of a state in logs, metrics and the admin API.
pub(crate) fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Draining => "draining",
        MemberState::Left => "left",
        MemberState::Down => "down",
        MemberState::Other(_) => "other",
    }
}

/// Returns the highest generation of each group. Agents leave the proxies of lower ones.
pub(crate) fn highest_generations<'a>(
    proxies: impl Iterator<Item = (&'a Group, Generation)>,
) -> BTreeMap<&'a Group, Generation> {
    let mut highest = BTreeMap::new();
    for (group, generation) in proxies {
        let known = highest.entry(group).or_insert(generation);
        *known = generation.max(*known);
    }
    highest
}
