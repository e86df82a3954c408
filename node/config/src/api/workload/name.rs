//! The name of a workload.

use std::fmt;
use std::str::FromStr;

use mesh_proto::name::{DNS_NAME_BYTES_MAX, InvalidName, LABEL_BYTES_MAX, NodeName, ServiceName};
use serde::Deserialize;

/// `NAME` or `NAME.NAMESPACE`, with an optional `:CONTAINER`. As in Kubernetes, a name may contain dots.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct WorkloadName {
    pub name: String,
    /// Until the name is [resolved](Self::resolved), this may be its last part.
    pub namespace: Option<NodeName>,
    pub container: Option<NodeName>,
}

impl WorkloadName {
    /// Reads a last part that is none of `namespaces` as a part of a name in the first of them.
    #[must_use]
    pub fn resolved(mut self, namespaces: &[NodeName]) -> Self {
        if let Some(last) = self.namespace.take_if(|it| !namespaces.contains(it)) {
            self.name = format!("{}.{last}", self.name);
            self.namespace = namespaces.first().cloned();
        }
        self
    }

    /// Returns the default name of its service.
    pub fn service_name(&self) -> Result<ServiceName, InvalidName> {
        let name = format!("{:.LABEL_BYTES_MAX$}", self.name).replace('.', "-");
        name.trim_end_matches('-').parse()
    }

    /// Returns the name of its table, so that `web` and `web.DEFAULT` are equal. A name with a dot has its namespace.
    pub(crate) fn of_table(&self, namespaces: &[NodeName]) -> Self {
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
            .try_for_each(|it| write!(f, ".{it}"))?;
        self.container.iter().try_for_each(|it| write!(f, ":{it}"))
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
