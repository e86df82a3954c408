//! The DNS queries that a session sends to an agent.

use serde::{Deserialize, Serialize};

/// The query of `/resolve`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NameQuery {
    /// In lower case, without a final dot.
    pub name: String,
    pub kind: RecordKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RecordKind {
    /// A and AAAA.
    Address,
    Srv,
    Txt,
}

/// Whether `pattern`, a name or `*.` and a domain, covers `name`, also without its leading `_service._proto`.
pub fn covers(pattern: &str, name: &str) -> bool {
    let matches = |name: &str| match pattern.strip_prefix('*') {
        Some(domain) => domain.starts_with('.') && name.ends_with(domain),
        None => name == pattern,
    };
    let without_label = |name: &&'_ str| name.find('.').filter(|_| name.starts_with('_'));
    std::iter::successors(Some(name), |name| Some(&name[without_label(name)? + 1..]))
        .take(3)
        .any(matches)
}

/// Whether a name or a pattern always means the machine that uses it (RFC 6761, section 6.3).
pub fn is_localhost(name: &str) -> bool {
    name == "localhost" || name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_cover_names_and_their_service_records() {
        for (pattern, name, expected) in [
            ("db.corp.test", "db.corp.test", true),
            ("db.corp.test", "_mongodb._tcp.db.corp.test", true),
            ("db.corp.test", "a.db.corp.test", false),
            ("db.corp.test", "_a.b.db.corp.test", false),
            ("db.corp.test", "_a._b._c.db.corp.test", false),
            ("*.corp.test", "a.b.corp.test", true),
            ("*.corp.test", "_ldap._tcp.corp.test", true),
            ("*.corp.test", "corp.test", false),
            ("*.corp.test", "mycorp.test", false),
            ("*", "corp.test", false),
        ] {
            assert_eq!(covers(pattern, name), expected, "{pattern} {name}");
        }
    }
}
