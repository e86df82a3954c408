//! Writes one variable for `--format env`, whose readers share no escape sequence:
//!
//! | reader | in single quotes | in double quotes |
//! |---|---|---|
//! | systemd | exact | removes `\` before `"`, `\`, `$` and a backtick |
//! | Docker Compose | `\'` is a quote | the same, except before a backtick |
//! | Node.js, npm's dotenv | lose a carriage return | remove no `\`; Node.js ends the value at `\"` |
//! | python-dotenv | `\\` is `\`; expands `${NAME}`; loses a carriage return | removes `\` only before `"` and `\` |
//!
//! Each line is also exact for a shell, so that a script that sources the file runs no value.

/// A variable in the file.
pub(super) struct Line {
    pub(super) text: String,
    /// The readers that do not get the exact value.
    pub(super) inexact_for: Vec<&'static str>,
}

/// Returns the reason for which a value would spoil the other variables for some reader.
pub(super) fn hazard(value: &str) -> Option<&'static str> {
    let has_lines_after_quote = value
        .split_once('"')
        .is_some_and(|(_, rest)| rest.contains('\n'));
    if value.chars().any(is_rejected_by_systemd) {
        Some("has a character for which systemd rejects the file")
    } else if has_lines_after_quote && !fits_single_quotes(value) {
        Some("has quotes after which Node.js would read its lines as variables")
    } else {
        None
    }
}

/// Returns the comment in place of a variable. The agent may have chosen both texts, which must not end the comment.
pub(super) fn withheld_comment(name: &str, reason: &str) -> String {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || " _-.,:;/()".contains(c);
    let text = format!("withheld: {name} ({reason})").replace(|c| !is_safe(c), "?");
    format!("# {text}\n")
}

pub(super) fn line(name: &str, value: &str) -> Line {
    let is_plain = |c: char| c.is_alphanumeric() || "_-.,:/@+=%?".contains(c);
    let (quoted, has_escapes) = if value.chars().all(is_plain) {
        // Without quotes, because `docker run --env-file` keeps them.
        (value.to_owned(), false)
    } else if fits_single_quotes(value) {
        (format!("'{value}'"), false)
    } else {
        let escaped: String = value
            .chars()
            .flat_map(|c| "\"\\`$".contains(c).then_some('\\').into_iter().chain([c]))
            .collect();
        (format!("\"{escaped}\""), escaped != value)
    };
    let python_changes = (has_escapes && value.contains(['$', '`']))
        || (!has_escapes && value.contains(r"\\"))
        || value.contains("${")
        || value.contains('\r');
    let readers = [
        (
            "systemd",
            name.contains(['.', '-']) || value.chars().any(is_rejected_by_systemd),
        ),
        ("Docker Compose", has_escapes && value.contains('`')),
        ("Node.js", has_escapes || value.contains('\r')),
        ("python-dotenv", python_changes),
    ];
    let inexact_for: Vec<_> = readers
        .into_iter()
        .filter_map(|(reader, changes)| changes.then_some(reader))
        .collect();
    let mut text = format!("{name}={quoted}\n");
    if !inexact_for.is_empty() {
        // These quotes also keep npm's dotenv from continuing a value that ends with `\\"` into the next variable.
        text += &format!("# \"{name}\" is not exact for {}\n", inexact_for.join(", "));
    }
    Line { text, inexact_for }
}

fn fits_single_quotes(value: &str) -> bool {
    !value.contains('\'') && !value.ends_with('\\')
}

/// The byte-order mark, and the noncharacters of Unicode.
fn is_rejected_by_systemd(c: char) -> bool {
    matches!(c, '\u{feff}' | '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_stays_on_its_line() {
        assert_eq!(
            withheld_comment("A\nB=1", "\"\r\\"),
            "# withheld: A?B?1 (???)\n"
        );
    }

    #[test]
    fn values_are_quoted_and_their_inexact_readers_named() {
        for (value, quoted, readers) in [
            ("", "", ""),
            ("a=1,ü", "a=1,ü", ""),
            ("$a `b`\n\"c\\n\"", "'$a `b`\n\"c\\n\"'", ""),
            ("it's\n#", "\"it's\n#\"", ""),
            ("${HOME}", "'${HOME}'", "python-dotenv"),
            (r"\\files", r"'\\files'", "python-dotenv"),
            ("a\r\n", "'a\r\n'", "Node.js, python-dotenv"),
            (r"abc\", r#""abc\\""#, "Node.js"),
            ("'\"", r#""'\"""#, "Node.js"),
            ("'$", r#""'\$""#, "Node.js, python-dotenv"),
            ("'`", r#""'\`""#, "Docker Compose, Node.js, python-dotenv"),
        ] {
            let line = line("A", value);
            assert_eq!(hazard(value), None, "{value}");
            assert!(line.text.starts_with(&format!("A={quoted}\n")), "{value}");
            assert_eq!(line.inexact_for.join(", "), readers, "{value}");
        }
        assert_eq!(line("a.b", "1").inexact_for, ["systemd"]);
        for value in ["'\"\nNODE_OPTIONS=x", "\u{ffff}"] {
            assert!(hazard(value).is_some(), "{value}");
        }
    }
}
