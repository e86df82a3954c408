//! Checks the commands and the config that messages suggest. They are read from the sources, so that a new message is
//! covered too.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use clap::error::{ContextKind, ErrorKind};
use mesh_config::schema;
use serde_json::{Value, json};

use super::parse;

#[test]
fn suggested_commands_parse() {
    let mut lines = BTreeSet::new();
    for message in messages() {
        for start in ["`mesh ", "\"mesh ", "next: mesh ", "  mesh "] {
            for rest in message.split(start).skip(1) {
                let end = if start.starts_with('"') { '"' } else { '`' };
                lines.insert(format!("mesh {}", rest.split([end, '\n']).next().unwrap()));
            }
        }
    }
    for (words, _) in calls(&[".command(", ".command_with("]) {
        lines.insert(format!("mesh {words}"));
    }
    assert!(lines.len() > 60, "{lines:#?}");
    lines.retain(|line| parse(line).is_err_and(|error| !is_incomplete(&error)));
    assert!(lines.is_empty(), "{lines:#?}");
}

/// A message may name a command or a flag without its arguments.
fn is_incomplete(error: &clap::Error) -> bool {
    let value = error.get(ContextKind::InvalidValue);
    value.is_some_and(|value| value.to_string().is_empty())
        || matches!(
            error.kind(),
            ErrorKind::MissingRequiredArgument
                | ErrorKind::DisplayHelp
                | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        )
}

#[test]
fn suggested_config_is_toml_that_fits_the_schema() {
    let schema = schema();
    let (mut checked, mut faults) = (0, Vec::new());
    for message in messages().iter().filter(|message| is_remedy(message)) {
        let mut rest = message.as_str();
        while let Some((before, value)) = rest.split_once(" = ") {
            let prose = before.trim_end_matches(|c: char| c.is_alphanumeric() || "._-".contains(c));
            let text = &rest[prose.len()..];
            let (assignment, after) = if value.starts_with(['"', '[', '{']) {
                split_assignment(text).unwrap_or((text, ""))
            } else {
                let after = value.trim_start_matches(char::is_alphanumeric);
                text.split_at(text.len() - after.len())
            };
            rest = after;
            let is_valid = toml::from_str::<Value>(assignment)
                .is_ok_and(|value| fits_a_section(&value, &schema));
            // TOML permits no key on the line of a header.
            if !is_valid || prose.ends_with("] ") {
                faults.push(format!("{assignment} in: {message}"));
            }
            checked += 1;
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
    assert!(checked > 5, "{checked}");
}

#[test]
fn suggested_entries_fit_the_schema() {
    let schema = schema();
    let mut checked = 0;
    for (key, rest) in calls(&[".entry("]) {
        // These describe the syntax of any key.
        if ["key", "name", "NAME"].contains(&key.as_str()) {
            continue;
        }
        let source = rest.trim_start_matches([',', ' ', '\n']);
        let literal = source
            .split(')')
            .next()
            .unwrap()
            .trim_start_matches("json!(");
        // A value that is computed cannot be read here.
        let Ok(value) = serde_json::from_str::<Value>(literal) else {
            continue;
        };
        let entry = key
            .rsplit('.')
            .fold(value, |value, name| json!({ name: value }));
        assert!(fits_a_section(&entry, &schema), "{entry}");
        checked += 1;
    }
    assert!(checked > 40, "{checked}");
}

fn is_remedy(message: &str) -> bool {
    // These describe the syntax of any key, mesh-session.toml, a filter of `ss`, or a header field.
    let others = [
        "write { ",
        "write [{ ",
        "write a1 = ",
        "add a line such as",
        "sport = ",
        "charset = ",
    ];
    let verbs = [
        "write ", "add ", "set ", "use ", "as in ", " or ", " with", "[[site]]",
    ];
    verbs.iter().any(|it| message.contains(it)) && !others.iter().any(|it| message.contains(it))
}

fn fits_a_section(value: &Value, schema: &Value) -> bool {
    let table = schema.get("items").unwrap_or(schema);
    let sections = table["properties"].as_object();
    sections.is_some_and(|sections| {
        fits(value, table) || sections.values().any(|it| fits_a_section(value, it))
    })
}

/// Checks the keys, the types and the fixed words of a value.
fn fits(value: &Value, schema: &Value) -> bool {
    // A message writes a key of `[[service]]` as `service.protocol`.
    let single = schema.get("items").unwrap_or(schema);
    let has_type = |name: &str| single["type"].to_string().contains(name);
    match value {
        Value::Object(keys) => keys
            .iter()
            .all(|(key, value)| fits(value, &single["properties"][key])),
        Value::Array(items) => {
            schema.get("items").is_some() && items.iter().all(|item| fits(item, single))
        }
        Value::String(_) => single["enum"]
            .as_array()
            .map_or_else(|| has_type("string"), |words| words.contains(value)),
        Value::Bool(_) => has_type("boolean"),
        Value::Number(_) => has_type("integer"),
        Value::Null => false,
    }
}

/// Returns the string literals of the product's crates, with sample values for their placeholders.
fn messages() -> Vec<String> {
    let texts = sources().into_iter().flat_map(|code| literals(&code));
    texts.map(|text| with_samples(&text)).collect()
}

/// Returns the calls of these methods of `Remedy` that begin with a literal: that literal, and the code after it.
fn calls(methods: &[&str]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for code in sources().iter().filter(|code| code.contains("Remedy::")) {
        for call in methods.iter().flat_map(|method| code.split(method).skip(1)) {
            if let Some(quoted) = call.trim_start().strip_prefix('"') {
                let (literal, rest) = quoted.split_once('"').unwrap();
                found.push((literal.to_owned(), rest.to_owned()));
            }
        }
    }
    found
}

/// Returns the files of the product's crates, without their tests.
fn sources() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut unread = Vec::from(["node", "certs", "mesh-proto"].map(|name| root.join(name)));
    let mut sources = Vec::new();
    while let Some(path) = unread.pop() {
        let name = path.file_stem().unwrap_or_default();
        if ["tests", "examples", "fuzz"]
            .iter()
            .any(|skipped| name == *skipped)
        {
            continue;
        }
        if path.is_dir() {
            unread.extend(fs::read_dir(path).unwrap().map(|it| it.unwrap().path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            let text = fs::read_to_string(path).unwrap();
            let code = text.split("\nmod tests {").next().unwrap();
            sources.push(code.to_owned());
        }
    }
    sources
}

/// Splits a text after its first `key = value`, whose value is a string, a list or an inline table.
fn split_assignment(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0_usize;
    let mut is_quoted = false;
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

fn literals(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(at) = rest.find(['"', '/', '\'', '#']) {
        let is_raw = [" r", "(r", "[r"].iter().any(|it| rest[..at].ends_with(it));
        rest = &rest[at..];
        if rest.starts_with("//") {
            rest = rest.split_once('\n').unwrap_or_default().1;
        } else if let Some(raw) = rest.strip_prefix("#\"") {
            let (text, after) = raw.split_once("\"#").unwrap();
            found.push(text.to_owned());
            rest = after;
        } else if is_raw && let Some(raw) = rest.strip_prefix('"') {
            let (text, after) = raw.split_once('"').unwrap();
            found.push(text.to_owned());
            rest = after;
        } else if rest.starts_with('"') {
            let (quoted, after) = split_assignment(rest).unwrap_or(("\"\"", ""));
            let lines = quoted[1..quoted.len() - 1].split("\\\n");
            let text: String = lines.map(str::trim_start).collect();
            found.push(text.replace("\\\"", "\"").replace("\\n", "\n"));
            rest = after;
        } else {
            rest = rest.strip_prefix("'\"'").unwrap_or(&rest[1..]);
        }
    }
    found
}

fn with_samples(text: &str) -> String {
    let text = text
        .replace("{{ ", "{ ")
        .replace(" }}", " }")
        .replace("CLUSTER", "{cluster}")
        .replace("AGENT/WORKLOAD", "a1/web");
    let mut parts = text.split('{');
    let mut filled = parts.next().unwrap().to_owned();
    for part in parts {
        let (sample, rest) = match part.split_once('}').filter(|_| !part.starts_with(' ')) {
            Some(("program" | "PROGRAM", rest)) => ("mesh", rest),
            Some(("cluster", rest)) => ("example.com", rest),
            Some(("again", rest)) => ("login", rest),
            Some(("role", rest)) => ("agent", rest),
            Some(("verb" | "command", rest)) => ("bundle", rest),
            Some(("permission", rest)) => ("admin", rest),
            Some(("arguments", rest)) => ("", rest),
            Some((_, rest)) => ("a1", rest),
            None => ("{", part),
        };
        filled.extend([sample, rest]);
    }
    filled
}
