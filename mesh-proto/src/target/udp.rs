//! Targets with their protocol. The prefix `udp:` selects UDP in targets, allow rules and grants.

use std::fmt;
use std::str::FromStr;

use super::{InvalidTarget, Target, invalid, parse};

pub(crate) const UDP_UNIX_RULE: &str =
    "a Unix socket is not reached by UDP; write udp:host:port, or leave udp: out";

/// How a target is reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpProtocol {
    /// A stream of bytes: TCP, or a Unix socket.
    #[default]
    Tcp,
    /// A flow of packets.
    Udp,
}

impl IpProtocol {
    /// Splits the prefix from the text of a target or rule. `udp:53` has none: it is the port 53 of the host `udp`.
    #[must_use]
    pub fn split(text: &str) -> (Self, &str) {
        match text.strip_prefix(Self::Udp.prefix()) {
            Some(rest) if rest.contains(':') && !rest.starts_with("//") => (Self::Udp, rest),
            _ => (Self::Tcp, text),
        }
    }

    /// The text before a target or rule of this protocol.
    #[must_use]
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::Tcp => "",
            Self::Udp => "udp:",
        }
    }

    /// Combines the protocol with a target.
    #[must_use]
    pub fn to(self, target: &Target) -> DialTarget {
        DialTarget {
            protocol: self,
            target: target.clone(),
        }
    }
}

/// A target and its protocol. The text is that of a [`Target`], or `udp:10.0.0.7:53`, `udp:service:dns`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DialTarget {
    /// How the target is reached.
    pub protocol: IpProtocol,
    /// The address, name or service.
    pub target: Target,
}

impl FromStr for DialTarget {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        let (protocol, rest) = IpProtocol::split(text);
        let target = parse(rest, None).map_err(|rule| invalid(text, rule))?;
        if protocol == IpProtocol::Udp && matches!(target, Target::Unix(_)) {
            return Err(invalid(text, UDP_UNIX_RULE.to_owned()));
        }
        Ok(Self { protocol, target })
    }
}

impl fmt::Display for DialTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.protocol.prefix(), self.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AllowList, TargetPattern};

    #[test]
    fn the_prefix_selects_udp_unless_it_is_the_host() {
        for (text, protocol, target) in [
            ("udp:10.0.0.7:53", IpProtocol::Udp, "10.0.0.7:53"),
            ("udp:[::1]:53", IpProtocol::Udp, "[::1]:53"),
            ("udp:service:dns", IpProtocol::Udp, "service:dns"),
            ("udp:udp:53", IpProtocol::Udp, "udp:53"),
            ("udp:53", IpProtocol::Tcp, "udp:53"),
            ("10.0.0.7:53", IpProtocol::Tcp, "10.0.0.7:53"),
        ] {
            let parsed: DialTarget = text.parse().unwrap();
            assert_eq!(parsed, protocol.to(&target.parse().unwrap()), "{text}");
            assert_eq!(parsed.to_string(), text);
        }
    }

    #[test]
    fn errors_name_the_remedy() {
        for (text, rule) in [
            ("udp:unix:/run/a", "not reached by UDP"),
            ("udp:10.0.0.7", "the port is missing"),
            ("udp://10.0.0.7:53", "it is a URL"),
            ("udp:udp:a:53", "UDP is not possible here"),
        ] {
            let error = text.parse::<DialTarget>().unwrap_err();
            assert!(error.rule.contains(rule), "{text}: {error}");
        }
        let error = "udp:10.0.0.7:53".parse::<Target>().unwrap_err();
        assert!(error.rule.contains("UDP is not possible here"), "{error}");
        assert!("udp:unix:/run/a".parse::<TargetPattern>().is_err());
        let error = "udp:10.0.0.7/8:53".parse::<TargetPattern>().unwrap_err();
        assert!(error.rule.contains("write udp:10.0.0.0/8:53"), "{error}");
    }

    #[test]
    fn a_rule_covers_only_its_protocol() {
        for (rule, target) in [
            ("10.0.0.0/8:53", "10.0.0.7:53"),
            ("[fd00::]/8:*", "[fd00::7]:53"),
            ("*.internal:50-60", "dns.internal:53"),
            ("udp:53", "udp:53"),
            ("service:*", "service:dns"),
        ] {
            let target: Target = target.parse().unwrap();
            for written in [IpProtocol::Tcp, IpProtocol::Udp] {
                let text = format!("{}{rule}", written.prefix());
                let pattern: TargetPattern = text.parse().unwrap();
                assert_eq!(pattern.to_string(), text);
                assert_eq!(pattern.matches(&target), written == IpProtocol::Tcp);
                let list: AllowList = text.parse().into_iter().collect();
                for dialled in [IpProtocol::Tcp, IpProtocol::Udp] {
                    let is_covered = written == dialled;
                    assert_eq!(pattern.matches_by(dialled, &target), is_covered, "{text}");
                    let has_rule = !list.0.is_empty();
                    assert_eq!(list.permits(dialled, &target), is_covered && has_rule);
                }
            }
        }
    }
}
