//! Principals: the identities on whose behalf streams are opened.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer, ser};

use crate::name::{Cluster, NodeName, TokenName};
use crate::text::{deserialize_as_text, quote};

/// The longest name of an ingress in a principal, in bytes.
pub const INGRESS_BYTES_MAX: usize = 64;

/// The identity on whose behalf a dial is made.
///
/// Text forms: `user:alice`, `agent:a1`, `cluster:b.example.com`, `token:ci`,
/// `ingress:127.0.0.1:8123`. `Display` and `FromStr` use the same form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Principal {
    /// A user with a certificate.
    User(NodeName),
    /// An agent that dials another agent.
    Agent(NodeName),
    /// Another cluster, whose proxies forward the dial.
    Cluster(Cluster),
    /// The holder of a token at an ingress.
    Token(TokenName),
    /// Any client of an open ingress, named by its listen address: 1 to 64 printable ASCII characters
    /// without spaces. [`Principal::ingress`] checks it.
    Ingress(String),
}

/// A principal that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("principal \"{value}\" is not valid: {rule}")]
pub struct InvalidPrincipal {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

impl Principal {
    /// The principal for clients of an open ingress that listens on `listen`.
    ///
    /// # Errors
    /// Returns an error if `listen` is not 1 to 64 printable ASCII characters without spaces.
    pub fn ingress(listen: impl Into<String>) -> Result<Self, InvalidPrincipal> {
        format!("ingress:{}", listen.into()).parse()
    }

    /// The text after the colon.
    #[doc(hidden)]
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::User(name) | Self::Agent(name) => name.as_str(),
            Self::Cluster(cluster) => cluster.as_str(),
            Self::Token(name) => name.as_str(),
            Self::Ingress(listen) => listen,
        }
    }

    /// The word before the colon: `user`, `agent`, `cluster`, `token` or `ingress`.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Agent(_) => "agent",
            Self::Cluster(_) => "cluster",
            Self::Token(_) => "token",
            Self::Ingress(_) => "ingress",
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.kind(), self.name())
    }
}

impl FromStr for Principal {
    type Err = InvalidPrincipal;

    fn from_str(text: &str) -> Result<Self, InvalidPrincipal> {
        parse(text, FORMS).map_err(|rule| InvalidPrincipal {
            value: quote(text),
            rule,
        })
    }
}

impl TryFrom<String> for Principal {
    type Error = InvalidPrincipal;

    fn try_from(text: String) -> Result<Self, InvalidPrincipal> {
        text.parse()
    }
}

impl Serialize for Principal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // A caller can construct the variant directly, with a text that `FromStr` would reject.
        if let Self::Ingress(listen) = self {
            check_ingress(listen).map_err(ser::Error::custom)?;
        }
        serializer.collect_str(self)
    }
}

deserialize_as_text!(Principal, "a principal");

const FORMS: &str =
    "write user:<name>, agent:<name>, cluster:<cluster>, token:<name> or ingress:<listen>";

/// `forms` is the remedy for a text that has no known kind.
pub(crate) fn parse(text: &str, forms: &str) -> Result<Principal, String> {
    let (kind, name) = text
        .split_once(':')
        .ok_or_else(|| format!("it has no colon; {forms}"))?;
    match kind {
        "user" => name.parse().map(Principal::User).map_err(rule),
        "agent" => name.parse().map(Principal::Agent).map_err(rule),
        "cluster" => name.parse().map(Principal::Cluster).map_err(rule),
        "token" => name.parse().map(Principal::Token).map_err(rule),
        "ingress" => check_ingress(name).map(|()| Principal::Ingress(name.to_owned())),
        _ => Err(format!("the kind is unknown; {forms}")),
    }
}

fn rule(error: crate::name::InvalidName) -> String {
    error.rule
}

fn check_ingress(listen: &str) -> Result<(), String> {
    if (1..=INGRESS_BYTES_MAX).contains(&listen.len())
        && listen.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Ok(());
    }
    Err(format!(
        "the name of an ingress consists of 1 to {INGRESS_BYTES_MAX} printable ASCII characters without spaces"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn principals_survive_a_round_trip() {
        for (text, kind) in [
            ("user:alice", "user"),
            ("agent:a1", "agent"),
            ("cluster:b.example.com", "cluster"),
            ("token:ci", "token"),
            ("ingress:127.0.0.1:8123", "ingress"),
            ("ingress:[::1]:8123", "ingress"),
        ] {
            let principal: Principal = text.parse().unwrap();
            assert_eq!(principal.to_string(), text);
            assert_eq!(principal.kind(), kind);
        }
        assert_eq!(
            Principal::ingress("0.0.0.0:80"),
            "ingress:0.0.0.0:80".parse()
        );
    }

    #[test]
    fn invalid_principals_are_rejected_with_the_rule() {
        for (text, expected) in [
            ("", "it has no colon"),
            ("alice", "it has no colon"),
            ("root:alice", "the kind is unknown"),
            ("User:alice", "the kind is unknown"),
            ("user:", "a label is empty"),
            ("user:Alice", "'A' is upper case"),
            ("user:alice.example.com", "'.' is not allowed"),
            ("cluster:local", "it has no dot"),
            ("token:a b", "' ' is not allowed"),
            ("ingress:", "1 to 64 printable"),
            ("ingress:a b", "1 to 64 printable"),
            ("ingress:a\nb", "1 to 64 printable"),
            ("ingress:é", "1 to 64 printable"),
        ] {
            let error = text.parse::<Principal>().unwrap_err();
            assert!(error.to_string().contains(expected), "{text}: {error}");
        }
        let longest = "x".repeat(INGRESS_BYTES_MAX);
        assert!(Principal::ingress(longest.clone()).is_ok());
        assert!(Principal::ingress(longest + "x").is_err());
    }
}
