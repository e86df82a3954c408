//! Describes what an entry has matched in the cluster.

use std::collections::BTreeSet;

use certs::Kind;
use mesh_api::admin_api::DenyMatches;
use mesh_config::DenyEntry;

use crate::terminal::program::PROGRAM;

/// The most identities that are printed.
const NAMES_MAX: usize = 10;

/// Returns the lines for the operator. `found` is `None` if the node has not reported its matches.
pub(super) fn describe(
    entry: &DenyEntry,
    found: Option<&DenyMatches>,
    has_signer: bool,
) -> Vec<String> {
    let Some(found) = found else {
        return vec!["note: the node did not report what the entry matches; it may be busy".into()];
    };
    let mut lines = vec![summary(entry, found)];
    lines.extend(enrolment_note(entry, found, has_signer));
    lines
}

fn summary(entry: &DenyEntry, all: &DenyMatches) -> String {
    if !all.connected.is_empty() {
        format!("note: the entry matches {}", list(&all.connected))
    } else if all.is_enrolment_file {
        "note: the entry matches an enrolment file, but not its agents: to deny them too, write enrolled-by in place of serial".into()
    } else if all.is_known_agent {
        "note: the entry matches a known agent that is not connected".into()
    } else if all.is_listed {
        "note: the entry was in force already, and matches nothing that is connected over QUIC"
            .into()
    } else {
        let remedy = match entry {
            DenyEntry::Identity(who) | DenyEntry::IssuedBefore(who, _)
                if who.kind == Kind::User =>
            {
                "check the entry; it also applies to clients of ingresses, which this command does not see"
            }
            DenyEntry::Identity(_) => "check the whole name, because a prefix does not match",
            DenyEntry::IssuedBefore(..) => "check the name and the time",
            DenyEntry::Serial(_) => {
                "check the number; this command sees neither clients of ingresses nor an enrolment file without a connected agent"
            }
            DenyEntry::EnrolledBy(_) => &format!(
                "compare the number with `enrolled by` in `{PROGRAM} certs show` of an agent's saved file"
            ),
        };
        format!(
            "warning: the entry matches nothing that is connected over QUIC now, and stays in force: if you expected a match, {remedy}"
        )
    }
}

fn list(identities: &BTreeSet<String>) -> String {
    let first = Vec::from_iter(identities.iter().take(NAMES_MAX).map(String::as_str)).join(", ");
    match identities.len() {
        ..=NAMES_MAX => first,
        count @ DenyMatches::CONNECTED_MAX.. => {
            format!("{first} and at least {} more", count - NAMES_MAX)
        }
        count => format!("{first} and {} more", count - NAMES_MAX),
    }
}

/// Only the certificate of a connected agent shows whether it was enrolled.
fn enrolment_note(entry: &DenyEntry, all: &DenyMatches, has_signer: bool) -> Option<String> {
    match (entry, all.enrolled_by.first()) {
        (DenyEntry::EnrolledBy(_), _) | (DenyEntry::Serial(_), None) => None,
        (_, Some(file)) => Some(format!(
            "note: a holder of its enrolment file can return under a new name: to stop all enrolments with that file, also deny \"serial {file}\""
        )),
        (DenyEntry::Identity(who) | DenyEntry::IssuedBefore(who, _), None) => (has_signer && who.kind == Kind::Agent && all.connected.is_empty()).then(|| {
            "note: if the agent was enrolled, a holder of its enrolment file can return under a new name: also deny the serial number of that file".into()
        }),
    }
}
