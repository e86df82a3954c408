//! The rules and services that `mesh setup` adds to an agent.

use std::fmt;
use std::str::FromStr;

use mesh_proto::target::{DialTarget, IpProtocol, Target};
use toml_edit::{Item, Table};

/// An argument of `mesh setup allow`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::install::setup) enum Entry {
    /// An allow rule, or the name of a service to remove.
    Rule(String),
    Service(ServiceEntry),
}

/// `NAME=[PROTOCOL://]ADDRESS`. The check of the config examines the parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::install::setup) struct ServiceEntry {
    pub(in crate::install::setup) name: String,
    pub(in crate::install::setup) protocol: String,
    pub(in crate::install::setup) address: String,
}

impl FromStr for ServiceEntry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, target) = text
            .split_once('=')
            .ok_or("write NAME=ADDRESS, as in web=http://127.0.0.1:8000")?;
        let (protocol, address) = match (target.split_once("://"), IpProtocol::split(target)) {
            (Some(parts), _) => parts,
            (None, (IpProtocol::Udp, address)) => ("udp", address),
            (None, (IpProtocol::Tcp, address)) => ("tcp", address),
        };
        Ok(Self {
            name: name.to_owned(),
            protocol: protocol.to_owned(),
            address: address.trim_end_matches('/').to_owned(),
        })
    }
}

impl ServiceEntry {
    /// The rule that permits the address.
    pub(in crate::install::setup) fn rule(&self) -> String {
        format!("{}{}", self.prefix(), self.address)
    }

    fn prefix(&self) -> &'static str {
        if self.protocol == "udp" { "udp:" } else { "" }
    }

    pub(super) fn of(table: &Table) -> Option<Self> {
        let text = |key| table.get(key).and_then(Item::as_str).map(str::to_owned);
        Some(Self {
            name: text("name")?,
            protocol: text("protocol").unwrap_or_else(|| "tcp".into()),
            address: text("address")?,
        })
    }
}

impl FromStr for Entry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // It becomes a part of a comment.
        if text.contains(char::is_control) {
            return Err("a target must not contain control characters");
        }
        let text = text.trim();
        // The path of a Unix socket can contain the sign too.
        if text.split(':').next().is_some_and(|it| it.contains('=')) {
            return text.parse().map(Self::Service);
        }
        Ok(Self::Rule(text.to_owned()))
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule(rule) => f.write_str(rule),
            Self::Service(it) => write!(f, "{}={}://{}", it.name, it.protocol, it.address),
        }
    }
}

impl Entry {
    /// Returns the name of the service that it may refer to. Clients write that as `service:NAME`.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Rule(text) => {
                let (_, target) = IpProtocol::split(text);
                target.strip_prefix("service:").unwrap_or(text)
            }
            Self::Service(service) => &service.name,
        }
    }

    /// Returns the address, unless it is a pattern.
    pub(in crate::install::setup) fn single_target(&self) -> Option<(IpProtocol, Target)> {
        let dial: DialTarget = match self {
            Self::Rule(rule) => rule.parse().ok()?,
            Self::Service(service) => service.rule().parse().ok()?,
        };
        Some((dial.protocol, dial.target))
    }

    /// Returns the target as clients write it, unless it is a pattern.
    pub(super) fn as_dialled(&self) -> Option<String> {
        match self {
            Self::Rule(rule) => self.single_target().map(|_| rule.clone()),
            Self::Service(it) => Some(format!("{}service:{}", it.prefix(), it.name)),
        }
    }
}
