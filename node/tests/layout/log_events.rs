//! Operators filter the log by target, and the default target of an event changes when its code moves. Each event
//! therefore names an area, or is a line of the access or audit log. `log_events.txt` lists those lines, which
//! programs read.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{LOG_TARGETS, crates, sources};

const LIST: &str = "tests/layout/log_events.txt";

/// The targets below `node::`. The manual names some of them, and filters in users' configs can name all.
const AREAS: [&str; 25] = [
    "admin",
    "agent",
    "agent::kubernetes",
    "agent::pool",
    "agent::signer",
    "agent::workload",
    "cli",
    "cli::reload",
    "config",
    "connect",
    "hooks",
    "http",
    "io",
    "problems",
    "proxy",
    "proxy::ingress",
    "proxy::ingress::acme",
    "proxy::peers",
    "proxy::router",
    "proxy::tunnels",
    "quic",
    "renewal",
    "revocation",
    "store",
    "user",
];

#[test]
fn the_lines_of_the_access_and_audit_logs_are_listed() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(LIST);
    let found: BTreeSet<String> = events()
        .iter()
        .filter_map(|event| Some(format!("{} {}", literal(&event.target)?, event.message)))
        .collect();

    let text = fs::read_to_string(path).unwrap();
    let listed: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    let differences: Vec<_> = found.symmetric_difference(&listed).collect();
    assert!(
        differences.is_empty(),
        "only the source or only node/{LIST} has these events: {differences:#?}"
    );
}

#[test]
fn every_other_event_names_an_area() {
    let mut events = events();
    events.retain(|event| {
        !matches!(literal(&event.target), Some("access" | "audit"))
            && !event.target.starts_with("log_target::")
    });
    let messages: Vec<_> = events.iter().map(|event| &event.message).collect();
    assert!(
        messages.is_empty(),
        "give these events a target from the `log_target.rs` of their crate: {messages:#?}"
    );
}

#[test]
fn the_crates_declare_the_known_areas() {
    let mut declared = BTreeSet::new();
    for row in crates::all() {
        let mut sources = sources(&format!("{}/src", row.directory));
        sources.retain(|source| source.folder == LOG_TARGETS);
        for source in sources {
            let constants = source.code.split("&str = \"").skip(1);
            declared.extend(constants.map(|rest| rest.split('"').next().unwrap().to_owned()));
        }
    }
    assert_eq!(declared, AREAS.map(|area| format!("node::{area}")).into());
}

/// An event or a span.
struct Event {
    /// The expression after `target:`, or nothing.
    target: String,
    message: String,
}

fn events() -> Vec<Event> {
    let mut events = Vec::new();
    for row in crates::all() {
        for source in sources(&format!("{}/src", row.directory)) {
            for arguments in calls(&source.code).map(arguments) {
                let target = arguments[0].strip_prefix("target: ").unwrap_or_default();
                let message = arguments.iter().find_map(|argument| literal(argument));
                let path = source.path.display();
                let message =
                    message.unwrap_or_else(|| panic!("{path}: give each event a message"));
                events.push(Event {
                    target: target.to_owned(),
                    message: message.split("\\\n").map(str::trim_start).collect(),
                });
            }
        }
    }
    events
}

/// Returns the code after the opening parenthesis of each event and span.
fn calls(code: &str) -> impl Iterator<Item = &str> {
    let names = [
        "trace!(", "debug!(", "info!(", "warn!(", "error!(", "_span!(",
    ];
    let starts = names.into_iter().flat_map(|name| code.match_indices(name));
    starts
        .filter(|(start, _)| !code[..*start].ends_with("compile_"))
        .map(|(start, name)| &code[start + name.len()..])
}

/// Splits a call at the commas outside of strings and brackets, up to its closing parenthesis.
fn arguments(call: &str) -> Vec<&str> {
    let (mut arguments, mut start, mut depth, mut is_quoted) = (Vec::new(), 0, 0, false);
    let mut characters = call.char_indices();
    while let Some((index, character)) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            ',' | ')' if depth == 0 => {
                arguments.push(call[start..index].trim());
                start = index + 1;
                if character == ')' {
                    break;
                }
            }
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    arguments
}

fn literal(expression: &str) -> Option<&str> {
    expression.strip_prefix('"')?.strip_suffix('"')
}
