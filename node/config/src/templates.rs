//! Warns of variables and template expressions that no tool has replaced. A node takes them literally.

use serde_json::Value;

use super::errors::{ERRORS_MAX, quoted};
use super::key::full_key;

/// Returns the key and the warning of each value with a placeholder, up to [`ERRORS_MAX`] of them.
pub(super) fn unreplaced(values: &Value) -> Vec<(String, String)> {
    let mut warnings = Vec::new();
    collect(values, "", &mut warnings);
    warnings
}

fn collect(value: &Value, key: &str, warnings: &mut Vec<(String, String)>) {
    // This check allocates nothing, unlike the keys of the values inside.
    if warnings.len() == ERRORS_MAX || !has_placeholder(value) {
        return;
    }
    // The rest of the value may be a secret.
    if let Some(found) = value.as_str().and_then(placeholder) {
        let warning = format!(
            "contains {}, which the node does not replace: render the file first, or set the key with a MESH__ variable",
            quoted(found)
        );
        warnings.push((key.to_owned(), warning));
    }
    for (index, entry) in value.as_array().into_iter().flatten().enumerate() {
        collect(entry, &format!("{key}[{index}]"), warnings);
    }
    for (name, entry) in value.as_object().into_iter().flatten() {
        collect(entry, &full_key(key, name), warnings);
    }
}

fn has_placeholder(value: &Value) -> bool {
    match value {
        Value::String(text) => placeholder(text).is_some(),
        Value::Array(list) => list.iter().any(has_placeholder),
        Value::Object(table) => table.values().any(has_placeholder),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Returns the first `${NAME}` or `{{ name }}` in `text`.
fn placeholder(text: &str) -> Option<&str> {
    [("${", "}"), ("{{", "}}")]
        .into_iter()
        .find_map(|(start, end)| {
            let rest = &text[text.find(start)?..];
            let found = &rest[..rest.find(end)? + end.len()];
            let has_name = found.contains(|character: char| character.is_ascii_alphabetic());
            has_name.then_some(found)
        })
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    config_placeholder,
    ["é ${HOME:-/é} a", "}} {{ .Values.a }}"],
    |text: &str| {
        if let Some(found) = placeholder(text) {
            assert!(found.ends_with('}'));
            assert!(placeholder(found).is_some());
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_and_expressions_are_placeholders() {
        for (text, expected) in [
            ("Bearer ${TOKEN} x", Some("${TOKEN}")),
            ("${HOME:-/root}/state", Some("${HOME:-/root}")),
            ("{{ .Values.host }}:7443", Some("{{ .Values.host }}")),
            ("{{x}}", Some("{{x}}")),
            ("service:{}", None),
            ("${}", None),
            ("{client}", None),
            (r#"{"a":{"b":1}}"#, None),
            ("$5 }} {{ a", None),
        ] {
            assert_eq!(placeholder(text), expected, "{text}");
        }
    }
}
