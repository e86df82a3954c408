//! Formats the time of each line, and the fields of the format `text`.
//!
//! Clients choose parts of many values. The subscriber's default format writes them as they are, so that they could
//! add fields and lines, or control a terminal.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::time::UNIX_EPOCH;

use anstyle::Style;
use mesh_io::{digits, escape};
use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The field that is written without its name.
const MESSAGE: &str = "message";

/// The first capacity of the buffer for the fields of a line, in bytes.
const FIELDS_BYTES_USUAL: usize = 512;

/// The current time in UTC in RFC 3339 format, with microseconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Utc;

impl FormatTime for Utc {
    fn format_time(&self, line: &mut Writer<'_>) -> fmt::Result {
        #[expect(clippy::disallowed_methods, reason = "the edge where wall time enters")]
        let now = std::time::SystemTime::now();
        write!(
            line,
            "{}",
            humantime::format_rfc3339_micros(now.max(UNIX_EPOCH))
        )
    }
}

/// Fields as `message name=word name="any text"`. Strings are always quoted, and other values unless they are one word.
#[derive(Debug, Clone, Copy)]
pub(super) struct TextFields;

impl<'line> FormatFields<'line> for TextFields {
    fn format_fields<R: RecordFields>(&self, mut line: Writer<'line>, fields: R) -> fmt::Result {
        let mut visitor = FieldWriter {
            text: String::with_capacity(FIELDS_BYTES_USUAL),
            has_styles: line.has_ansi_escapes(),
            result: Ok(()),
        };
        fields.record(&mut visitor);
        visitor.result?;
        line.write_str(&visitor.text)
    }
}

/// Collects the fields, because each write to the line passes several layers.
struct FieldWriter {
    text: String,
    has_styles: bool,
    result: fmt::Result,
}

impl FieldWriter {
    /// Writes a field. `write_value` also receives whether it is the message.
    fn write(&mut self, field: &Field, write_value: impl FnOnce(&mut String, bool) -> fmt::Result) {
        let name = field.name();
        // The metadata of lines from the crate `log`, which the subscriber writes itself.
        if self.result.is_err() || matches!(name.as_bytes(), [b'l', b'o', b'g', b'.', ..]) {
            return;
        }
        if !self.text.is_empty() {
            self.text.push(' ');
        }
        let is_message = name == MESSAGE;
        if !is_message {
            self.write_name(name);
        }
        self.result = write_value(&mut self.text, is_message);
    }

    fn write_name(&mut self, name: &str) {
        let name = match name.as_bytes() {
            [b'r', b'#', ..] => &name[2..],
            _ => name,
        };
        if self.has_styles {
            let style = Style::new().italic();
            // Writing to a string cannot fail.
            let _ = write!(self.text, "{style}{name}{style:#}");
        } else {
            self.text.push_str(name);
        }
        self.text.push('=');
    }
}

impl Visit for FieldWriter {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.write(field, |text, is_message| {
            let start = text.len();
            write!(text, "{value:?}")?;
            let value = &text[start..];
            if is_message {
                if let Cow::Owned(escaped) = escape::line(value) {
                    text.replace_range(start.., &escaped);
                }
            } else if !is_word(value) && !is_quoted(value) {
                let value = text.split_off(start);
                write!(text, "{value:?}")?;
            }
            Ok(())
        });
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.write(field, |text, is_message| {
            if is_message {
                text.push_str(&escape::line(value));
            } else if is_word(value) {
                text.push('"');
                text.push_str(value);
                text.push('"');
            } else {
                write!(text, "{value:?}")?;
            }
            Ok(())
        });
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.write(field, |text, _| {
            digits::push_number(text, value);
            Ok(())
        });
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.write(field, |text, _| {
            text.write_str(if value { "true" } else { "false" })
        });
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let causes = std::iter::successors(Some(value), |&error| error.source());
        let causes: Vec<_> = causes.map(ToString::to_string).collect();
        self.record_str(field, &causes.join(": "));
    }
}

/// Whether a value needs no quotes. Braces delimit the fields of a span.
fn is_word(value: &str) -> bool {
    static IS_PLAIN: [bool; 256] = {
        let (mut table, mut byte) = ([false; 256], b'!');
        while byte <= b'~' {
            table[byte as usize] = !matches!(byte, b'"' | b'\\' | b'=' | b'{' | b'}');
            byte += 1;
        }
        table
    };
    !value.is_empty()
        && value
            .as_bytes()
            .iter()
            .all(|byte| IS_PLAIN[usize::from(*byte)])
}

/// Whether a value is exactly one quoted and escaped text, as `Debug` writes strings and paths.
fn is_quoted(value: &str) -> bool {
    let Some(inner) = value
        .strip_prefix('"')
        .and_then(|value| value.strip_suffix('"'))
    else {
        return false;
    };
    let mut is_escaped = false;
    for character in inner.chars() {
        if escape::is_unprintable(character) || (character == '"' && !is_escaped) {
            return false;
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    !is_escaped
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(log_value, ["[::1]:80", r#""a\"b" c="d""#], |text: &str| {
    if is_word(text) {
        assert_eq!(format!("{text:?}"), format!("\"{text}\""));
    }
    assert!(!is_quoted(text) || !text.contains(escape::is_unprintable));
});

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::io;
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Debug, Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(line)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Returns the lines without time, level, target and styles, which must be the same with and without colours.
    fn written(log: impl Fn()) -> String {
        let [plain, styled] = [false, true].map(|has_colours| {
            let lines = Lines::default();
            let writer = lines.clone();
            let subscriber = tracing_subscriber::fmt()
                .with_ansi(has_colours)
                .fmt_fields(TextFields)
                .without_time()
                .with_level(false)
                .with_target(false)
                .with_writer(move || writer.clone());
            tracing::subscriber::with_default(subscriber.finish(), &log);
            String::from_utf8(lines.0.lock().unwrap().clone()).unwrap()
        });
        assert_eq!(plain, escape::plain_output(&styled));
        plain
    }

    #[test]
    fn words_and_numbers_have_no_quotes() {
        let text = written(|| {
            let error = anyhow::anyhow!("cause").context("failed");
            let error: &(dyn std::error::Error + 'static) = error.as_ref();
            let (none, path) = (None::<u64>, std::path::Path::new("/a b"));
            tracing::info!(number = -3, none, text = "a", word = %"[::1]:80", ?path, "a message");
            tracing::info!(log.line = 3, r#type = true, error);
        });
        assert_eq!(
            text,
            "a message number=-3 text=\"a\" word=[::1]:80 path=\"/a b\"\ntype=true error=\"failed: cause\"\n"
        );
    }

    #[test]
    fn a_value_cannot_add_fields_or_lines() {
        for (value, expected) in [
            ("/x principal=user:alice", r#""/x principal=user:alice""#),
            ("a=b", r#""a=b""#),
            ("a}:", r#""a}:""#),
            ("", r#""""#),
            ("\"", r#""\"""#),
            (r#""a" b="c""#, r#""\"a\" b=\"c\"""#),
            (r#""a\""#, r#""\"a\\\"""#),
            ("\"\n\"", r#""\"\n\"""#),
            (
                "\x1b\u{9b}\u{2028}\u{202e}",
                r#""\u{1b}\u{9b}\u{2028}\u{202e}""#,
            ),
        ] {
            let text = written(|| {
                let span = tracing::info_span!("conn", %value);
                span.in_scope(|| tracing::info!(%value, "one\n<3>two\r"));
            });
            assert_eq!(
                text,
                format!("conn{{value={expected}}}: one\\n<3>two\\u000d value={expected}\n")
            );
        }
    }

    #[test]
    fn a_string_is_quoted_as_by_debug() {
        for code in (0..0x100).chain([0x61c, 0x200e, 0x2028, 0x202e, 0x2066]) {
            let value = format!("a{}", char::from_u32(code).unwrap());
            let text = written(|| tracing::info!(value));
            assert_eq!(text, format!("value={value:?}\n"));
            assert_eq!(escape::output(&text), text);
        }
    }

    #[test]
    fn time_is_rfc3339_with_microseconds() {
        let mut line = String::new();
        Utc.format_time(&mut Writer::new(&mut line)).unwrap();
        let shape: String = line
            .chars()
            .map(|char| if char.is_ascii_digit() { '0' } else { char })
            .collect();
        assert_eq!(shape, "0000-00-00T00:00:00.000000Z");
    }
}
