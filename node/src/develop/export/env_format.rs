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

/// Returns the line of a variable, or the reason for which it would spoil the other variables.
pub(super) fn line(name: &str, value: &str) -> Result<Line, &'static str> {
    if value.chars().any(is_rejected_by_systemd) {
        return Err("has a character for which systemd rejects the file");
    }
    let is_plain = |c: char| c.is_alphanumeric() || "_-.,:/@+=%?".contains(c);
    let (quoted, has_escapes) = if value.chars().all(is_plain) {
        // Without quotes, because `docker run --env-file` keeps them.
        (value.to_owned(), false)
    } else if !value.contains('\'') && !value.ends_with('\\') {
        (format!("'{value}'"), false)
    } else if value
        .split_once('"')
        .is_some_and(|(_, rest)| rest.contains('\n'))
    {
        return Err("has quotes after which Node.js would read its lines as variables");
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
        ("systemd", name.contains(['.', '-'])),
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
    Ok(Line { text, inexact_for })
}

/// The byte-order mark, and the noncharacters of Unicode.
fn is_rejected_by_systemd(c: char) -> bool {
    matches!(c, '\u{feff}' | '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let line = line("A", value).unwrap();
            assert!(line.text.starts_with(&format!("A={quoted}\n")), "{value}");
            assert_eq!(line.inexact_for.join(", "), readers, "{value}");
        }
        assert_eq!(line("a.b", "1").unwrap().inexact_for, ["systemd"]);
        for value in ["'\"\nNODE_OPTIONS=x", "\u{ffff}"] {
            assert!(line("A", value).is_err(), "{value}");
        }
    }
}
