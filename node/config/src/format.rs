//! The formats of a config file, and messages in the syntax of each.

use std::borrow::Cow;
use std::path::Path;

use super::sections::ROOT;

/// The syntax of a config file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Toml,
    Yaml,
    /// It is read as YAML, of which it is a subset.
    Json,
}

impl Format {
    /// Returns the format of a file, which the ending of its name decides.
    pub fn of_name(path: &Path) -> Self {
        let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
        match ending.to_str() {
            Some("yaml" | "yml") => Self::Yaml,
            Some("json") => Self::Json,
            _ => Self::Toml,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Toml => "TOML",
            Self::Yaml => "YAML",
            Self::Json => "JSON",
        }
    }

    /// Translates the TOML in a message, so that each check needs only one text.
    ///
    /// This covers `key = value`, `[section]` and `[[section]]`. Text in double quotes stays, because it is the user's.
    pub(super) fn translate(self, message: &str) -> Cow<'_, str> {
        if self == Self::Toml {
            return Cow::Borrowed(message);
        }
        let mut translated = String::new();
        let mut rest = message;
        while let Some(first) = rest.chars().next() {
            let word_len = rest.find(|next| !is_in_key(next)).unwrap_or(rest.len());
            let (word, after_word) = rest.split_at(word_len);
            rest = if let Some((name, value, after)) = header(rest) {
                translated += &self.assignment(name);
                translated += value;
                after
            } else if let Some(value) = after_word.strip_prefix(" = ").filter(|_| word_len > 0) {
                translated += &self.assignment(word);
                value
            } else {
                let kept_len = match first {
                    '"' => string_len(rest),
                    _ => word_len.max(first.len_utf8()),
                };
                let (kept, after) = rest.split_at(kept_len);
                translated += kept;
                after
            };
        }
        Cow::Owned(translated)
    }

    /// Returns the text before the value of `key`.
    fn assignment(self, key: &str) -> String {
        match self {
            Self::Toml => format!("{key} = "),
            Self::Yaml => format!("{key}: "),
            Self::Json => format!("\"{key}\": "),
        }
    }
}

fn is_in_key(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-' | '.')
}

/// If `text` begins with the header of a section, returns its name, the outline of its value, and the following text.
fn header(text: &str) -> Option<(&str, &'static str, &str)> {
    let (inner, end, value) = match text.strip_prefix("[[") {
        Some(inner) => (inner, "]]", "[{ … }]"),
        None => (text.strip_prefix('[')?, "]", "{ … }"),
    };
    let (name, after) = inner.split_once(end)?;
    let section = name.split('.').next()?;
    let is_section =
        name.chars().all(is_in_key) && ROOT.keys().iter().any(|key| key.name == section);
    is_section.then_some((name, value, after))
}

/// Returns the length of the string at the start of `text`, with both quotes.
fn string_len(text: &str) -> usize {
    let mut characters = text.char_indices().skip(1);
    while let Some((offset, character)) = characters.next() {
        match character {
            '"' => return offset + 1,
            '\\' => drop(characters.next()),
            _ => {}
        }
    }
    text.len()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    config_message,
    [r#"[[ingress]], [tls.a], é = "\é [tls]" and open = true"#],
    |text: &str| {
        let has_toml = text.contains(" = ") || text.contains('[');
        for format in [Format::Yaml, Format::Json] {
            assert!(format.translate(text) == text || has_toml);
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_get_the_syntax_of_their_file() {
        for (toml, yaml, json) in [
            (
                r#"add auth = { tokens_file = "…" }, or open = true"#,
                r#"add auth: { tokens_file: "…" }, or open: true"#,
                r#"add "auth": { "tokens_file": "…" }, or "open": true"#,
            ),
            (
                "write [[site]] or [tls]",
                "write site: [{ … }] or tls: { … }",
                r#"write "site": [{ … }] or "tls": { … }"#,
            ),
        ] {
            assert_eq!(Format::Toml.translate(toml), toml);
            assert_eq!(Format::Yaml.translate(toml), yaml);
            assert_eq!(Format::Json.translate(toml), json);
        }
        let kept = r#"trust[0] has "a = \"b = [tls]", [v6]:port and é = "open"#;
        assert_eq!(Format::Yaml.translate(kept), kept);
    }
}
