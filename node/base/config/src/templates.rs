//! Finds the placeholders of template systems that no tool has replaced. A node would take them literally.
//!
//! Errors name only the form of a placeholder, because its text can have a secret, as in `${TOKEN:-secret}`.

use std::fmt;

use serde_json::Value;

use super::errors::ERRORS_MAX;
use super::key::full_key;

pub(super) const VALUE_REMEDY: &str = "render the file first, or write the value itself";
pub(super) const SECRET_REMEDY: &str = "render the file first, or write the secret itself";

/// The syntax of one kind of placeholder.
#[derive(Debug, Clone, Copy)]
pub(super) struct Form {
    start: &'static str,
    end: &'static str,
    /// Tests the text between `start` and `end`.
    is_content: fn(&str) -> bool,
}

/// The forms that count anywhere in a text.
const EMBEDDED: [Form; 8] = [
    // Jinja, Go, Helm, Mustache and GitHub Actions
    Form::new("{{", "}}", has_letter),
    Form::new("{%", "%}", has_letter),
    // Shells, Compose and Terraform
    Form::new("${", "}", begins_with_name),
    // ERB and EJS
    Form::new("<%", "%>", has_letter),
    // Kubernetes, Make and Azure Pipelines
    Form::new("$(", ")", is_reference),
    // Hiera
    Form::new("%{", "}", is_reference),
    // Octopus and Ruby
    Form::new("#{", "}", is_reference),
    // Concourse and BOSH
    Form::new("((", "))", is_reference),
];

/// The forms that count only at the start of a word, because URLs and hashes contain such text elsewhere.
const WORDS: [Form; 4] = [
    Form::new("$", "", is_variable),
    Form::new("%", "%", is_name),
    Form::new("@", "@", is_variable),
    Form::new("__", "__", is_variable),
];

/// As in `<your-token-here>`. It counts only as a whole secret, because header fields and addresses have this form too.
const INSTRUCTION: Form = Form::new("<", ">", is_reference);

impl Form {
    const fn new(start: &'static str, end: &'static str, is_content: fn(&str) -> bool) -> Self {
        Self {
            start,
            end,
            is_content,
        }
    }

    fn is_all_of(self, text: &str) -> bool {
        let content = text.strip_prefix(self.start);
        let content = content.and_then(|rest| rest.strip_suffix(self.end));
        content.is_some_and(self.is_content)
    }

    /// Returns the texts before and after the first placeholder of this form.
    fn split(self, text: &str) -> Option<(&str, &str)> {
        text.match_indices(self.start).find_map(|(offset, _)| {
            let rest = &text[offset + self.start.len()..];
            // The search ends at the next start, so that it takes linear time.
            let (content, _) = rest.split(self.start).next()?.split_once(self.end)?;
            let after = &rest[content.len() + self.end.len()..];
            (self.is_content)(content).then_some((&text[..offset], after))
        })
    }

    /// Whether people would write `text` beside a placeholder. A random password has other symbols too.
    fn is_plain(self, text: &str) -> bool {
        text.chars().all(|character| {
            character.is_alphanumeric()
                || " \"'$-./:_".contains(character)
                || self.start.contains(character)
                || self.end.contains(character)
        })
    }
}

impl fmt::Display for Form {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a placeholder of the form {}NAME{}",
            self.start, self.end
        )
    }
}

/// Returns the key of each value with a placeholder, up to [`ERRORS_MAX`] of them.
pub(super) fn unreplaced(values: &Value) -> Vec<(String, Form)> {
    let mut found = Vec::new();
    collect(values, "", &mut found);
    found
}

/// Returns the form of the placeholder in a token, a password or a key.
pub(super) fn in_secret(secret: &str) -> Option<Form> {
    let secret = secret.trim().trim_matches(['"', '\'']);
    let embedded = EMBEDDED.into_iter().find(|form| {
        form.split(secret)
            .is_some_and(|(before, after)| form.is_plain(before) && form.is_plain(after))
    });
    let mut whole = WORDS.into_iter().chain([INSTRUCTION]);
    embedded.or_else(|| whole.find(|form| form.is_all_of(secret)))
}

fn in_value(text: &str) -> Option<Form> {
    // This test saves a large config the search for each form.
    if !text.contains(['{', '$', '%', '(', '@', '_']) {
        return None;
    }
    let embedded = EMBEDDED.into_iter().find(|form| form.split(text).is_some());
    embedded.or_else(|| {
        text.split_whitespace().find_map(|word| {
            let first = word.split(['/', '\\', ':']).next()?;
            WORDS.into_iter().find(|form| form.is_all_of(first))
        })
    })
}

fn collect(value: &Value, key: &str, found: &mut Vec<(String, Form)>) {
    // The program of a workload may expand its variables.
    let is_exempt = key.starts_with("workload[") && key.ends_with("].env");
    // This check allocates nothing, unlike the keys of the values inside.
    if found.len() == ERRORS_MAX || is_exempt || !has_placeholder(value) {
        return;
    }
    if let Some(form) = value.as_str().and_then(in_value) {
        found.push((key.to_owned(), form));
    }
    for (index, entry) in value.as_array().into_iter().flatten().enumerate() {
        collect(entry, &format!("{key}[{index}]"), found);
    }
    for (name, entry) in value.as_object().into_iter().flatten() {
        collect(entry, &full_key(key, name), found);
    }
}

fn has_placeholder(value: &Value) -> bool {
    match value {
        Value::String(text) => in_value(text).is_some(),
        Value::Array(list) => list.iter().any(has_placeholder),
        Value::Object(table) => table.values().any(has_placeholder),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

fn has_letter(text: &str) -> bool {
    text.contains(|character: char| character.is_ascii_alphabetic())
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// As in `HOME`, `HOME:-/root` or `var.token`.
fn begins_with_name(text: &str) -> bool {
    let text = text.trim_start();
    let rest = text.trim_start_matches(is_in_name);
    has_letter(&text[..text.len() - rest.len()])
        && (rest.is_empty() || rest.starts_with([' ', ':', '-', '.', '?', '=', '(', '[']))
}

/// As in `TOKEN`, `cat /run/token`, `lookup('mesh::token')` or `path:secret/mesh#token`.
fn is_reference(text: &str) -> bool {
    has_letter(text)
        && text
            .chars()
            .all(|character| is_in_name(character) || " -./:#'()".contains(character))
}

/// Two characters could be the digits of a percent-encoded byte.
fn is_name(text: &str) -> bool {
    text.len() > 2
        && text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(is_in_name)
}

/// As in `TOKEN` or `deploy_token`, but not in `ecretPassword`.
fn is_variable(text: &str) -> bool {
    let has_lower = text.contains(|character: char| character.is_ascii_lowercase());
    let has_upper = text.contains(|character: char| character.is_ascii_uppercase());
    is_name(text) && (!has_lower || (!has_upper && text.contains('_')))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    config_placeholder,
    ["é ${HOME:-/é} a", "}} {{ .Values.a }}", "%TEMP%\\é ((a))"],
    |text: &str| {
        if let Some(form) = in_value(text).or(in_secret(text)) {
            assert!(text.contains(form.start) && text.contains(form.end));
            assert!(has_letter(text));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_common_template_systems_are_recognized() {
        for text in [
            "${X}",
            "${TOKEN:-p@ss!word}",
            "${var.token}",
            "prod-${STAGE}-${TOKEN}",
            "${{ secrets.TOKEN }}",
            "{{token}}",
            "{{- .Values.token | quote }}",
            "{{ lookup('env', 'TOKEN') }}",
            "{% if token %}",
            "<%= @token %>",
            "$(TOKEN)",
            "$(cat /run/token)",
            "%{lookup('mesh::token')}",
            "#{Mesh.Token}#",
            "((mesh-token))",
            "$MESH_TOKEN",
            "$mesh_token",
            "%MeshToken%",
            "@MESH_TOKEN@",
            "__MESH_TOKEN__",
        ] {
            assert!(in_value(text).is_some(), "{text}");
            assert!(in_value(&format!("Bearer {text}")).is_some(), "{text}");
            assert!(in_secret(text).is_some(), "{text}");
            assert!(in_secret(&format!("\"{text}\"")).is_some(), "{text}");
        }
        for value in ["$HOME/state", "%ProgramData%\\mesh", "a=${}; b=${B}"] {
            assert!(in_value(value).is_some(), "{value}");
        }
        for secret in ["<your-token-here>", "<no value>", "<path:kv/mesh#token>"] {
            assert!(in_secret(secret).is_some(), "{secret}");
        }
    }

    #[test]
    fn other_values_with_such_symbols_are_no_placeholders() {
        for text in [
            "service:{}",
            "{}.internal:80",
            "${}",
            "{client}",
            "@developers",
            r#"{"a":{"b":1}}"#,
            "$5 }} {{ a",
            "/caf%C3%A9/$metadata/__HEALTH__",
            "%C3%",
            "<it@example.com>",
            "<https://example.com/a>; rel=preload",
            "geolocation=(self), camera=()",
            "C:\\$Recycle.Bin",
        ] {
            assert!(in_value(text).is_none(), "{text}");
        }
    }

    #[test]
    fn passwords_and_hashes_are_no_placeholders() {
        for secret in [
            "$2y$10$N9qo8uLOickgx2ZMRZoMyeIjZAgcfl7p92ldGxad68LJZdL17lhWy",
            "$argon2id$v=19$m=65536,t=3,p=4$c29tZXNhbHQ$RdescudvJCsgt3ub",
            "{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
            "{6F9619FF-8B86-D011-B42D-00C04FC964FF}",
            "$ecretPassw0rd1234",
            "k^7${q}Zp!9w&Lx2*Vb",
            "x{{9Tr}}+e;Qm@4~Hn8",
            "Ab3${x!Qz7#k}Lm9Pq2",
            "<Zq8!v@Lk2^mW9x&Tb>",
            "__u8Kq-Zx3LmN7pQ2r__",
        ] {
            assert!(in_secret(secret).is_none(), "{secret}");
        }
    }
}
