//! The name of a workload.

use std::fmt;
use std::str::FromStr;

use mesh_proto::name::{InvalidName, NodeName, ServiceName};
use serde::Deserialize;

/// `NAME`, or `NAME.NAMESPACE` for one of the agent's Kubernetes namespaces.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct WorkloadName {
    /// Also the default name of its service.
    pub name: ServiceName,
    pub namespace: Option<NodeName>,
}

impl WorkloadName {
    /// Returns the shortest spelling, so that `web` and `web.DEFAULT` are equal.
    pub(crate) fn without_default(&self, namespaces: &[NodeName]) -> Self {
        let namespace = self.namespace.clone();
        Self {
            name: self.name.clone(),
            namespace: namespace.filter(|namespace| namespaces.first() != Some(namespace)),
        }
    }
}

impl FromStr for WorkloadName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let (name, namespace) = text
            .split_once('.')
            .map_or((text, None), |(name, namespace)| (name, Some(namespace)));
        Ok(Self {
            name: name.parse()?,
            namespace: namespace.map(str::parse).transpose()?,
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
        match &self.namespace {
            Some(namespace) => write!(f, "{}.{namespace}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}
