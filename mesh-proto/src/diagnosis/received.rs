//! Reads the one-line form of a [`Diagnosis`]. No other code takes messages apart.
//!
//! Use it only for text from another process, or from an embedding program. Released frames and JSON documents have
//! a single string for cause and remedy, and so have the released errors that pass them on.

use super::{BEFORE_SECTION, Diagnosis, Remedy, SEPARATOR, Section};

/// Parses a message. `Display` of the result writes the same text.
#[must_use]
pub fn diagnosis(text: &str) -> Diagnosis {
    match text.split_once(SEPARATOR) {
        Some((cause, rest)) if cause.contains(BEFORE_SECTION) => Diagnosis::new(cause, rest),
        Some((cause, rest)) => Diagnosis::new(cause, remedy(rest)),
        None => text.into(),
    }
}

/// Applies [`Diagnosis::to_lines`] to each line of a text that may quote received messages or their remedies.
#[must_use]
pub fn to_lines(text: &str) -> String {
    let lines = text.split_inclusive('\n');
    lines.map(|line| remedy(line).to_lines()).collect()
}

/// A client chooses the path of a Unix socket. If a received message quotes this text, its remedy may be that client's.
pub(super) fn imitates_remedy(text: &str) -> bool {
    text.contains(SEPARATOR) || text.contains(BEFORE_SECTION)
}

fn remedy(text: &str) -> Remedy {
    remedy_with_section(text).unwrap_or_else(|| text.into())
}

fn remedy_with_section(text: &str) -> Option<Remedy> {
    let (advice, rest) = text.split_once(BEFORE_SECTION)?;
    // If a quoted target contains the same words, it is unclear where the section begins.
    if rest.contains(BEFORE_SECTION) {
        return None;
    }
    let (mut last, mut rest) = split_section(rest)?;
    let mut sections = Vec::new();
    while let Some((next, after)) = split_section(rest) {
        sections.push(std::mem::replace(&mut last, next));
        rest = after;
    }
    last.postscript = rest.to_owned();
    sections.push(last);
    Some(Remedy {
        advice: format!("{advice}{BEFORE_SECTION}"),
        sections,
        is_allow_rule: false,
    })
}

/// Splits a text after the section with which it begins.
fn split_section(text: &str) -> Option<(Section, &str)> {
    let (name, mut rest) = text.strip_prefix(" [[")?.split_once("]] ")?;
    let mut section = Section {
        name: name.to_owned(),
        assignments: Vec::new(),
        postscript: String::new(),
    };
    loop {
        let (assignment, after) = split_assignment(rest)?;
        section.assignments.push(assignment.to_owned());
        match after.strip_prefix(", ") {
            Some(next) => rest = next,
            None => return Some((section, after)),
        }
    }
}

/// Splits a text after its first `key = value`, whose value is a string, a list or an inline table.
#[must_use]
pub fn split_assignment(text: &str) -> Option<(&str, &str)> {
    let (mut depth, mut is_quoted) = (0_usize, false);
    let mut bytes = text.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, is_quoted) {
            (b'\\', true) => _ = bytes.next(),
            (b'"', _) => is_quoted = !is_quoted,
            (b'[' | b'{', false) => depth += 1,
            (b']' | b'}', false) => depth = depth.checked_sub(1)?,
            _ => continue,
        }
        if depth == 0 && !is_quoted {
            return Some(text.split_at(at + 1));
        }
    }
    None
}
