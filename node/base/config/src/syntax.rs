//! Syntax errors of TOML files.

use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue, Error};

use super::errors::{ConfigErrors, Place, Report, quoted, truncated};
use super::key::full_key;

/// The remedy for a path of Windows in double quotes.
pub(super) const BACKSLASH_REMEDY: &str =
    r"put a path in single quotes, as in 'C:\mesh\a1.join', or write / or \\ for each \";

/// Returns whether a path has lost backslashes to escapes that are valid in TOML, as `"C:\temp\new"` does.
pub(super) fn has_escaped_separator(path: &str) -> bool {
    let has_drive = matches!(path.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', ..]);
    path.contains(|character: char| character.is_ascii_control())
        && (has_drive || !mesh_os::fs::NAMES_ALLOW_CONTROL_CHARACTERS)
}

/// The problem of a path for which [`has_escaped_separator`] holds.
pub(super) fn escaped_separator(path: &str) -> String {
    format!(
        "{} has a control character, because a backslash in double quotes begins an escape",
        quoted(path)
    )
}

/// Parses a TOML file that is not a node's configuration.
pub fn parse_table<'a>(path: &Path, text: &'a str) -> Result<DeTable<'a>, ConfigErrors> {
    let (root, errors) = DeTable::parse_recoverable(text);
    let place_at = |offset: usize| Place::File {
        path: path.into(),
        line: text.get(..offset).map(|before| before.split('\n').count()),
    };
    let mut report = Report::default();
    report_errors(root.get_ref(), &errors, &place_at, &mut report);
    ConfigErrors::new(report.errors).map_or(Ok(root.into_inner()), Err)
}

/// Reports the `errors` from which the parser recovered when it read `root`.
///
/// An error has the parser's message and the number of its line. It never has the text of that line, which the
/// parser's own `Display` quotes, and which may contain a secret.
pub(super) fn report_errors(
    root: &DeTable<'_>,
    errors: &[Error],
    place_at: &dyn Fn(usize) -> Place,
    report: &mut Report,
) {
    let (offsets, mut damaged) = (error_offsets(errors), Vec::new());
    for (name, value) in root {
        find_damaged(value, &full_key("", name.get_ref()), &offsets, &mut damaged);
    }
    damaged.sort_by_key(|(at, _)| at.end);
    let mut errors: Vec<_> = errors
        .iter()
        .map(|error| (error.span().unwrap_or(0..0), error.message()))
        .collect();
    errors.sort_by_key(|(span, _)| span.start);
    let mut last_place = None;
    for (span, message) in errors {
        let key = damaged
            .get(damaged.partition_point(|(at, _)| at.end < span.start))
            .filter(|(at, _)| at.start <= span.start)
            .map_or("", |(_, key)| key);
        report.incomplete |= key.is_empty();
        // The parser often reports several errors for one mistake, so only the first one of a line is
        // reported.
        let place = place_at(span.start);
        if last_place.replace(place.clone()).as_ref() == Some(&place) {
            continue;
        }
        let what = format!("not valid TOML ({})", truncated(message));
        let remedy = if key.is_empty() {
            "correct the line"
        } else {
            "correct the value: a string needs quotes, and a Windows path single ones"
        };
        report.error(place, key, what, remedy);
    }
    report
        .invalid_keys
        .extend(damaged.into_iter().map(|(_, key)| key));
}

/// Returns the offsets of the errors in their text, in ascending order.
pub(super) fn error_offsets(errors: &[Error]) -> Vec<usize> {
    let spans = errors.iter().filter_map(Error::span);
    let mut offsets: Vec<usize> = spans.map(|span| span.start).collect();
    offsets.sort();
    offsets
}

/// Whether a value contains one of the [`error_offsets`]. In tables and lists of tables, only the affected values
/// count.
pub(super) fn is_damaged(value: &Spanned<DeValue<'_>>, errors: &[usize]) -> bool {
    let is_table = |value: &Spanned<DeValue<'_>>| value.get_ref().is_table();
    let list = value.get_ref().as_array();
    let is_section =
        is_table(value) || list.is_some_and(|list| !list.is_empty() && list.iter().all(is_table));
    let span = value.span();
    let next = errors.get(errors.partition_point(|offset| *offset < span.start));
    !is_section && next.is_some_and(|offset| *offset <= span.end)
}

/// Collects the spans and keys of the values with syntax errors.
fn find_damaged(
    value: &Spanned<DeValue<'_>>,
    key: &str,
    errors: &[usize],
    found: &mut Vec<(Range<usize>, String)>,
) {
    if is_damaged(value, errors) {
        found.push((value.span(), key.to_owned()));
    } else if let Some(table) = value.get_ref().as_table() {
        for (name, inner) in table {
            find_damaged(inner, &full_key(key, name.get_ref()), errors, found);
        }
    } else if let Some(list) = value.get_ref().as_array() {
        for (index, inner) in list.iter().enumerate() {
            find_damaged(inner, &format!("{key}[{index}]"), errors, found);
        }
    }
}
