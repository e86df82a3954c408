//! Keeps text of clients and other nodes from controlling a terminal, breaking a line, or adding markup.
//!
//! Except in HTML, the escapes are those of JSON, so a JSON document keeps its value.

use std::borrow::Cow;
use std::fmt::Write as _;

/// The parameters of the styles that the log and the tables use: reset, bold, dim, italic and five colours.
const STYLES: [&str; 9] = ["0", "1", "2", "3", "31", "32", "33", "34", "35"];

/// Whether a character is a control character, separates lines, or changes the direction of text.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Like [`String::from_utf8_lossy`], which is several times slower for valid text.
pub fn utf8_lossy(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}

/// Whether all bytes satisfy `is_plain`. Unlike [`Iterator::all`], it compiles to vector instructions.
pub fn has_only(text: &str, is_plain: impl Fn(u8) -> bool) -> bool {
    text.bytes().fold(true, |all, byte| all & is_plain(byte))
}

/// Escapes all unprintable characters of a value that belongs on one line.
pub fn line(text: &str) -> Cow<'_, str> {
    escape(text, |_| false)
}

/// Like [`line()`], for a whole output: it keeps line feeds, tabs and this program's styles.
pub fn output(text: &str) -> Cow<'_, str> {
    escape(text, |rest| {
        rest.starts_with(['\n', '\t']) || strip_style(rest).is_some()
    })
}

/// Like [`output`], but removes this program's styles.
pub fn plain_output(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let output = output(text);
    let mut rest = &*output;
    while let Some(start) = rest.find('\x1b') {
        plain.push_str(&rest[..start]);
        // `output` has escaped all other sequences.
        rest = strip_style(&rest[start..]).unwrap_or_default();
    }
    plain + rest
}

/// Escapes the content of an HTML element, or the value of an attribute in quotes.
pub fn html(text: &str) -> String {
    let mut html = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => html.push_str("&amp;"),
            '<' => html.push_str("&lt;"),
            '>' => html.push_str("&gt;"),
            '"' => html.push_str("&quot;"),
            '\'' => html.push_str("&#39;"),
            other => html.push(other),
        }
    }
    html
}

/// Returns the rest of a text that starts with one of this program's styles.
fn strip_style(text: &str) -> Option<&str> {
    let parameters = text.strip_prefix("\x1b[")?;
    STYLES
        .iter()
        .find_map(|style| parameters.strip_prefix(style)?.strip_prefix('m'))
}

/// `is_kept` receives the text from an unprintable character on.
fn escape(text: &str, is_kept: impl Fn(&str) -> bool) -> Cow<'_, str> {
    // The usual line of the log.
    let end = text.len() - usize::from(text.ends_with('\n') && is_kept("\n"));
    if has_only(&text[..end], |byte| matches!(byte, b' '..=b'~')) {
        return Cow::Borrowed(text);
    }
    let (mut escaped, mut copied) = (String::new(), 0);
    for (at, character) in text.char_indices() {
        if !is_unprintable(character) || is_kept(&text[at..]) {
            continue;
        }
        escaped.push_str(&text[copied..at]);
        copied = at + character.len_utf8();
        // Writing to a String cannot fail.
        let _ = match character {
            '\n' => escaped.write_str("\\n"),
            _ => write!(escaped, "\\u{:04x}", u32::from(character)),
        };
    }
    if copied == 0 {
        return Cow::Borrowed(text);
    }
    Cow::Owned(escaped + &text[copied..])
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    terminal_text,
    ["\x1b[31ma\x1b[0m\n", "\x1b]0;a\x07\u{202e}\t"],
    |text: &str| {
        assert!(!line(text).contains(is_unprintable));
        assert_eq!(line(&output(text)), line(text));
        assert!(!plain_output(text).contains('\x1b'));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_control_a_terminal() {
        let text = "é\x1b[2J\x1b[8m\r\u{9b}\u{2028}\u{202e}!";
        let escaped = r"é\u001b[2J\u001b[8m\u000d\u009b\u2028\u202e!";
        assert_eq!([line(text), output(text)], [escaped; 2]);
        assert_eq!([line("a\n"), output("a\n")], ["a\\n", "a\n"]);
        assert_eq!(output("a\x7f\n"), "a\\u007f\n");
        let styled = "\x1b[31m日本\x1b[0m\t\\\n";
        assert_eq!(output(styled), styled);
        assert_eq!(line(styled), r"\u001b[31m日本\u001b[0m\u0009\\n");
    }

    #[test]
    fn json_keeps_its_value() {
        let value = serde_json::json!({"path": "\\\u{7f}\u{9b}\u{2029}\x1b[0m\n"});
        let text = output(&format!("{value:#}")).into_owned();
        assert!(text.is_ascii(), "{text}");
        assert_eq!(text.parse::<serde_json::Value>().unwrap(), value);
    }
}
