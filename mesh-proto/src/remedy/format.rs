//! The formats of a config file, and how each writes the entries that a remedy suggests.

use std::path::Path;

use serde_json::Value;

use super::Entries;

/// The start of a line that the reader copies.
const NEW_LINE: &str = "\n    ";

/// The syntax of a config file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Format {
    /// Also the syntax of the values of variables and flags.
    #[default]
    Toml,
    /// It is written in the flow style, which fits into a sentence.
    Yaml,
    /// It is read as YAML, of which it is a subset.
    Json,
}

impl Format {
    /// Returns the format of a file, which the ending of its name decides.
    #[must_use]
    pub fn of_name(path: &Path) -> Self {
        let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
        match ending.to_str() {
            Some("yaml" | "yml") => Self::Yaml,
            Some("json") => Self::Json,
            _ => Self::Toml,
        }
    }

    /// The name for messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Toml => "TOML",
            Self::Yaml => "YAML",
            Self::Json => "JSON",
        }
    }

    pub(super) fn entry(self, key: &str, value: &Value) -> String {
        self.assignment(key, &self.value(value))
    }

    /// Writes the entries of a table, separated by commas.
    pub(crate) fn entries(self, table: &Entries) -> String {
        joined(table.iter().map(|(key, value)| self.entry(key, value)))
    }

    pub(super) fn section(self, name: &str) -> String {
        match self {
            Self::Toml => format!("[{name}]"),
            Self::Yaml | Self::Json => self.assignment(name, "{ … }"),
        }
    }

    pub(super) fn list_section(self, name: &str) -> String {
        match self {
            Self::Toml => format!("[[{name}]]"),
            Self::Yaml | Self::Json => self.assignment(name, "[{ … }]"),
        }
    }

    /// Writes the tables of the list `name` on one line, after a space.
    pub(super) fn tables(self, name: &str, tables: &[Entries]) -> String {
        let tables = tables.iter().map(|table| self.entries(table));
        match self {
            Self::Toml => tables.map(|table| format!(" [[{name}]] {table}")).collect(),
            Self::Yaml | Self::Json => {
                let list = joined(tables.map(|table| format!("{{ {table} }}")));
                format!(" {}", self.assignment(name, &format!("[{list}]")))
            }
        }
    }

    /// Like [`Self::tables`], on lines of their own that can be pasted.
    pub(super) fn tables_on_lines(self, name: &str, tables: &[Entries]) -> String {
        if self != Self::Toml {
            return format!("{NEW_LINE}{}", self.tables(name, tables).trim_start());
        }
        let mut lines = String::new();
        for table in tables {
            lines.extend([NEW_LINE, &self.list_section(name)]);
            for (key, value) in table {
                lines.extend([NEW_LINE, &self.entry(key, value)]);
            }
        }
        lines
    }

    fn assignment(self, key: &str, value: &str) -> String {
        match (self, key.rsplit_once('.')) {
            (Self::Toml, _) => format!("{key} = {value}"),
            (Self::Yaml, None) => format!("{key}: {value}"),
            (Self::Json, None) => format!("\"{key}\": {value}"),
            // Only TOML has dotted keys.
            (Self::Yaml | Self::Json, Some((table, name))) => {
                self.assignment(table, &format!("{{ {} }}", self.assignment(name, value)))
            }
        }
    }

    fn value(self, value: &Value) -> String {
        match value {
            Value::Array(list) => format!("[{}]", joined(list.iter().map(|item| self.value(item)))),
            Value::Object(table) => {
                let entries = table.iter().map(|(key, value)| self.entry(key, value));
                format!("{{ {} }}", joined(entries))
            }
            // All formats accept the escapes of JSON. They matter because a client chooses the path of a Unix socket: a
            // copied grant must not allow more than it appears to.
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
        }
    }
}

fn joined(texts: impl Iterator<Item = String>) -> String {
    texts.collect::<Vec<_>>().join(", ")
}
