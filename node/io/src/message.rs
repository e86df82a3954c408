//! Prepares messages for people: bounds their size, and writes their remedies in a form that can be pasted.

use std::path::Path;

/// The words before a config section that a message suggests.
const BEFORE_SECTION: &str = "add to the config of every proxy:";

/// The longest line of an error. The problem and the remedy of a config error fit.
const LINE_BYTES_MAX: usize = 2400;

/// The most lines of an error. The errors of a config fit.
const LINES_MAX: usize = 120;

/// Bounds the number and the length of the lines of an error, which may quote any input.
pub fn bounded(error: &str) -> String {
    let mut lines = error.split_inclusive('\n');
    let shown = lines.by_ref().take(LINES_MAX);
    let text: String = shown
        .map(|line| shortened(line.to_owned(), LINE_BYTES_MAX))
        .collect();
    match lines.count() {
        0 => text,
        omitted => format!("{text}and {omitted} more lines\n"),
    }
}

/// Omits the middle of a long message: the text that it quotes is there, and the cause at either end.
pub fn shortened(message: String, bytes_max: usize) -> String {
    if message.len() <= bytes_max {
        return message;
    }
    let start = message.floor_char_boundary(bytes_max / 2);
    let end = message.ceil_char_boundary(message.len() - bytes_max / 2);
    format!("{}…{}", &message[..start], &message[end..])
}

/// Quotes a path for a suggested command, if a shell requires it.
pub fn shell_word(path: impl AsRef<Path>) -> String {
    let path = path.as_ref().to_string_lossy();
    shlex::try_quote(&path).unwrap_or_default().into_owned()
}

/// Rewrites each suggested config section as TOML, with one key per line.
///
/// The wire protocol, header fields and logs permit no line breaks, so messages carry a section as
/// `[[grant]] who = […], may = […]` until they are displayed.
pub fn with_toml_sections(text: &str) -> String {
    text.split_inclusive('\n')
        .map(|line| expand_section(line).unwrap_or_else(|| line.to_owned()))
        .collect()
}

fn expand_section(line: &str) -> Option<String> {
    let (problem, section) = line.split_once(BEFORE_SECTION)?;
    // If a quoted target contains the same words, it is unclear where the remedy begins.
    if section.contains(BEFORE_SECTION) {
        return None;
    }
    let (name, mut rest) = section.strip_prefix(" [[")?.split_once("]] ")?;
    let mut text = format!("{problem}{BEFORE_SECTION}\n    [[{name}]]");
    loop {
        let (assignment, after) = split_assignment(rest)?;
        text += "\n    ";
        text += assignment;
        match after.strip_prefix(", ") {
            Some(next) => rest = next,
            None if after.trim().is_empty() => return Some(text + after),
            None => return Some(format!("{text}\n{}", after.trim_start())),
        }
    }
}

/// Splits a text after its first `key = value`, whose value is a string, a list or an inline table.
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

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    suggested_section,
    [
        r#"no grant: add to the config of every proxy: [[grant]] who = ["a\"", "b"], may = "c" (by p1)"#
    ],
    |text: &str| {
        let content = |text: &str| text.replace(|it: char| it == ',' || it.is_whitespace(), "");
        assert_eq!(content(&with_toml_sections(text)), content(text));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_bounded() {
        assert_eq!(bounded("a\n\nb\n"), "a\n\nb\n");
        let long = bounded(&format!("cause {} remedy\n", "é".repeat(1 << 20)));
        assert!(long.len() < 2500 && long.starts_with("cause") && long.ends_with("remedy\n"));
        assert!(bounded(&"a\n".repeat(1000)).ends_with("a\nand 880 more lines\n"));
    }

    #[test]
    fn a_section_has_one_key_per_line() {
        let (who, targets) = (r#"who = ["a", "b"]"#, r#"targets = ["unix:/\"], é = [\\"]"#);
        for (after, displayed) in [("", ""), ("\nb\n", "\nb\n"), (" (by p1)", "\n(by p1)")] {
            assert_eq!(
                with_toml_sections(&format!(
                    "{BEFORE_SECTION} [[grant]] {who}, {targets}{after}"
                )),
                format!("{BEFORE_SECTION}\n    [[grant]]\n    {who}\n    {targets}{displayed}")
            );
        }
    }

    /// A grant without its last keys would allow more.
    #[test]
    fn truncated_and_imitated_sections_are_not_rewritten() {
        let remedy = format!("{BEFORE_SECTION} [[grant]] who = [\"a\"]");
        for text in [
            format!("{remedy}, agents = [\"a"),
            format!("unix:/{remedy}; {remedy}"),
        ] {
            assert_eq!(with_toml_sections(&text), text);
        }
    }
}
