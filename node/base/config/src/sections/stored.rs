//! The keys of the sections that have no config struct.

use super::RootKeys;
use super::sso::SsoKeys;
use crate::Reloaded;

/// The keys of a node that belong to no config struct, by section.
#[derive(Debug, Clone, Default)]
pub struct NodeKeys {
    /// The top level.
    pub root: RootKeys,
    pub sso: SsoKeys,
}

impl NodeKeys {
    /// Reports the keys in which `new` differs, and reverts those that need a restart.
    pub(crate) fn reload(&self, new: &mut Self, report: &mut Reloaded) {
        self.root.reload(&mut new.root, "", report);
        self.sso.reload(&mut new.sso, "sso", report);
    }
}
