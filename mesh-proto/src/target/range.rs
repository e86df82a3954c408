//! Ranges of ports, `HOST:FIRST-LAST`, for listeners and their targets.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::{DialTarget, InvalidTarget, IpProtocol, Target, invalid, parse_port};

/// The most ports of one range.
pub const RANGE_PORTS_MAX: usize = 1024;

/// The most ports of all ranges of one proxy or command.
pub const TOTAL_PORTS_MAX: usize = 4096;

/// Splits the end from a text that ends in `FIRST-LAST`: `a:80-82` becomes `a:80` and 3 ports.
///
/// The range is the part after the last colon, or the whole text. A text without a range is returned
/// unchanged, with 1 port.
///
/// # Errors
/// Returns the rule that the range breaks.
pub fn split_range(text: &str) -> Result<(&str, u16), String> {
    let ports = text.rsplit(':').next().unwrap_or(text);
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let Some((first, last)) = ports
        .split_once('-')
        .filter(|(first, last)| !first.is_empty() && is_digits(first) && is_digits(last))
    else {
        return Ok((text, 1));
    };
    let start = &text[..text.len() - last.len() - 1];
    let (Ok(first), Ok(last)) = (parse_port(first), parse_port(last)) else {
        return Err("a range is FIRST-LAST, each a port from 1 to 65535".to_owned());
    };
    let Some(further) = last.checked_sub(first) else {
        return Err(format!(
            "the range ends before it starts; write {last}-{first}"
        ));
    };
    let count = further + 1;
    if usize::from(count) > RANGE_PORTS_MAX {
        return Err(format!(
            "the range has {count} ports, and the limit is {RANGE_PORTS_MAX}; split it"
        ));
    }
    Ok((start, count))
}

/// Returns the `count` ports from `first`, or as many of them as exist.
#[must_use]
pub fn ports_from(first: u16, count: u16) -> RangeInclusive<u16> {
    first..=first.saturating_add(count.saturating_sub(1))
}

/// One target, or consecutive ports of one host: `10.0.0.7:5432-5440`, `udp:[::1]:53-54`, `service:db`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TargetRange {
    first: DialTarget,
    count: u16,
}

/// A range of targets that has neither one port nor as many as its listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("has {target} ports, and listen has {listen}: {}", Self::REMEDY)]
pub struct UnequalPorts {
    /// The number of the target's ports.
    pub target: u16,
    /// The number of the listener's ports.
    pub listen: u16,
}

impl UnequalPorts {
    /// The end of the error's text.
    pub const REMEDY: &'static str = "write as many, or one";
}

impl TargetRange {
    /// Returns the target with the lowest port.
    #[must_use]
    pub fn first(&self) -> &DialTarget {
        &self.first
    }

    /// Returns the number of targets, from 1 to [`RANGE_PORTS_MAX`].
    #[must_use]
    pub fn count(&self) -> u16 {
        self.count
    }

    /// Checks that each of the `listen` ports of a listener has a target.
    ///
    /// # Errors
    /// Returns an error unless there is one target, or as many as `listen`.
    pub fn check_count(&self, listen: u16) -> Result<(), UnequalPorts> {
        let target = self.count;
        if target == 1 || target == listen {
            return Ok(());
        }
        Err(UnequalPorts { target, listen })
    }

    /// Returns the target of the listener's port that is `offset` above its first. Offsets beyond the
    /// range get the last target, so a single target serves all ports.
    #[must_use]
    pub fn at(&self, offset: u16) -> DialTarget {
        let offset = offset.min(self.count - 1);
        let mut nth = self.first.clone();
        match &mut nth.target {
            Target::Address(address) => address.set_port(address.port() + offset),
            Target::Host { port, .. } => *port += offset,
            Target::Unix(_) | Target::Service(_) => {}
        }
        nth
    }
}

impl From<DialTarget> for TargetRange {
    fn from(first: DialTarget) -> Self {
        Self { first, count: 1 }
    }
}

impl FromStr for TargetRange {
    type Err = InvalidTarget;

    fn from_str(text: &str) -> Result<Self, InvalidTarget> {
        let (_, rest) = IpProtocol::split(text);
        // Names and paths may end like a range.
        if rest.starts_with("service:") || rest.starts_with("unix:") {
            return text.parse::<DialTarget>().map(Self::from);
        }
        let (first, count) = split_range(text).map_err(|rule| invalid(text, rule))?;
        let first = first
            .parse()
            .map_err(|error: InvalidTarget| invalid(text, error.rule))?;
        Ok(Self { first, count })
    }
}

impl fmt::Display for TargetRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first.fmt(formatter)?;
        match self.first.target.port().filter(|_| self.count > 1) {
            Some(first) => write!(formatter, "-{}", ports_from(first, self.count).end()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trailing_range_is_split_off() {
        for (text, start, count) in [
            ("5432-5440", "5432", 9),
            ("0.0.0.0:1-1024", "0.0.0.0:1", 1024),
            ("[::1]:65534-65535", "[::1]:65534", 2),
            ("a-1:80-80", "a-1:80", 1),
            ("a-1:80", "a-1:80", 1),
            ("a:b-c", "a:b-c", 1),
            ("a:-1", "a:-1", 1),
            ("0", "0", 1),
            ("", "", 1),
        ] {
            assert_eq!(split_range(text), Ok((start, count)), "{text}");
        }
    }

    #[test]
    fn each_offset_has_its_target() {
        for (text, count, second) in [
            ("10.0.0.7:5432-5440", 9, "10.0.0.7:5433"),
            ("[2001:db8::7]:65534-65535", 2, "[2001:db8::7]:65535"),
            ("db-1.local:1-1024", 1024, "db-1.local:2"),
            ("udp:10.0.0.7:53-54", 2, "udp:10.0.0.7:54"),
            ("udp:53-54", 2, "udp:54"),
            ("10.0.0.7:65535", 1, "10.0.0.7:65535"),
            ("service:a-1", 1, "service:a-1"),
            ("service:1-5", 1, "service:1-5"),
            ("udp:service:1-5", 1, "udp:service:1-5"),
            ("unix:/a:1-2", 1, "unix:/a:1-2"),
        ] {
            let range: TargetRange = text.parse().unwrap();
            assert_eq!(range.to_string(), text);
            assert_eq!(range.count(), count, "{text}");
            assert_eq!(range.at(1).to_string(), second);
            assert_eq!(range.at(0), *range.first());
            assert_eq!(range.at(u16::MAX), range.at(count - 1));
        }
    }

    #[test]
    fn invalid_ranges_are_rejected_with_the_rule() {
        for (text, rule) in [
            ("a:82-80", "the range ends before it starts; write 80-82"),
            ("a:0-5", "each a port from 1 to 65535"),
            ("a:65535-65536", "each a port from 1 to 65535"),
            ("a:80-", "a range is FIRST-LAST"),
            ("a:1-1025", "has 1025 ports, and the limit is 1024"),
            ("a:1-65535", "has 65535 ports"),
            ("a:1-2-3", "a port is a number"),
            ("80-82", "the host is missing"),
            ("a b:80-82", "' ' is not allowed"),
        ] {
            let error = text.parse::<TargetRange>().unwrap_err();
            assert!(error.rule.contains(rule), "{text}: {error}");
            assert_eq!(error.value, text);
        }
    }

    #[test]
    fn a_target_has_one_port_or_as_many_as_its_listener() {
        let check = |text: &str, listen| text.parse::<TargetRange>().unwrap().check_count(listen);
        assert_eq!(check("a:1", 101), Ok(()));
        assert_eq!(check("a:1-101", 101), Ok(()));
        assert!(check("a:1-2", 1).is_err());
        assert_eq!(
            check("a:1-100", 101).unwrap_err().to_string(),
            "has 100 ports, and listen has 101: write as many, or one"
        );
    }
}
