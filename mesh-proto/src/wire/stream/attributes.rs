//! What a [`Dial`] states about the certificate of its user.

use super::Dial;
use crate::actor::{Actor, UserAttributes};
use crate::name::{USER_GROUPS_MAX, UserGroup};
use crate::principal::Principal;
use crate::wire::{ext, tags};

impl Dial {
    /// Adds what the user's certificate states. Never send that to another cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn with_attributes(mut self, attributes: &UserAttributes) -> Self {
        let groups = attributes.groups().iter().map(UserGroup::as_str);
        ext::set_words(&mut self.ext, tags::dial::GROUPS, groups);
        if attributes.is_sso() {
            ext::set(&mut self.ext, tags::dial::SSO, &[]);
        }
        self
    }

    /// What the user's certificate states. Ignore it unless a proxy of the same cluster sent the dial.
    #[doc(hidden)]
    #[must_use]
    pub fn attributes(&self) -> UserAttributes {
        if !matches!(self.principal, Principal::User(_)) {
            return UserAttributes::default();
        }
        let words = ext::get_words(&self.ext, tags::dial::GROUPS).take(USER_GROUPS_MAX);
        let groups = words.filter_map(|word| word.parse().ok()).collect();
        UserAttributes::new(groups, ext::get(&self.ext, tags::dial::SSO).is_some())
    }

    /// The principal with its [attributes](Self::attributes).
    #[doc(hidden)]
    #[must_use]
    pub fn actor(&self) -> Actor {
        Actor {
            principal: self.principal.clone(),
            attributes: self.attributes(),
        }
    }
}
