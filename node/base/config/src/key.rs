//! The description of a key, without its Rust type. Type checks of files, the schema and the reference
//! in `docs/reference/config.md` use it.

use mesh_proto::remedy::Remedy;
use serde::Deserialize as _;
use serde_json::Value;
use toml::de::ValueDeserializer;

use super::errors::quoted;
use super::role::Role;

/// The description of a key.
#[derive(Debug, Default)]
pub(super) struct Key {
    /// The name within its table.
    pub(super) name: &'static str,
    /// The doc comment: a summary, and details after an empty line.
    pub(super) doc: &'static str,
    pub(super) shape: Shape,
    /// The accepted values, as in "duration, 1s to 1h".
    pub(super) accepts: String,
    /// The most entries of a list, and the remedy for a longer one.
    pub(super) entries_max: Option<(usize, &'static str)>,
    pub(super) default: KeyDefault,
    /// A value in TOML, for a key without a default value.
    pub(super) example: &'static str,
    /// Replaces the summary in the remedy for a missing value.
    pub(super) hint: Option<Remedy>,
    pub(super) effect: Effect,
    /// The only role that uses the key, if the other one does not.
    pub(super) role: Option<Role>,
    /// The only kinds of ingresses that have the key; empty if all have it.
    pub(super) kinds: &'static [&'static str],
    /// Completes "No effect …" for values that are accepted only because a release has accepted them.
    pub(super) no_effect: Option<&'static str>,
}

/// The TOML type of a value.
#[derive(Debug, Default)]
pub(super) enum Shape {
    #[default]
    String,
    Duration,
    Size,
    Integer,
    Boolean,
    /// A single string counts as a list of one.
    List(Box<Shape>),
    /// A table, or a list of such tables.
    OneOrMore(Box<Shape>),
    Table(Vec<Key>),
    /// A table whose keys the user chooses.
    Map(Box<Shape>),
}

/// The meaning of an absent key.
#[derive(Debug, Default)]
pub(super) enum KeyDefault {
    #[default]
    Required,
    Value(Value),
    /// A default that cannot be written as a value, as in "from the certificate".
    Described(&'static str),
}

/// When a changed value takes effect in a running node.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    AtOnce,
    NewConnections,
    #[default]
    Restart,
}

impl Key {
    /// The doc comment on one line.
    pub(super) fn meaning(&self) -> String {
        one_line(self.doc)
    }

    /// The first paragraph of the doc comment, for use within a sentence.
    pub(super) fn summary(&self) -> String {
        let mut summary = one_line(self.doc.split("\n\n").next().unwrap_or_default());
        if let Some(first) = summary.get_mut(..1) {
            first.make_ascii_lowercase();
        }
        summary.trim_end_matches('.').to_owned()
    }

    /// Whether a table whose key `kind` has this value may have this key.
    pub(super) fn is_for_kind(&self, kind: Option<&Value>) -> bool {
        let kind = kind.and_then(Value::as_str).unwrap_or_default();
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }

    /// The remedy for a missing or empty value.
    pub(super) fn remedy(&self) -> Remedy {
        let example = ValueDeserializer::parse(self.example).and_then(Value::deserialize);
        let hint = self.hint.clone().unwrap_or_else(|| self.summary().into());
        Remedy::from("write ")
            .entry(self.name, example.unwrap_or_default())
            .then(", ")
            .then(hint)
    }

    /// The header of a section: `[quic]` or `[[ingress]]`.
    pub(super) fn header(&self) -> String {
        if self.shape.element().is_some() {
            format!("[[{}]]", self.name)
        } else {
            format!("[{}]", self.name)
        }
    }
}

impl Shape {
    /// The keys of a table, or of the tables in a list; other shapes have none.
    pub(super) fn keys(&self) -> &[Key] {
        match self {
            Self::Table(keys) => keys,
            Self::List(element) | Self::OneOrMore(element) => element.keys(),
            Self::String
            | Self::Duration
            | Self::Size
            | Self::Integer
            | Self::Boolean
            | Self::Map(_) => &[],
        }
    }

    /// Whether this is a table or a list of tables.
    pub(super) fn is_section(&self) -> bool {
        !self.keys().is_empty()
    }

    /// The shape of the elements of a list.
    pub(super) fn element(&self) -> Option<&Self> {
        let Self::List(element) = self else {
            return None;
        };
        Some(element)
    }
}

impl KeyDefault {
    /// The default in Markdown.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Required => "required".into(),
            Self::Value(value) => format!("`{value}`"),
            Self::Described(text) => (*text).into(),
        }
    }
}

impl Effect {
    /// Completes the sentence "A change takes effect …".
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::AtOnce => "at once",
            Self::NewConnections => "for new connections",
            Self::Restart => "after a restart",
        }
    }
}

/// The full key of `name` in `table`.
pub(super) fn full_key(table: &str, name: &str) -> String {
    let bare = !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    let name = if bare { name.to_owned() } else { quoted(name) };
    if table.is_empty() {
        name
    } else {
        format!("{table}.{name}")
    }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
