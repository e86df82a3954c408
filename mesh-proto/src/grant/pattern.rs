//! Patterns of grants, for principals, agents and targets.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::glob::{check_filled, glob_matches, glob_matches_in_label, globs_overlap};
use super::set::NameSet;
use crate::actor::{GROUP_PREFIX, UserAttributes};
use crate::allow::AllowRule;
use crate::name::{AgentRef, Cluster, NodeName, ServiceName, UserGroup};
use crate::principal::{self, Principal};
use crate::target::{IpProtocol, Target};
use crate::text::quote;

/// Matches principals: `user:alice`, `user:*`, `agent:db-*`, `token:ci`, `ingress:127.0.0.1:8123`,
/// `cluster:b.example.com`. The name may contain one star, which matches any text, also an empty one.
/// `group:ops` matches the users whose certificates have that group, so its kind is `user`.
/// [`PrincipalPattern::set`] combines several patterns into one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrincipalPattern {
    kind: &'static str,
    /// `None` in a pattern of groups.
    names: Option<Names>,
    /// Set in a pattern of groups, and in a set with one.
    groups: Option<Names>,
}

/// Matches agents: `db-1`, `db-*`, `*`. It may contain one star, which matches any text without a dot,
/// also an empty one. A pattern without a dot covers agents of the proxy's own cluster, as it does with
/// that cluster's name appended; `*.b.example.com` covers agents of another cluster.
/// [`AgentPattern::set`] combines several patterns into one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentPattern(Names);

/// The names that a pattern matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Names {
    Glob(Glob),
    Set(Arc<NameSet>),
}

impl Names {
    fn set<'a>(name: &str, members: impl Iterator<Item = &'a Self>) -> Self {
        let globs = members.flat_map(Self::globs);
        Self::Set(Arc::new(NameSet::new(name, globs.map(String::as_str))))
    }

    pub(super) fn globs(&self) -> &[String] {
        match self {
            Self::Glob(glob) => std::slice::from_ref(&glob.0),
            Self::Set(set) => set.members(),
        }
    }

    /// Returns the pattern, or the member of the set, that matches `name`.
    fn matching(&self, name: &str) -> Option<&str> {
        match self {
            Self::Glob(glob) => glob.matches(name).then_some(glob.0.as_str()),
            Self::Set(set) => set.matching(name).next(),
        }
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::Glob(glob) => &glob.0,
            Self::Set(set) => set.reference(),
        }
    }
}

/// The agent or cluster to which the name in a dial refers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DialScope<'a> {
    /// An agent of the own cluster, with or without the cluster's name.
    Agent(&'a NodeName),
    /// Another cluster, an agent of another cluster, or the proxies of the own cluster.
    Cluster(&'a AgentRef),
}

/// Matches targets: an [`AllowRule`] (`10.0.0.0/8:5432`, `*.svc.local:80-443`, `unix:/run/db.sock`), or
/// the name of a service, which may contain one star (`service:web`, `service:*`). Only patterns with the prefix
/// `udp:` match UDP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetPattern(TargetRule);

#[derive(Debug, Clone, PartialEq, Eq)]
enum TargetRule {
    Rule(AllowRule),
    Service(Glob, IpProtocol),
}

/// A pattern that could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("pattern \"{value}\" is not valid: {rule}")]
pub struct InvalidPattern {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks, and how to correct it.
    pub rule: String,
}

impl PrincipalPattern {
    /// The pattern that matches only this principal.
    #[must_use]
    pub fn exactly(principal: &Principal) -> Self {
        Self {
            kind: principal.kind(),
            names: Some(Names::Glob(Glob(principal.name().to_owned()))),
            groups: None,
        }
    }

    /// The pattern that matches the principals of `kind` that one of `members` matches. Without members it matches
    /// nothing, and still has its kind. Clones share the members. `Display` writes `@name`, which `FromStr` rejects.
    #[must_use]
    pub fn set(kind: &'static str, name: &str, members: &[Self]) -> Self {
        let members = members.iter().filter(|member| member.kind == kind);
        let groups: Vec<&Names> = members.clone().filter_map(Self::groups).collect();
        Self {
            kind,
            names: Some(Names::set(name, members.filter_map(Self::names))),
            groups: (!groups.is_empty()).then(|| Names::set(name, groups.into_iter())),
        }
    }

    /// The kind of principals that it matches: the word before the colon, or `user` for a group.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.kind
    }

    /// Whether the pattern is `KIND:*`.
    #[doc(hidden)]
    #[must_use]
    pub fn matches_whole_kind(&self) -> bool {
        matches!(&self.names, Some(Names::Glob(glob)) if glob.0 == "*")
    }

    /// Whether the pattern matches the principal by its name. A pattern of groups does not.
    #[must_use]
    pub fn matches(&self, principal: &Principal) -> bool {
        self.includes(principal, UserAttributes::NONE)
    }

    /// Whether the pattern matches the principal, or one of its groups.
    #[doc(hidden)]
    #[must_use]
    pub fn includes(&self, principal: &Principal, attributes: &UserAttributes) -> bool {
        self.matching_glob(principal, attributes).is_some()
    }

    /// Returns the members of a set, or else this pattern.
    #[doc(hidden)]
    pub fn members(&self) -> impl Iterator<Item = Self> {
        let single = move |glob: &String, is_group: bool| {
            let glob = Some(Names::Glob(Glob(glob.clone())));
            let (names, groups) = if is_group { (None, glob) } else { (glob, None) };
            let kind = self.kind;
            Self {
                kind,
                names,
                groups,
            }
        };
        let [names, groups] =
            [&self.names, &self.groups].map(|it| it.iter().flat_map(Names::globs));
        let names = names.map(move |it| single(it, false));
        names.chain(groups.map(move |it| single(it, true)))
    }

    /// Names this pattern if it matches, and for a set also the member.
    pub(super) fn describe_match(
        &self,
        principal: &Principal,
        attributes: &UserAttributes,
    ) -> Option<String> {
        let (prefix, glob) = self.matching_glob(principal, attributes)?;
        Some(match self.names {
            Some(Names::Set(_)) => format!("{prefix}{glob} in {self}"),
            Some(Names::Glob(_)) | None => self.to_string(),
        })
    }

    /// Also returns the prefix that the glob has as a member of a set.
    fn matching_glob(
        &self,
        principal: &Principal,
        attributes: &UserAttributes,
    ) -> Option<(&'static str, &str)> {
        if self.kind != principal.kind() {
            return None;
        }
        if let Some(glob) = self.names().and_then(|it| it.matching(principal.name())) {
            return Some(("", glob));
        }
        let (patterns, mut groups) = (self.groups()?, attributes.groups().iter());
        let glob = groups.find_map(|group| patterns.matching(group.as_str()))?;
        Some((GROUP_PREFIX, glob))
    }

    pub(super) fn names(&self) -> Option<&Names> {
        self.names.as_ref()
    }

    pub(super) fn groups(&self) -> Option<&Names> {
        self.groups.as_ref()
    }
}

impl DialScope<'_> {
    /// Returns each spelling that a pattern may match, at a proxy of the cluster `own`.
    pub(super) fn spellings(self, own: &Cluster) -> Vec<String> {
        match self {
            Self::Agent(name) => vec![name.to_string(), format!("{name}.{own}")],
            Self::Cluster(name) => vec![name.to_string()],
        }
    }
}

impl AgentPattern {
    pub(super) fn names(&self) -> &Names {
        &self.0
    }

    /// The pattern that matches the agents that one of `members` matches. Clones share the members. `Display`
    /// writes `@name`, which `FromStr` rejects.
    #[must_use]
    pub fn set(name: &str, members: &[Self]) -> Self {
        Self(Names::set(name, members.iter().map(Self::names)))
    }

    /// The pattern that matches only this agent or cluster.
    #[must_use]
    pub fn from_scope(scope: DialScope<'_>) -> Self {
        Self(Names::Glob(Glob(match scope {
            DialScope::Agent(name) => name.to_string(),
            DialScope::Cluster(name) => name.to_string(),
        })))
    }

    /// Whether the pattern matches the agent, at a proxy of the cluster `own`. An agent of that cluster
    /// matches equally with and without the cluster's name.
    #[must_use]
    pub fn matches(&self, agent: &AgentRef, own: &Cluster) -> bool {
        match agent.local_name(own) {
            Some(name) => self.covers(DialScope::Agent(&name), own),
            None => self.covers(DialScope::Cluster(agent), own),
        }
    }

    /// Whether the pattern covers this agent or cluster, at a proxy of the cluster `own`. A pattern without
    /// a dot, not counting an appended name of that cluster, covers only agents of that cluster, even if
    /// the name of another cluster looks like one of them.
    #[must_use]
    pub fn covers(&self, scope: DialScope<'_>, own: &Cluster) -> bool {
        self.covering_glob(scope, own).is_some()
    }

    /// Whether the first label of one name can match both patterns.
    #[doc(hidden)]
    #[must_use]
    pub fn may_overlap(&self, other: &Self) -> bool {
        fn label(glob: &str) -> &str {
            glob.split_once('.').map_or(glob, |(label, _)| label)
        }
        self.0.globs().iter().any(|own| {
            let mut others = other.0.globs().iter();
            others.any(|other| globs_overlap(label(own), label(other)))
        })
    }

    /// Names this pattern if it covers `scope`, and for a set also the member.
    pub(super) fn describe_match(&self, scope: DialScope<'_>, own: &Cluster) -> Option<String> {
        let glob = self.covering_glob(scope, own)?;
        Some(match self.0 {
            Names::Glob(_) => self.to_string(),
            Names::Set(_) => format!("{glob} in {self}"),
        })
    }

    fn covering_glob(&self, scope: DialScope<'_>, own: &Cluster) -> Option<&str> {
        let covers = |glob: &&str| glob_covers(glob, scope, own);
        match &self.0 {
            Names::Glob(glob) => Some(glob.0.as_str()).filter(covers),
            Names::Set(set) => {
                let spellings = scope.spellings(own);
                spellings
                    .iter()
                    .find_map(|name| set.matching(name).find(covers))
            }
        }
    }
}

fn glob_covers(glob: &str, scope: DialScope<'_>, own: &Cluster) -> bool {
    let without_cluster = glob
        .strip_suffix(own.as_str())
        .and_then(|start| start.strip_suffix('.'))
        .unwrap_or(glob);
    let only_own = !without_cluster.contains('.');
    match scope {
        DialScope::Agent(name) if glob.contains('.') => {
            glob_matches_in_label(glob, &format!("{name}.{own}"))
        }
        DialScope::Agent(name) => glob_matches(glob, name.as_str()),
        DialScope::Cluster(name) => !only_own && glob_matches_in_label(glob, name.as_str()),
    }
}

impl TargetPattern {
    /// The pattern that matches only this target.
    #[must_use]
    pub fn exactly(target: &Target) -> Self {
        Self::exactly_by(IpProtocol::Tcp, target)
    }

    pub(super) fn exactly_by(protocol: IpProtocol, target: &Target) -> Self {
        Self(match target {
            Target::Service(name) => TargetRule::Service(Glob(name.to_string()), protocol),
            Target::Address(address) => {
                TargetRule::Rule(AllowRule::for_address(protocol, *address))
            }
            Target::Host { host, port } => {
                TargetRule::Rule(AllowRule::for_host(protocol, host.clone(), *port))
            }
            Target::Unix(path) => TargetRule::Rule(AllowRule::for_unix(path.clone())),
        })
    }

    /// Whether the pattern matches the target as written: names are not resolved, and services are
    /// matched by name only.
    #[must_use]
    pub fn matches(&self, target: &Target) -> bool {
        self.matches_by(IpProtocol::Tcp, target)
    }

    pub(super) fn is_for_services(&self, protocol: IpProtocol) -> bool {
        matches!(self.0, TargetRule::Service(_, own) if own == protocol)
    }

    pub(crate) fn matches_by(&self, protocol: IpProtocol, target: &Target) -> bool {
        match (&self.0, target) {
            (TargetRule::Service(pattern, own), Target::Service(name)) => {
                *own == protocol && pattern.matches(name.as_str())
            }
            (TargetRule::Rule(rule), _) => rule.covers_by(protocol, target),
            (TargetRule::Service(..), _) => false,
        }
    }
}

const PATTERN_FORMS: &str = "write user:<name>, group:<name>, agent:<name>, cluster:<cluster>, token:<name> or ingress:<listen>";

impl FromStr for PrincipalPattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, InvalidPattern> {
        if let Some(name) = text.strip_prefix(GROUP_PREFIX) {
            check_filled(name, |filled| filled.parse::<UserGroup>())
                .map_err(|error| invalid(text, error.rule))?;
            return Ok(Self {
                kind: "user",
                names: None,
                groups: Some(Names::Glob(Glob::parse(text, name)?)),
            });
        }
        // Only the name may contain a star. `Principal` reports a missing colon.
        let (kind, name) = text.split_once(':').unwrap_or((text, ""));
        let principal = if text.contains(':') {
            check_filled(name, |filled| {
                principal::parse(&format!("{kind}:{filled}"), PATTERN_FORMS)
            })
        } else {
            principal::parse(text, PATTERN_FORMS)
        };
        let principal = principal.map_err(|rule| invalid(text, rule))?;
        Ok(Self {
            kind: principal.kind(),
            names: Some(Names::Glob(Glob::parse(text, name)?)),
            groups: None,
        })
    }
}

impl FromStr for AgentPattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, InvalidPattern> {
        check_filled(text, |filled| filled.parse::<AgentRef>())
            .map_err(|error| invalid(text, error.rule))?;
        Glob::parse(text, text).map(|glob| Self(Names::Glob(glob)))
    }
}

const TARGET_FORMS: &str = "write IP:ports, network/length:ports, [v6]:ports, [v6]/length:ports, name:ports, *.name:ports, unix:/path or service:name";

impl FromStr for TargetPattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, InvalidPattern> {
        let (protocol, rest) = IpProtocol::split(text);
        if let Some(name) = rest.strip_prefix("service:") {
            check_filled(name, |filled| filled.parse::<ServiceName>())
                .map_err(|error| invalid(text, error.rule))?;
            return Ok(Self(TargetRule::Service(
                Glob::parse(text, name)?,
                protocol,
            )));
        }
        AllowRule::parse(text, TARGET_FORMS)
            .map(|rule| Self(TargetRule::Rule(rule)))
            .map_err(|rule| invalid(text, rule))
    }
}

impl fmt::Display for PrincipalPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.names {
            Some(Names::Glob(glob)) => write!(formatter, "{}:{}", self.kind, glob.0),
            Some(Names::Set(set)) => formatter.write_str(set.reference()),
            None => write!(
                formatter,
                "{GROUP_PREFIX}{}",
                self.groups().map_or("", Names::as_str)
            ),
        }
    }
}

impl fmt::Display for AgentPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0.as_str())
    }
}

impl fmt::Display for TargetPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            TargetRule::Rule(rule) => rule.fmt(formatter),
            TargetRule::Service(name, protocol) => {
                write!(formatter, "{}service:{}", protocol.prefix(), name.0)
            }
        }
    }
}

/// A text that may contain one star, which matches any text, also an empty one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Glob(String);

impl Glob {
    /// Parses `part` of the pattern `whole`. The caller has checked its characters.
    fn parse(whole: &str, part: &str) -> Result<Self, InvalidPattern> {
        if part.matches('*').count() > 1 {
            let rule = "it has several stars; only one is allowed, so write several patterns";
            return Err(invalid(whole, rule.to_owned()));
        }
        Ok(Self(part.to_owned()))
    }

    fn matches(&self, text: &str) -> bool {
        glob_matches(&self.0, text)
    }
}

fn invalid(text: &str, rule: String) -> InvalidPattern {
    InvalidPattern {
        value: quote(text),
        rule,
    }
}
