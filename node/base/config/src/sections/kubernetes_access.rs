//! `[[kubernetes.access]]`

use mesh_api::kube::NAME_PREFIX;
use mesh_proto::grant::PrincipalPattern;

use super::grant::patterns;
use super::sets;
use crate::checker::Checker;
use crate::declare::settings;
use crate::errors::quoted;
use crate::full_key::FullKey;
use crate::setting::Setting;
use crate::values::{string, table};

/// The longest name of a group, in bytes.
const GROUP_BYTES_MAX: usize = 128;

settings! {
    /// Permits users to use `service:kube`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct AccessRule from AccessSection;

    required {
        /// The users who may use the Kubernetes API, each as `mesh:NAME`.
        who: Vec<PrincipalPattern> =>
            patterns(sets::principal("a user pattern")).and_then(only_users).example(r#"["user:dev-*"]"#).live(),
    }
    optional {
        /// Their groups in Kubernetes, where each has the prefix `mesh:`.
        ///
        /// A user gets the groups of all matching rules.
        groups: Vec<String> = Vec::new() => string("group", parse_group)
            .shown(String::clone)
            .list()
            .at_most(32, "bind several roles to one group")
            .example(r#"["devs"]"#)
            .live(),
    }
}

pub(super) fn rules() -> Setting<Vec<AccessRule>> {
    table::<AccessSection>()
        .list()
        .at_most(256, "use sets, or patterns with a star")
        .if_absent("none")
        .live()
        .and_then(|_, _, sections| sections.into_iter().map(AccessSection::build).collect())
}

fn only_users(
    check: &mut Checker<'_>,
    key: &FullKey,
    patterns: Vec<PrincipalPattern>,
) -> Option<Vec<PrincipalPattern>> {
    match patterns.iter().find(|pattern| pattern.kind() != "user") {
        Some(other) => check.reject(
            key,
            format!("\"{other}\" matches no user"),
            "write \"user:NAME\" or \"group:NAME\": only users can use the Kubernetes API",
        ),
        None => Some(patterns),
    }
}

fn parse_group(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:@".contains(&byte);
    if !(1..=GROUP_BYTES_MAX).contains(&text.len()) || !text.bytes().all(is_allowed) {
        return check.reject(
            key,
            format!("{} is not the name of a group", quoted(text)),
            format!("use 1 to {GROUP_BYTES_MAX} letters, digits and characters of -_.:@"),
        );
    }
    if text.starts_with(NAME_PREFIX) {
        let warning = format!("becomes {NAME_PREFIX}{text} in Kubernetes: leave out the prefix");
        check.warn(key, &warning);
    }
    Some(text.to_owned())
}
