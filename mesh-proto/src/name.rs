//! Validated names of clusters, nodes, groups, services and tokens.
//!
//! A plain name is one DNS label and a cluster's name contains a dot, so `<agent>`, `<agent>.<cluster>`
//! and `<cluster>` never collide. All names are lower case: names that are compared with a certificate
//! must have only one spelling.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::text::{quote, string_newtype};

/// The longest DNS label, in bytes (RFC 1035, section 2.3.4).
pub const LABEL_BYTES_MAX: usize = 63;
/// The longest DNS name in text form, in bytes (RFC 1035, section 2.3.4, less the root's dot).
pub const DNS_NAME_BYTES_MAX: usize = 253;
/// The longest name of a cluster, in bytes: `proxy.<cluster>` must be a DNS name too.
pub const CLUSTER_BYTES_MAX: usize = DNS_NAME_BYTES_MAX - PROXY_LABEL.len();

/// The largest number of groups that one user can have.
pub const USER_GROUPS_MAX: usize = 32;

/// The prefix of the cluster's name in the DNS name of all proxies' certificates.
const PROXY_LABEL: &str = "proxy.";

/// A name that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} \"{value}\" is not valid: {rule}")]
pub struct InvalidName {
    /// The kind of name: `cluster`, `name`, `group`, `service name`, `token name`, `agent` or
    /// `generation`.
    pub what: &'static str,
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $what:literal, $check:path) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $type(Arc<str>);

        impl FromStr for $type {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                match $check(text) {
                    Ok(()) => Ok(Self(text.into())),
                    Err(rule) => Err(InvalidName { what: $what, value: quote(text), rule }),
                }
            }
        }

        impl TryFrom<String> for $type {
            type Error = InvalidName;

            fn try_from(text: String) -> Result<Self, InvalidName> {
                text.parse()
            }
        }

        impl TryFrom<&str> for $type {
            type Error = InvalidName;

            fn try_from(text: &str) -> Result<Self, InvalidName> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(name: $type) -> String {
                name.as_str().to_owned()
            }
        }

        impl Borrow<str> for $type {
            fn borrow(&self) -> &str {
                self.as_str()
            }
        }

        string_newtype!($type, $what);
    };
}

name! {
    /// A trust domain, with one certificate authority. At least two lower-case DNS labels, at
    /// most [`CLUSTER_BYTES_MAX`] bytes.
    Cluster, "cluster", check_cluster
}
name! {
    /// The name of a proxy, agent or user: one lower-case DNS label.
    NodeName, "name", check_label
}
name! {
    /// An independent deployment of proxies: one lower-case DNS label.
    Group, "group", check_label
}
name! {
    /// A group of users, which their certificates name: one lower-case DNS label.
    UserGroup, "group", check_label
}
name! {
    /// The name of a service that an agent offers: one lower-case DNS label.
    ServiceName, "service name", check_label
}

impl ServiceName {
    /// Returns the names of which this one may be a port: `db` for `db-5432`, and `dns--infra` for `dns-53-udp--infra`.
    #[doc(hidden)]
    pub fn without_port(&self) -> impl Iterator<Item = Self> {
        let name = self.as_str();
        name.match_indices('-').filter_map(move |(start, _)| {
            let numbered = &name[start + 1..];
            let rest = numbered.trim_start_matches(|digit: char| digit.is_ascii_digit());
            let has_port = rest.len() < numbered.len();
            let namespace = rest.strip_prefix("-udp").unwrap_or(rest);
            (has_port && (namespace.is_empty() || namespace.starts_with("--")))
                .then(|| [&name[..start], namespace].concat().parse().ok())?
        })
    }
}

name! {
    /// The name under which an ingress knows the holder of a token: one lower-case DNS label.
    TokenName, "token name", check_label
}
name! {
    /// The name of a connected agent: the [`NodeName`] of an agent in the own cluster, or the
    /// [`Cluster`] of proxies that connect from another cluster. Only the latter has a dot, so the two
    /// never collide.
    AgentName, "agent", check_agent_name
}
name! {
    /// An agent as written by a user: `<agent>` (in the own cluster), `<agent>.<cluster>`, or `<cluster>`
    /// (the proxies of that cluster).
    ///
    /// The text alone does not distinguish the last two: `a.example.com` is the agent `a` if
    /// `example.com` is a known cluster, and a cluster if `a.example.com` is. The methods therefore take
    /// the cluster as an argument.
    AgentRef, "agent", check_agent_ref
}

impl Cluster {
    /// The DNS name in the certificates of all proxies of this cluster: `proxy.<cluster>`.
    #[must_use]
    pub fn proxy_dns_name(&self) -> String {
        format!("{PROXY_LABEL}{self}")
    }
}

impl AgentRef {
    /// The agent's name if it belongs to the cluster `own`: written as `<name>` or `<name>.<own>`.
    #[must_use]
    pub fn local_name(&self, own: &Cluster) -> Option<NodeName> {
        if self.as_str().contains('.') {
            self.name_in(own)
        } else {
            Some(NodeName(Arc::clone(&self.0)))
        }
    }

    /// The cluster to which this refers, among those for which `known` returns `true`: the cluster itself,
    /// or the cluster of the agent. If both are known, returns the cluster itself.
    #[must_use]
    pub fn cluster_in(&self, known: impl Fn(&Cluster) -> bool) -> Option<Cluster> {
        // A name without a dot refers to no other cluster.
        let (_, rest) = self.as_str().split_once('.')?;
        let known = |text: &str| text.parse::<Cluster>().ok().filter(&known);
        known(self.as_str()).or_else(|| known(rest))
    }

    /// The agent's name if this is `<name>.<cluster>` with that cluster; `None` for a name without a dot.
    #[must_use]
    pub fn name_in(&self, cluster: &Cluster) -> Option<NodeName> {
        let name = self
            .as_str()
            .strip_suffix(cluster.as_str())?
            .strip_suffix('.')?;
        name.parse().ok()
    }

    /// Whether this refers to the proxies of that cluster.
    #[must_use]
    pub fn is_cluster(&self, cluster: &Cluster) -> bool {
        self.as_str() == cluster.as_str()
    }
}

impl AgentName {
    /// The name of the agent, if it belongs to the own cluster.
    #[must_use]
    pub fn node(&self) -> Option<NodeName> {
        (!self.is_cluster()).then(|| NodeName(Arc::clone(&self.0)))
    }

    /// The other cluster, if this is the name of one.
    #[must_use]
    pub fn cluster(&self) -> Option<Cluster> {
        self.is_cluster().then(|| Cluster(Arc::clone(&self.0)))
    }

    /// Whether this is the name of another cluster.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.as_str().contains('.')
    }
}

impl From<NodeName> for AgentName {
    fn from(name: NodeName) -> Self {
        Self(name.0)
    }
}

impl From<&NodeName> for AgentName {
    fn from(name: &NodeName) -> Self {
        Self(Arc::clone(&name.0))
    }
}

impl From<Cluster> for AgentName {
    fn from(cluster: Cluster) -> Self {
        Self(cluster.0)
    }
}

impl From<&Cluster> for AgentName {
    fn from(cluster: &Cluster) -> Self {
        Self(Arc::clone(&cluster.0))
    }
}

impl From<NodeName> for AgentRef {
    fn from(name: NodeName) -> Self {
        Self(name.0)
    }
}

impl From<Cluster> for AgentRef {
    fn from(cluster: Cluster) -> Self {
        Self(cluster.0)
    }
}

/// The rollout number of a [`Group`]. Newer deployments have higher numbers.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Generation(pub u64);

impl fmt::Display for Generation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl FromStr for Generation {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        // `u64::from_str` alone would accept a leading plus sign.
        if text.bytes().all(|byte| byte.is_ascii_digit())
            && let Ok(number) = text.parse()
        {
            return Ok(Self(number));
        }
        Err(InvalidName {
            what: "generation",
            value: quote(text),
            rule: format!("write a whole number from 0 to {}", u64::MAX),
        })
    }
}

const LABEL_RULE: &str = "use 1 to 63 of a-z, 0-9 and '-', with no '-' at either end";
const CLUSTER_RULE: &str = "a cluster is a DNS name of two labels or more, such as example.com; \
    each has 1 to 63 of a-z, 0-9 and '-', with no '-' at either end";

fn check_label(text: &str) -> Result<(), String> {
    match label_fault(text) {
        None => Ok(()),
        Some(fault) => Err(format!("{fault}; {LABEL_RULE}")),
    }
}

fn check_cluster(text: &str) -> Result<(), String> {
    if text.len() > CLUSTER_BYTES_MAX {
        return Err(format!(
            "it has {} bytes and a cluster may have {CLUSTER_BYTES_MAX}, so that {PROXY_LABEL}<cluster> is a DNS name; choose a shorter one",
            text.len()
        ));
    }
    if let Some(fault) = text.split('.').find_map(label_fault) {
        return Err(format!("{fault}; {CLUSTER_RULE}"));
    }
    if !text.contains('.') {
        return Err(format!("it has no dot; {CLUSTER_RULE}"));
    }
    Ok(())
}

fn check_agent_name(text: &str) -> Result<(), String> {
    if text.contains('.') {
        check_cluster(text)
    } else {
        check_label(text)
    }
}

fn check_agent_ref(text: &str) -> Result<(), String> {
    let Some((first, rest)) = text.split_once('.') else {
        return check_label(text)
            .map_err(|rule| format!("{rule}; or write <agent>.<cluster>, or <cluster>"));
    };
    if check_cluster(text).is_ok() {
        return Ok(());
    }
    // `<agent>.<cluster>` may be one label longer than a cluster.
    check_label(first)
        .and_then(|()| check_cluster(rest))
        .map_err(|rule| format!("write <agent>, <agent>.<cluster> or <cluster>: {rule}"))
}

/// Returns what is wrong with a label, or `None` if it is valid.
fn label_fault(label: &str) -> Option<String> {
    if label.is_empty() {
        return Some("a label is empty".to_owned());
    }
    if let Some(character) = label
        .chars()
        .find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '-'))
    {
        return Some(if character.is_ascii_uppercase() {
            format!("'{character}' is upper case")
        } else {
            format!("'{}' is not allowed", character.escape_debug())
        });
    }
    if label.len() > LABEL_BYTES_MAX {
        return Some(format!("a label has {} bytes", label.len()));
    }
    if label.starts_with('-') || label.ends_with('-') {
        return Some("a label begins or ends with '-'".to_owned());
    }
    None
}

#[cfg(test)]
mod tests;
