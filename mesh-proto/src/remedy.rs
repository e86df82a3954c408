//! What to do about a failure: a sentence whose commands and config entries are values.
//!
//! Code passes a [`Remedy`] on, and only the place that shows it renders it. No code reads a rendered remedy back, so
//! one that arrives in a frame or in JSON is plain text.

mod format;

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

pub use self::format::Format;

/// The keys of a config table with their values, in the order in which they are shown.
pub type Entries = Vec<(&'static str, Value)>;

/// What to do about a failure. A string converts into it, and each method appends one part:
///
/// ```text
/// Remedy::from("write ").entry("open", true).then(", or let users run ").command("forward")
/// ```
///
/// `Display` writes one line, for frames and logs. [`Self::to_lines`] is for terminals. JSON has those lines as one
/// string, with the commands of [`Invocation::DEFAULT`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct Remedy {
    parts: Vec<Part>,
    format: Format,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Command {
        words: String,
        arguments: Vec<String>,
    },
    Entry {
        key: String,
        value: Value,
    },
    Section(String),
    ListSection(String),
    Tables {
        name: &'static str,
        tables: Vec<Entries>,
    },
}

/// How the reader of a remedy runs this program.
#[derive(Debug, Clone, Copy)]
pub struct Invocation<'a> {
    /// The start of a command, such as `.\mesh` in PowerShell.
    pub program: &'a str,
    /// Quotes an argument for the reader's shell.
    pub quote: fn(&str) -> String,
}

impl Invocation<'static> {
    /// For a reader on another host, or of a log: the name that packages install, and a POSIX shell.
    pub const DEFAULT: Self = Self {
        program: "mesh",
        quote: |word| shlex::try_quote(word).unwrap_or_default().into_owned(),
    };
}

impl Remedy {
    /// Appends a text, or the parts of another remedy.
    #[must_use]
    pub fn then(mut self, next: impl Into<Self>) -> Self {
        self.parts.extend(next.into().parts);
        self
    }

    /// Appends a command of this program. `words` follow its name, and are not quoted: `certs issue user NAME`.
    #[must_use]
    pub fn command(self, words: &str) -> Self {
        self.command_with(words, &[])
    }

    /// Like [`Self::command`], with users' words as the last arguments. They are quoted for the shell.
    #[must_use]
    pub fn command_with(self, words: &str, arguments: &[&dyn fmt::Display]) -> Self {
        self.with(Part::Command {
            words: words.to_owned(),
            arguments: arguments.iter().map(ToString::to_string).collect(),
        })
    }

    /// Appends a config key with its value. Dots in the key separate tables.
    #[must_use]
    pub fn entry(self, key: &str, value: impl Into<Value>) -> Self {
        self.with(Part::Entry {
            key: key.to_owned(),
            value: value.into(),
        })
    }

    /// Appends the outline of a section that is one table, such as `[tls]`.
    #[must_use]
    pub fn section(self, name: &str) -> Self {
        self.with(Part::Section(name.to_owned()))
    }

    /// Appends the outline of a section that is a list of tables, such as `[[site]]`.
    #[must_use]
    pub fn list_section(self, name: &str) -> Self {
        self.with(Part::ListSection(name.to_owned()))
    }

    /// Appends whole tables of the list `name`, for the reader to copy. They bring their own leading space.
    #[must_use]
    pub fn tables(self, name: &'static str, tables: impl IntoIterator<Item = Entries>) -> Self {
        let tables = tables.into_iter().collect();
        self.with(Part::Tables { name, tables })
    }

    /// Sets the format of the file that the config entries are for. The default is TOML.
    #[must_use]
    pub fn in_format(self, format: Format) -> Self {
        Self { format, ..self }
    }

    /// Replaces each text and each argument of a command, for example to bound it.
    #[must_use]
    pub fn map_texts(mut self, replace: impl Fn(&str) -> String) -> Self {
        for part in &mut self.parts {
            let texts = match part {
                Part::Text(text) => std::slice::from_mut(text),
                Part::Command { arguments, .. } => arguments.as_mut_slice(),
                Part::Entry { .. }
                | Part::Section(_)
                | Part::ListSection(_)
                | Part::Tables { .. } => continue,
            };
            for text in texts {
                *text = replace(text);
            }
        }
        self
    }

    /// Whether it suggests whole [tables](Self::tables).
    #[must_use]
    pub fn has_tables(&self) -> bool {
        let is_tables = |part: &Part| matches!(part, Part::Tables { .. });
        self.parts.iter().any(is_tables)
    }

    /// Like `Display`, but with commands for this reader, and with whole tables on lines that can be pasted.
    #[must_use]
    pub fn to_lines(&self, invocation: Invocation<'_>) -> String {
        let mut lines = String::new();
        let mut follows_tables = false;
        for part in &self.parts {
            if let Part::Tables { name, tables } = part {
                lines += &self.format.tables_on_lines(name, tables);
            } else if follows_tables {
                lines.extend(["\n", part.render(self.format, invocation).trim_start()]);
            } else {
                lines += &part.render(self.format, invocation);
            }
            follows_tables = matches!(part, Part::Tables { .. });
        }
        lines
    }

    fn with(mut self, part: Part) -> Self {
        self.parts.push(part);
        self
    }
}

impl Part {
    fn render(&self, format: Format, invocation: Invocation<'_>) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Command { words, arguments } => {
                let mut command = format!("{} {words}", invocation.program);
                for argument in arguments {
                    command.push(' ');
                    command += &(invocation.quote)(argument);
                }
                format!("`{command}`")
            }
            Self::Entry { key, value } => format.entry(key, value),
            Self::Section(name) => format.section(name),
            Self::ListSection(name) => format.list_section(name),
            Self::Tables { name, tables } => format.tables(name, tables),
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for part in &self.parts {
            formatter.write_str(&part.render(self.format, Invocation::DEFAULT))?;
        }
        Ok(())
    }
}

impl Serialize for Remedy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_lines(Invocation::DEFAULT))
    }
}

impl From<String> for Remedy {
    fn from(text: String) -> Self {
        Self::default().with(Part::Text(text))
    }
}

impl From<&str> for Remedy {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<&String> for Remedy {
    fn from(text: &String) -> Self {
        text.clone().into()
    }
}

impl From<&Self> for Remedy {
    fn from(remedy: &Self) -> Self {
        remedy.clone()
    }
}

#[cfg(test)]
mod tests;
