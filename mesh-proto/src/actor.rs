//! Principals together with what their certificates state about them.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, LazyLock};

use crate::grant::PrincipalPattern;
use crate::name::{USER_GROUPS_MAX, UserGroup};
use crate::principal::{InvalidPrincipal, Principal};
use crate::text::quote;

/// The prefix of a group wherever users are named.
pub const GROUP_PREFIX: &str = "group:";

/// The entry of [`Actor::from_list`] for a login by single sign-on.
const SSO_ENTRY: &str = "sso";

/// The most groups that a message names, so that a refusal keeps room for its remedy.
const DESCRIBED_GROUPS_MAX: usize = 5;

/// What decides the rights of a client besides its principal: the statements of a user's certificate, or whether the
/// client of an ingress chooses its target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct UserAttributes(Option<Arc<Stated>>);

#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct Stated {
    /// Sorted and distinct.
    groups: Vec<UserGroup>,
    is_sso: bool,
    chooses_target: bool,
}

impl UserAttributes {
    /// No groups, and no single sign-on.
    pub const NONE: &'static Self = &Self(None);

    /// Ignores the groups after the first [`USER_GROUPS_MAX`].
    #[must_use]
    pub fn new(mut groups: Vec<UserGroup>, is_sso: bool) -> Self {
        if groups.is_empty() && !is_sso {
            return Self::default();
        }
        groups.truncate(USER_GROUPS_MAX);
        let groups = BTreeSet::from_iter(groups).into_iter().collect();
        Self(Some(Arc::new(Stated {
            groups,
            is_sso,
            chooses_target: false,
        })))
    }

    /// Whether this client of an ingress selects the agent or the target itself: by a URL, a proxy request or a host
    /// name. Only the proxy with that ingress knows this, so it is not sent to peers.
    #[must_use]
    pub fn chooses_target(&self) -> bool {
        self.0.as_ref().is_some_and(|stated| stated.chooses_target)
    }

    /// The groups, sorted by name.
    #[must_use]
    pub fn groups(&self) -> &[UserGroup] {
        self.0.as_ref().map_or(&[], |stated| &stated.groups)
    }

    /// Whether the certificate is one of single sign-on.
    #[must_use]
    pub fn is_sso(&self) -> bool {
        self.0.as_ref().is_some_and(|stated| stated.is_sso)
    }

    /// The value of the log field `groups`: the names with commas between them, if there are any.
    #[must_use]
    pub fn log_field(&self) -> Option<String> {
        let names: Vec<&str> = self.groups().iter().map(UserGroup::as_str).collect();
        (!names.is_empty()).then(|| names.join(","))
    }

    /// Names their holder in a message: `user:bob`, or `user:bob (in group:dev, group:ops)`.
    #[must_use]
    pub fn describe(&self, principal: &Principal) -> String {
        let groups = self.groups();
        if groups.is_empty() {
            return principal.to_string();
        }
        let named = groups.iter().take(DESCRIBED_GROUPS_MAX);
        let mut named: Vec<_> = named.map(|name| format!("{GROUP_PREFIX}{name}")).collect();
        if groups.len() > named.len() {
            named.push(format!("and {} more", groups.len() - named.len()));
        }
        format!("{principal} (in {})", named.join(", "))
    }
}

/// Everything about a client that decides its rights. `Display` writes only the principal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Actor {
    /// The identity.
    pub principal: Principal,
    /// Groups count only for a user.
    pub attributes: UserAttributes,
}

impl Actor {
    /// Parses a principal. A user may be followed by groups and by `sso`, as in `user:bob,group:ops,sso`.
    ///
    /// # Errors
    /// Returns an error if an entry is invalid, or if there are too many groups.
    pub fn from_list(text: &str) -> Result<Self, InvalidPrincipal> {
        let invalid = |rule: String| InvalidPrincipal {
            value: quote(text),
            rule,
        };
        let form = "write a user and then the groups, as in user:alice,group:ops";
        if text.starts_with(GROUP_PREFIX) {
            return Err(invalid(form.to_owned()));
        }
        // The name of an ingress may contain commas.
        let Some((user, rest)) = text.split_once(',').filter(|_| text.starts_with("user:")) else {
            return text.parse::<Principal>().map(Self::from);
        };
        let (mut groups, mut is_sso) = (Vec::new(), false);
        for entry in rest.split(',').map(str::trim) {
            match entry
                .strip_prefix(GROUP_PREFIX)
                .map(str::parse::<UserGroup>)
            {
                Some(_) if groups.len() == USER_GROUPS_MAX => {
                    let rule = format!("a user has at most {USER_GROUPS_MAX} groups");
                    return Err(invalid(rule));
                }
                Some(group) => groups.push(group.map_err(|error| invalid(error.rule))?),
                None if entry == SSO_ENTRY => is_sso = true,
                None => return Err(invalid(form.to_owned())),
            }
        }
        Ok(Self {
            principal: user.parse()?,
            attributes: UserAttributes::new(groups, is_sso),
        })
    }

    /// Returns this client at a place where it [may choose its target](UserAttributes::chooses_target). That changes
    /// only the rights of an ingress, because all other principals always need a grant.
    #[must_use]
    pub fn choosing_target(mut self, chooses: bool) -> Self {
        // Shared, so that a request needs no allocation for it.
        static CHOOSING: LazyLock<Arc<Stated>> = LazyLock::new(|| {
            Arc::new(Stated {
                chooses_target: true,
                ..Stated::default()
            })
        });
        if chooses && matches!(self.principal, Principal::Ingress(_)) {
            self.attributes = UserAttributes(Some(CHOOSING.clone()));
        }
        self
    }

    /// The inverse of [`Self::from_list`].
    #[must_use]
    pub fn to_list(&self) -> String {
        let mut list = self.to_string();
        for group in self.attributes.groups() {
            list.extend([",", GROUP_PREFIX, group.as_str()]);
        }
        if self.attributes.is_sso() {
            list.extend([",", SSO_ENTRY]);
        }
        list
    }

    /// Whether one of the patterns matches the principal or one of its groups.
    #[must_use]
    pub fn is_in(&self, patterns: &[PrincipalPattern]) -> bool {
        let mut patterns = patterns.iter();
        patterns.any(|pattern| pattern.includes(&self.principal, &self.attributes))
    }

    /// See [`UserAttributes::describe`].
    #[must_use]
    pub fn describe(&self) -> String {
        self.attributes.describe(&self.principal)
    }
}

impl From<Principal> for Actor {
    fn from(principal: Principal) -> Self {
        Self {
            principal,
            attributes: UserAttributes::default(),
        }
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.principal.fmt(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_groups(count: usize) -> String {
        let groups = (0..count).map(|number| format!(",group:g{number:02}"));
        format!("user:bob{}", String::from_iter(groups))
    }

    #[test]
    fn the_order_and_repetitions_of_groups_do_not_matter() {
        let actor = Actor::from_list("user:bob,group:ops, group:dev,group:ops").unwrap();
        assert_eq!(
            Actor::from_list("user:bob,group:dev,group:ops"),
            Ok(actor.clone())
        );
        assert_eq!(actor.to_string(), "user:bob");
        assert_eq!(actor.describe(), "user:bob (in group:dev, group:ops)");
        assert_eq!(actor.attributes.log_field().unwrap(), "dev,ops");
        assert!(!actor.attributes.is_sso());

        let sso = Actor::from_list("user:bob,sso").unwrap().attributes;
        assert!(sso.is_sso() && sso.log_field().is_none());
        assert_eq!(
            UserAttributes::new(Vec::new(), false),
            *UserAttributes::NONE
        );
        assert_eq!(
            Actor::from_list("ingress:a,b").unwrap().to_string(),
            "ingress:a,b"
        );
    }

    #[test]
    fn a_list_keeps_the_groups_and_the_kind_of_login() {
        for list in ["user:bob", "user:bob,group:dev,group:ops,sso"] {
            assert_eq!(Actor::from_list(list).unwrap().to_list(), list);
        }
    }

    #[test]
    fn a_message_names_only_the_first_groups() {
        let text = Actor::from_list(&with_groups(USER_GROUPS_MAX))
            .unwrap()
            .describe();
        assert!(text.ends_with("group:g04, and 27 more)"), "{text}");
    }

    #[test]
    fn invalid_lists_are_rejected_with_the_rule() {
        for (text, expected) in [
            ("group:ops", "user:alice,group:ops"),
            ("user:bob,ops", "user:alice,group:ops"),
            ("user:bob,", "user:alice,group:ops"),
            ("user:bob,group:Ops", "upper case"),
            ("user:Bob,group:ops", "upper case"),
            ("agent:a1,group:ops", "',' is not allowed"),
            (&with_groups(USER_GROUPS_MAX + 1), "at most 32"),
        ] {
            let error = Actor::from_list(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
