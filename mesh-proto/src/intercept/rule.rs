//! Flags, and the rules that match requests.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use crate::name::{InvalidName, NodeName, ServiceName};
use crate::text::{serde_as_text, string_newtype};

/// The request header that carries a flag.
pub const FLAG_HEADER: &str = "x-mesh-session";

/// The key of a flag in the header `baggage`.
pub const BAGGAGE_KEY: &str = "mesh-session";

/// The response header that names the user whose session has answered.
pub const SERVED_BY_HEADER: &str = "x-mesh-served-by";

/// The key of a flag in the header `tracestate`.
const TRACESTATE_KEY: &str = "mesh";

/// The longest header or path of a rule, in bytes.
const TEXT_BYTES_MAX: usize = 1024;

/// The length of the random part of a flag.
const RANDOM_CHARS: usize = 8;

/// An invalid part of a rule. The message has the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRule(&'static str);

/// The requests that a session receives. Reverse connections with equal rules belong to one intercept.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InterceptRule {
    /// The intercepted service, or the name of the exposed one.
    pub service: ServiceName,
    /// The flag of the session.
    pub flag: Flag,
    /// Distinguishes the intercept from an equal one of the session that has ended.
    pub serial: u32,
    /// Only requests with this header match.
    pub header: Option<HeaderMatch>,
    /// Only requests with this path match.
    pub path: Option<PathPrefix>,
    /// Requests without the flag match too.
    pub all: bool,
    /// The original answers, and the session gets a copy.
    pub copy: bool,
    /// The service exists only in the session.
    pub expose: bool,
}

impl InterceptRule {
    /// Matches the requests to `service` that carry `flag`.
    #[must_use]
    pub fn new(service: ServiceName, flag: Flag) -> Self {
        Self {
            service,
            flag,
            serial: 0,
            header: None,
            path: None,
            all: false,
            copy: false,
            expose: false,
        }
    }

    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        (self.all && other.all || self.expose && other.expose)
            && (&self.service, &self.header, &self.path)
                == (&other.service, &other.header, &other.path)
    }

    /// Returns `None` unless the request matches. The highest rank wins.
    pub(super) fn rank(
        &self,
        flags: &BTreeSet<&[u8]>,
        path: &str,
        headers: &[(&str, &[u8])],
    ) -> Option<(bool, bool, usize, bool)> {
        let is_flagged = flags.contains(self.flag.as_str().as_bytes());
        let prefix = self.path.as_ref().map_or("", PathPrefix::as_str);
        let has_header =
            |wanted: &HeaderMatch| headers.contains(&(wanted.name(), wanted.value.as_bytes()));
        let matches = !self.expose
            && (is_flagged || self.all)
            && path.starts_with(prefix)
            && self.header.as_ref().is_none_or(has_header);
        matches.then_some((is_flagged, !self.copy, prefix.len(), self.header.is_some()))
    }
}

/// The value by which a request selects a session: `<user>-<8 random characters>`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flag(String, NodeName);

string_newtype!(Flag, "flag");

impl Flag {
    /// Creates a flag of `user` from random bytes.
    #[must_use]
    pub fn new(user: &NodeName, random: [u8; RANDOM_CHARS]) -> Self {
        // Without the characters that look like others.
        const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
        let mut text = format!("{user}-");
        text.extend(random.map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()])));
        Self(text, user.clone())
    }

    /// Returns the only user who may intercept with this flag.
    #[must_use]
    pub fn user(&self) -> &NodeName {
        &self.1
    }
}

impl FromStr for Flag {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        let is_random = |part: &str| {
            part.len() == RANDOM_CHARS
                && part
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        };
        text.rsplit_once('-')
            .filter(|(_, random)| is_random(random))
            .and_then(|(user, _)| Some(Self(text.to_owned(), user.parse().ok()?)))
            .ok_or(InvalidRule(
                "write the user's name, a hyphen, and 8 of a-z and 0-9",
            ))
    }
}

/// A header that a request must have, with exactly this value: `NAME:VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderMatch {
    name: String,
    value: String,
}

serde_as_text!(HeaderMatch, "header");

impl HeaderMatch {
    /// Returns the name, in lower case.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl FromStr for HeaderMatch {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        if text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
            return Err(InvalidRule(
                "use at most 1024 bytes, and no control character",
            ));
        }
        // RFC 9110, section 5.6.2.
        let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
        text.split_once(':')
            .filter(|(name, _)| !name.is_empty() && name.chars().all(is_token))
            .map(|(name, value)| Self {
                name: name.to_ascii_lowercase(),
                value: value.trim_ascii().to_owned(),
            })
            .ok_or(InvalidRule("write NAME:VALUE, as in X-Tenant:test"))
    }
}

impl fmt::Display for HeaderMatch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.name, self.value)
    }
}

/// The text with which the path of a request must begin. Neither is decoded.
#[derive(Clone, PartialEq, Eq)]
pub struct PathPrefix(String);

string_newtype!(PathPrefix, "path");

impl FromStr for PathPrefix {
    type Err = InvalidRule;

    fn from_str(text: &str) -> Result<Self, InvalidRule> {
        if !text.starts_with('/') || text.contains(['?', '#', '*']) {
            Err(InvalidRule(
                "write the start of a path, without a query or a star, as in /api/",
            ))
        } else if text.len() > TEXT_BYTES_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            Err(InvalidRule(
                "use at most 1024 bytes, percent-encoded as in the request",
            ))
        } else {
            Ok(Self(text.to_owned()))
        }
    }
}

/// Returns the name of the service that `user` exposes for `workload`.
///
/// # Errors
/// Returns an error if the name is too long.
pub fn exposed_name(workload: &ServiceName, user: &NodeName) -> Result<ServiceName, InvalidName> {
    format!("{workload}-{user}").parse()
}

/// Returns the flags of a request. [`FLAG_HEADER`] overrides the propagated ones, so that a caller can select another
/// session. Names in `headers` are in lower case.
#[must_use]
pub fn flags<'a>(headers: &[(&str, &'a [u8])]) -> BTreeSet<&'a [u8]> {
    let (mut explicit, mut propagated) = (BTreeSet::new(), BTreeSet::new());
    for &(name, value) in headers {
        let members = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        match name {
            FLAG_HEADER => explicit.extend(members),
            "baggage" => {
                propagated.extend(members.filter_map(|member| value_of(member, BAGGAGE_KEY)));
            }
            "tracestate" => {
                propagated.extend(members.filter_map(|member| value_of(member, TRACESTATE_KEY)));
            }
            _ => {}
        }
    }
    if explicit.is_empty() {
        propagated
    } else {
        explicit
    }
}

/// Parses `key = value ; properties`.
fn value_of<'a>(member: &'a [u8], key: &str) -> Option<&'a [u8]> {
    let rest = member
        .strip_prefix(key.as_bytes())?
        .trim_ascii_start()
        .strip_prefix(b"=")?;
    rest.split(|byte| *byte == b';')
        .next()
        .map(<[u8]>::trim_ascii)
}
