//! The name of a workload: an application whose variables, files and services a developer session takes on.
//!
//! Developers write such names on the command line, and operators in the `[[workload]]` tables of an agent's config. In
//! Kubernetes, a name can also state a namespace and a container. A dot separates the namespace, but a name may contain
//! dots too, so the text alone is ambiguous: `api.v2` may be `api` in the namespace `v2`, or a workload named `api.v2`.
//! Only the agent can decide that, because it knows its namespaces (`kubernetes.namespaces`).

use std::fmt;
use std::str::FromStr;

use mesh_proto::name::{DNS_NAME_BYTES_MAX, InvalidName, LABEL_BYTES_MAX, NodeName, ServiceName};
use serde::Deserialize;

/// `NAME` or `NAME.NAMESPACE`, with an optional `:CONTAINER`. As in Kubernetes, `NAME` may contain dots.
///
/// Parsing takes the part after the last dot as the namespace, if that part is a valid name for one. The agent then
/// calls [`Self::resolved`], which corrects that guess. `Display` writes a parsed name exactly as it was given.
///
/// | text | `name` | `namespace` | `container` |
/// |---|---|---|---|
/// | `web` | `web` | none | none |
/// | `web.shop:proxy` | `web` | `shop` | `proxy` |
/// | `api.v2` | `api` | `v2`, until it is resolved | none |
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct WorkloadName {
    /// The name without namespace and container: lower-case letters and digits, with hyphens or single dots between
    /// them.
    pub name: String,
    /// The Kubernetes namespace, or `None` for the default one. Until the name is [resolved](Self::resolved), this may
    /// really be the last part of `name`.
    pub namespace: Option<NodeName>,
    /// One container of the workload's pods, if the text names one.
    pub container: Option<NodeName>,
}

impl WorkloadName {
    /// Completes a name whose last part is not a namespace.
    ///
    /// A workload's name may contain dots, so the part after the last dot counts as a namespace only if it is one of
    /// `namespaces`. Otherwise the first of them applies: `api.v2` becomes `api.v2.default`. A name without a dot stays
    /// as it is.
    #[must_use]
    pub fn resolved(mut self, namespaces: &[NodeName]) -> Self {
        if let Some(last) = self.namespace.take_if(|last| !namespaces.contains(last)) {
            self.name = format!("{}.{last}", self.name);
            self.namespace = namespaces.first().cloned();
        }
        self
    }

    /// Returns the default name of the workload's service.
    ///
    /// A service name is a single DNS label, so the name is cut to the length of a label, dots become hyphens, and
    /// hyphens at the end are removed. Namespace and container are left out: `api.v2.default:proxy` yields `api-v2`.
    pub fn service_name(&self) -> Result<ServiceName, InvalidName> {
        let name = format!("{:.LABEL_BYTES_MAX$}", self.name).replace('.', "-");
        name.trim_end_matches('-').parse()
    }

    /// Returns the spelling under which the config stores the `[[workload]]` table of this workload.
    ///
    /// All spellings of one workload must find the same table. The container is therefore dropped, and so is the
    /// default namespace, which is the first of `namespaces`. A name with a dot always gets its namespace, because its
    /// last part could otherwise be taken for one. With the namespaces `shop` and `data`:
    ///
    /// | resolved name | result |
    /// |---|---|
    /// | `web`, `web.shop`, `web.shop:proxy` | `web` |
    /// | `web.data` | `web.data` |
    /// | `api.v2.shop` | `api.v2.shop` |
    pub fn of_table(&self, namespaces: &[NodeName]) -> Self {
        let namespace = self.namespace.as_ref().or(namespaces.first());
        let is_needed = namespace != namespaces.first() || self.name.contains('.');
        Self {
            name: self.name.clone(),
            namespace: namespace.filter(|_| is_needed).cloned(),
            container: None,
        }
    }
}

impl FromStr for WorkloadName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let (text, container) = match text.split_once(':') {
            Some((text, container)) => (text, Some(container.parse()?)),
            None => (text, None),
        };

        // A last part that cannot be a namespace, for example because it is too long, stays a part of the name.
        let split = text.rsplit_once('.');
        let split = split.and_then(|(name, last)| Some((name, Some(last.parse().ok()?))));
        let (name, namespace) = split.unwrap_or((text, None));

        let is_valid = |part: &str| {
            !part.is_empty()
                && part.trim_matches('-') == part
                && part
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        if name.len() > DNS_NAME_BYTES_MAX || !name.split('.').all(is_valid) {
            return Err(InvalidName {
                what: "workload",
                value: format!("{text:.80}").escape_debug().to_string(),
                rule: format!(
                    "use at most {DNS_NAME_BYTES_MAX} lower-case letters and digits, with hyphens or single dots between them"
                ),
            });
        }
        Ok(Self {
            name: name.into(),
            namespace,
            container,
        })
    }
}

impl TryFrom<String> for WorkloadName {
    type Error = InvalidName;

    fn try_from(text: String) -> Result<Self, InvalidName> {
        text.parse()
    }
}

impl fmt::Display for WorkloadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.namespace
            .iter()
            .try_for_each(|namespace| write!(f, ".{namespace}"))?;
        self.container
            .iter()
            .try_for_each(|container| write!(f, ":{container}"))
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    workload_name,
    ["web.shop:proxy", "api-v1.2.data"],
    |text: &str| {
        if let Ok(name) = text.parse::<WorkloadName>() {
            assert_eq!(name.to_string(), text);
            // The name becomes a part of paths and selectors of the Kubernetes API.
            assert!(!name.name.contains(['/', '?', '%', ',', '=']) && !name.name.contains(".."));
            assert!(name.service_name().is_ok());
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_workload_have_one_table() {
        let namespaces = ["shop", "data"].map(|it| it.parse().unwrap());
        let long = format!("a.{}", "b".repeat(64));
        for (text, table) in [
            ("web.shop:proxy", "web"),
            ("web.data", "web.data"),
            ("web.data.shop", "web.data.shop"),
            ("api-v1.2", "api-v1.2.shop"),
            ("api-v1.2.shop", "api-v1.2.shop"),
            (&long, &format!("{long}.shop")),
        ] {
            let name = text.parse::<WorkloadName>().unwrap();
            assert_eq!(name.to_string(), text);
            assert!(name.service_name().is_ok());
            assert_eq!(
                name.resolved(&namespaces).of_table(&namespaces),
                table.parse().unwrap()
            );
        }
        for text in ["", "..", "a/b", "Web", "a-.b", "a.", "a:", &"a".repeat(254)] {
            assert!(text.parse::<WorkloadName>().is_err(), "{text}");
        }
    }
}
