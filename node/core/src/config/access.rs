//! The summary of a proxy's access rules, and its comparison with that of a peer. The text is part of the protocol.
//!
//! An *entrance* is something that one proxy may have alone, such as a host name or a published port. A rule that a
//! proxy lacks is no difference if it belongs only to entrances that this proxy has never had.

mod rules;

use mesh_proto::sorted::{SortedMap, SortedSet};

pub use self::rules::AccessRules;

/// Lines with tabs between their fields: `had` and an entrance, or `rule`, a subject and the fields of a [`Rule`].
/// It is empty if the proxy takes no part in the comparison.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AccessSummary(pub String);

struct Rule<'a> {
    digest: &'a str,
    /// For a site or a port, its target and agent.
    leads_to: &'a str,
    /// For a grant that covers just the destination of a site or a port, that destination.
    serves: &'a str,
    /// Empty for a rule that each proxy must have.
    entrances: Vec<&'a str>,
}

#[derive(Default)]
struct ParsedSummary<'a> {
    rules: SortedMap<&'a str, Rule<'a>>,
    had: SortedSet<&'a str>,
}

impl AccessSummary {
    /// Returns the subjects of the rules in which the proxies differ. Both get the same result.
    pub fn differences(&self, other: &Self) -> SortedSet<String> {
        if self.0.is_empty() || other.0.is_empty() || self == other {
            return SortedSet::new();
        }
        let (own, other) = (self.parse(), other.parse());
        let subjects = own.beyond(&other).into_iter().chain(other.beyond(&own));
        subjects.map(str::to_owned).collect()
    }

    /// Later versions may have other kinds of lines.
    fn parse(&self) -> ParsedSummary<'_> {
        let mut parsed = ParsedSummary::default();
        for line in self.0.lines() {
            match Vec::from_iter(line.split('\t'))[..] {
                ["had", entrance] => drop(parsed.had.insert(entrance)),
                [
                    "rule",
                    subject,
                    digest,
                    leads_to,
                    serves,
                    ref entrances @ ..,
                ] => {
                    parsed.had.extend(entrances.iter().copied());
                    let entrances = entrances.to_vec();
                    parsed.rules.insert(
                        subject,
                        Rule {
                            digest,
                            leads_to,
                            serves,
                            entrances,
                        },
                    );
                }
                _ => {}
            }
        }
        parsed
    }
}

impl<'a> ParsedSummary<'a> {
    /// Returns the subjects of the rules that `other` should have too, and lacks or has with another content.
    fn beyond(&self, other: &Self) -> Vec<&'a str> {
        let is_local = |rule: &Rule<'_>| {
            !rule.entrances.is_empty() && !rule.entrances.iter().any(|it| other.had.contains(it))
        };
        let local = self.rules.values().filter(|rule| is_local(rule));
        let destinations = SortedSet::from_iter(local.map(|rule| rule.leads_to));
        let is_meant = |rule: &Rule<'_>| {
            is_local(rule) && (rule.serves.is_empty() || destinations.contains(rule.serves))
        };
        let differing =
            self.rules
                .iter()
                .filter(|(subject, rule)| match other.rules.get(*subject) {
                    Some(theirs) => theirs.digest != rule.digest,
                    None => !is_meant(rule),
                });
        differing.map(|(subject, _)| *subject).collect()
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    access_summary,
    ["rule\ta\t01\td\t\th\nrule\tg\t01\t\td\tg\n|had\th\nrule\tb\t02\t\t\n"],
    |text: &str| {
        let (one, other) = text.split_once('|').unwrap_or_default();
        let [one, other] = [one, other].map(|it| AccessSummary(it.to_owned()));
        assert_eq!(one.differences(&other), other.differences(&one));
        let extended = AccessSummary(format!("unknown\n{}", one.0));
        assert!(one.differences(&extended).is_empty());
    }
);
