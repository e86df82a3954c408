//! The summary of a proxy's access rules, and its comparison with that of a peer. The text is part of the protocol.
//!
//! In this text, an *entrance* is something that one proxy may have alone, such as a host name or a published
//! port. A rule that a proxy lacks is no difference if it belongs to an entrance that this proxy has never had.

use std::collections::{BTreeMap, BTreeSet};

/// Lines with tabs between their fields: `had` and an entrance, or `rule`, a subject and the fields of a `Rule`.
/// It is empty if the proxy takes no part in the comparison.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AccessSummary(pub String);

struct Rule<'a> {
    digest: &'a str,
    /// For a site or a port, its target and agent.
    leads_to: &'a str,
    /// For a grant that covers just the destination of a site or a port, that destination.
    serves: &'a str,
    /// For a site with a protection of its own, its name. A proxy that serves it by a wildcard lacks that protection.
    protects: &'a str,
    /// Empty for a rule that each proxy must have.
    entrance: &'a str,
}

#[derive(Default)]
struct ParsedSummary<'a> {
    rules: BTreeMap<&'a str, Rule<'a>>,
    /// The current entrances, and the former ones.
    has: BTreeSet<&'a str>,
    had: BTreeSet<&'a str>,
}

impl AccessSummary {
    /// Returns the subjects of the rules in which the proxies differ. Both get the same result.
    pub fn differences(&self, other: &Self) -> BTreeSet<String> {
        if self.0.is_empty() || other.0.is_empty() || self == other {
            return BTreeSet::new();
        }
        let own = self.parse();
        let other = other.parse();
        let subjects = own.beyond(&other).into_iter().chain(other.beyond(&own));
        subjects.map(str::to_owned).collect()
    }

    /// Later versions may have other kinds of lines, and further fields.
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
                    protects,
                    entrance,
                    ..,
                ] => {
                    parsed.has.insert(entrance);
                    parsed.rules.insert(
                        subject,
                        Rule {
                            digest,
                            leads_to,
                            serves,
                            protects,
                            entrance,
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
    fn has_wildcard_for(&self, name: &str) -> bool {
        let mut parents = name
            .match_indices('.')
            .map(|(dot, _)| &name[dot..])
            .chain([""]);
        !name.is_empty() && parents.any(|it| self.has.contains(format!("*{it}").as_str()))
    }

    /// Returns the subjects of the rules that `other` should have too, and lacks or has with another content.
    fn beyond(&self, other: &Self) -> Vec<&'a str> {
        let is_local = |rule: &Rule<'_>| {
            !rule.entrance.is_empty()
                && !other.has.contains(rule.entrance)
                && !other.had.contains(rule.entrance)
                && !other.has_wildcard_for(rule.protects)
        };
        let local = self.rules.values().filter(|rule| is_local(rule));
        let destinations = BTreeSet::from_iter(local.map(|rule| rule.leads_to));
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
    ["rule\ta\t01\td\t\th\th\nrule\tg\t01\t\td\t\tg\n|had\th\nrule\tb\t02\t\t\t\t*\n"],
    |text: &str| {
        let (one, other) = text.split_once('|').unwrap_or_default();
        let [one, other] = [one, other].map(|it| AccessSummary(it.to_owned()));
        assert_eq!(one.differences(&other), other.differences(&one));
        let extended = AccessSummary(format!("unknown\n{}", one.0));
        assert!(one.differences(&extended).is_empty());
    }
);
