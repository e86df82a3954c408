//! Parses files of `KEY=VALUE` lines by the rules of systemd's `EnvironmentFile`. Libraries for `.env` files expand
//! `$NAME`, which would corrupt passwords and reveal the agent's own environment.

use mesh_api::workload::is_variable_name;

/// An invalid line. It never contains text of the file, which may be secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub(super) struct SyntaxError {
    line: usize,
    problem: &'static str,
}

/// Returns the variables of a file, in its order.
pub(super) fn parse(text: &str) -> Result<Vec<(String, String)>, SyntaxError> {
    let text = text.replace("\r\n", "\n");
    let mut variables = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let error = |problem| SyntaxError {
            line: text[..start].matches('\n').count() + 1,
            problem,
        };
        let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
        // For Docker, a name alone means a variable of the caller.
        if line.starts_with(['#', ';']) || is_variable_name(line.trim_end()) {
            rest = after.trim_start();
            continue;
        }
        let (left, _) = line
            .split_once('=')
            .ok_or_else(|| error("expected NAME=VALUE"))?;
        let name = left.strip_prefix("export ").unwrap_or(left).trim();
        if !is_variable_name(name) {
            return Err(error("invalid name: use letters, digits and underscores"));
        }
        let (value, after) =
            value(&rest[left.len() + 1..]).ok_or_else(|| error("add the closing quote"))?;
        variables.push((name.to_owned(), value));
        rest = after.trim_start();
    }
    Ok(variables)
}

/// Returns the value at the start of `text` and the text after it, or `None` if a quote is not closed.
fn value(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    // Quotes have a meaning only before the first unquoted character.
    let mut is_bare = false;
    let mut trimmed_len = 0;
    while let Some(next) = chars.next() {
        match next {
            '\n' => break,
            ' ' | '\t' => {
                if is_bare {
                    value.push(next);
                }
                continue;
            }
            '\'' if !is_bare => {
                let (quoted, after) = chars.as_str().split_once('\'')?;
                value.push_str(quoted);
                chars = after.chars();
            }
            '"' if !is_bare => double_quoted(&mut chars, &mut value)?,
            '\\' => {
                is_bare = true;
                value.extend(chars.next().filter(|escaped| *escaped != '\n'));
            }
            _ => {
                is_bare = true;
                value.push(next);
            }
        }
        trimmed_len = value.len();
    }
    value.truncate(trimmed_len);
    Some((value, chars.as_str()))
}

fn double_quoted(chars: &mut std::str::Chars<'_>, value: &mut String) -> Option<()> {
    loop {
        match chars.next()? {
            '"' => return Some(()),
            '\\' => match chars.next()? {
                '\n' => {}
                escaped @ ('"' | '\\' | '`' | '$') => value.push(escaped),
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    environment_file,
    [
        "# a\nexport A=b c \r\nB='d\ne'\nC\n",
        "A=\"b\\\"\\$\\n\" c\\\nd\n"
    ],
    |text: &str| {
        // A value cannot be written with CRLF.
        let Some(variables) = parse(text).ok().filter(|_| !text.contains('\r')) else {
            return;
        };
        for (name, value) in variables {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
            let line = format!("{name}=\"{escaped}\"");
            assert_eq!(parse(&line), Ok(vec![(name, value)]));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_follow_the_rules_of_systemd() {
        for (text, value) in [
            ("A=", ""),
            (
                "# a comment\n; another\n\nB\n  A = two words \t\r\n",
                "two words",
            ),
            ("export A=$HOME#=x", "$HOME#=x"),
            ("A=it's \"so\"", "it's \"so\""),
            ("A=one\\\ntwo\\ ", "onetwo "),
            ("A=' \\n\r\n$x '", " \\n\n$x "),
            (r#"A="\"\\\$\n" 'ü'"#, "\"\\$\\nü"),
        ] {
            assert_eq!(parse(text), Ok(vec![("A".into(), value.into())]), "{text}");
        }
    }

    #[test]
    fn errors_name_the_line_and_no_content() {
        for (text, line) in [
            ("A='1\n2'\nB='secret\nC=1", 3),
            ("\nsecret words", 2),
            ("1secret=1", 1),
            ("A=\"secret\\", 1),
        ] {
            let error = parse(text).unwrap_err();
            assert_eq!(error.line, line, "{text}");
            assert!(!error.to_string().contains("secret"));
        }
    }
}
