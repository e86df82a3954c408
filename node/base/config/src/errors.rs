//! Configuration errors. All are reported at once, each with its place and remedy.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mesh_io::message;
use mesh_proto::remedy::{Format, Invocation, Remedy};
use mesh_proto::text;

use super::tolerance::{LostFile, Tolerable};

/// The most errors that one load lists.
pub(super) const ERRORS_MAX: usize = 100;

/// The place where a value was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// In a file.
    File {
        /// The path, as it was given.
        path: Arc<Path>,
        /// The line, from 1; `None` if the error concerns the whole file.
        line: Option<usize>,
    },
    /// In an environment variable of this name.
    Env(String),
    /// In a `--set` flag.
    Set,
    /// In a dedicated flag, such as `--role`.
    Flag(&'static str),
    /// In the [`Settings`](crate::Settings) that a program has built or changed.
    Code,
    /// The value was not written.
    Nowhere,
}

impl Place {
    /// The sort key: files by line, then what a file lacks, environment, flags, and the rest.
    pub(super) fn order(&self) -> (u8, &Path, usize, &str) {
        let nowhere = Path::new("");
        match self {
            Self::File { path, line } => (0, path, line.unwrap_or(usize::MAX), ""),
            Self::Env(name) => (1, nowhere, 0, name),
            Self::Set => (2, nowhere, 0, ""),
            Self::Flag(name) => (3, nowhere, 0, name),
            Self::Code | Self::Nowhere => (4, nowhere, 0, ""),
        }
    }
}

/// A configuration error. `Display` writes one line: place, key, problem, remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The place of the value.
    pub place: Place,
    /// The key, as in `ingress[0].listen`; empty if the error concerns no key.
    pub key: String,
    /// The problem.
    pub what: String,
    /// The remedy.
    pub remedy: Remedy,
}

impl ConfigError {
    /// Returns the line without the remedy.
    #[doc(hidden)]
    #[must_use]
    pub fn problem(&self) -> String {
        located(&self.place, &self.key, &self.what)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem(), self.remedy)
    }
}

impl std::error::Error for ConfigError {}

/// All errors of a configuration; never empty. `Display` writes one error per line, in the order in
/// which the values were written: file, environment, flags. Missing values come after those that the
/// file has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors {
    errors: Vec<ConfigError>,
    files: Vec<PathBuf>,
}

impl ConfigErrors {
    /// Sorts the errors and keeps at most [`ERRORS_MAX`] of them; `None` if there are none.
    pub(super) fn new(mut errors: Vec<ConfigError>) -> Option<Self> {
        if errors.is_empty() {
            return None;
        }
        errors.sort_by(|a, b| a.place.order().cmp(&b.place.order()));
        errors.dedup();
        if errors.len() > ERRORS_MAX {
            let left_out = errors.len() - ERRORS_MAX;
            errors.truncate(ERRORS_MAX);
            errors.push(ConfigError {
                place: Place::Nowhere,
                key: String::new(),
                what: format!("{left_out} more errors are not listed"),
                remedy: "correct the ones above first".into(),
            });
        }
        Some(Self {
            errors,
            files: Vec::new(),
        })
    }

    /// Adds `others` to these errors.
    pub(super) fn and(self, others: Vec<ConfigError>) -> Self {
        let Self { mut errors, files } = self;
        errors.extend(others);
        errors.sort_by(|a, b| a.place.order().cmp(&b.place.order()));
        Self { errors, files }
    }

    /// The errors, sorted.
    pub fn iter(&self) -> std::slice::Iter<'_, ConfigError> {
        self.errors.iter()
    }

    /// Like `Display`, for a terminal: see [`Remedy::to_lines`].
    #[doc(hidden)]
    #[must_use]
    pub fn to_lines(&self, invocation: Invocation<'_>) -> String {
        let lines: Vec<String> = self
            .iter()
            .map(|error| format!("{}: {}", error.problem(), error.remedy.to_lines(invocation)))
            .collect();
        lines.join("\n")
    }

    /// Every file that was read or looked for, as in [`super::Loaded::files`]: a change to one of them
    /// may correct the configuration.
    #[must_use]
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }
}

impl<'a> IntoIterator for &'a ConfigErrors {
    type Item = &'a ConfigError;
    type IntoIter = std::slice::Iter<'a, ConfigError>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }
            write!(f, "{error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}

/// A doubtful setting, which does not stop a node. `Display` writes its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub kind: WarningKind,
    pub place: Place,
    /// Place, key, problem and remedy, as one sentence.
    pub text: Remedy,
}

/// Identifies the warnings on which a command acts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WarningKind {
    /// The agent allows no target.
    NoTargets,
    /// An allow rule is very broad or looks like a mistake.
    AllowRule,
    /// The proxy has sites, but no ingress for them.
    NoSitesIngress,
    /// Users may dial the target of a site with `auth.sso`.
    SsoBypass,
    /// An application has the host name of `login_url`.
    SharedLoginHost,
    /// Clients that choose their target have no grant, or another grant must be added together with theirs.
    MissingGrant,
    Other,
}

impl Warning {
    /// Whether the setting is written in this file.
    pub fn is_in(&self, file: &Path) -> bool {
        matches!(&self.place, Place::File { path, .. } if super::is_same_place(path, file))
    }
}

impl From<String> for Warning {
    fn from(text: String) -> Self {
        Self {
            kind: WarningKind::Other,
            place: Place::Nowhere,
            text: text.into(),
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

/// The findings of a load so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Report {
    pub(super) errors: Vec<ConfigError>,
    pub(super) tolerable: Vec<Tolerable>,
    pub(super) lost_files: Vec<LostFile>,
    /// Keys that already have an error: they are not also reported as missing.
    pub(super) invalid_keys: BTreeSet<String>,
    /// Parts of a file could not be parsed and may contain the keys that seem to be missing.
    pub(super) incomplete: bool,
    /// The files that were read or looked for.
    pub(super) files: BTreeSet<PathBuf>,
    /// The config files that are not TOML.
    pub(super) formats: BTreeMap<Arc<Path>, Format>,
    /// The missing files that the load has accepted, each with its place and key.
    pub(super) unchecked: Vec<(Place, String)>,
}

impl Report {
    /// Returns the format of the file at `place`. Variables and flags have values in TOML.
    pub(super) fn format_at(&self, place: &Place) -> Format {
        let Place::File { path, .. } = place else {
            return Format::Toml;
        };
        self.formats.get(path).copied().unwrap_or(Format::Toml)
    }

    /// Records a missing file in place of an error.
    pub(super) fn skip_file(&mut self, place: Place, key: &str, what: &str) {
        self.invalid_keys.insert(key.to_owned());
        let line = shortened(&located(&place, key, what));
        self.unchecked.push((place, line));
    }

    /// Adds an error; `key` is empty if it concerns no key.
    pub(super) fn error(
        &mut self,
        place: Place,
        key: &str,
        what: impl Into<Remedy>,
        remedy: impl Into<Remedy>,
    ) {
        self.invalid_keys.insert(key.to_owned());
        self.errors.push(self.new_error(place, key, what, remedy));
    }

    /// Returns an error in the syntax of the file at `place`. Like the remedy, `what` can quote config entries.
    pub(super) fn new_error(
        &self,
        place: Place,
        key: &str,
        what: impl Into<Remedy>,
        remedy: impl Into<Remedy>,
    ) -> ConfigError {
        let format = self.format_at(&place);
        ConfigError {
            place,
            key: truncated(key),
            what: shortened(&what.into().in_format(format).to_string()),
            remedy: remedy.into().in_format(format).map_texts(shortened),
        }
    }

    /// The errors of a load that has failed.
    pub(super) fn into_errors(self) -> ConfigErrors {
        let errors = match ConfigErrors::new(self.errors) {
            Some(sorted) => sorted.errors,
            // Every failure should come with an error, but the list must never be empty.
            None => vec![ConfigError {
                place: Place::Nowhere,
                key: String::new(),
                what: "the configuration is not complete".into(),
                remedy: "compare it with docs/reference/config.md".into(),
            }],
        };
        ConfigErrors {
            errors,
            files: self.files.into_iter().collect(),
        }
    }
}

/// Quotes a text of the user, escaped and truncated for a message.
pub(super) fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let shown = text::truncated(&message::without_keys(text), CHARS_MAX);
    format!("{shown:?}")
}

/// Returns the entry of `known` of which `word` is most likely a misspelling, in any letter case.
pub(super) fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let word = &word.to_lowercase();
    let edits_max = match word.chars().count() {
        0..=2 => 0,
        3..=5 => 1,
        6..=64 => 2,
        _ => return None,
    };
    known
        .into_iter()
        .map(|candidate| (strsim::osa_distance(word, candidate), candidate))
        .filter(|(edits, _)| *edits <= edits_max)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Puts a place and a key before the text of an error or warning.
pub(super) fn located(place: &Place, key: &str, text: &str) -> String {
    let place = match place {
        Place::File {
            path,
            line: Some(line),
        } => format!("{}:{line}: ", path.display()),
        Place::File { path, line: None } => format!("{}: ", path.display()),
        Place::Env(name) => format!("{name}: "),
        Place::Set => "--set ".to_owned(),
        // `--role` is the key `role`, which need not be repeated.
        Place::Flag(name) if name.strip_prefix("--") == Some(key) => "--".to_owned(),
        Place::Flag(name) => format!("{name}: "),
        Place::Code => "settings from code: ".to_owned(),
        Place::Nowhere => String::new(),
    };
    let separator = if key.is_empty() { "" } else { ": " };
    let place = message::without_keys(&place);
    format!("{place}{key}{separator}{text}")
}

/// A misplaced URL may contain a password, and errors are logged.
pub(super) fn without_password(text: &str) -> Cow<'_, str> {
    match text.split_once("://") {
        Some((scheme, rest)) => match rest.rsplit_once('@') {
            Some((_, place)) => Cow::Owned(format!("{scheme}://…@{place}")),
            None => Cow::Borrowed(text),
        },
        None => Cow::Borrowed(text),
    }
}

/// Truncates a text for a message.
pub fn truncated(text: &str) -> String {
    const CHARS_MAX: usize = 120;
    text::truncated(&message::without_keys(text), CHARS_MAX)
}

/// Bounds a problem, a remedy or a warning, and hides its keys.
pub(super) fn shortened(text: &str) -> String {
    const BYTES_MAX: usize = 1000;
    message::shortened(message::without_keys(text), BYTES_MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn misspellings_are_recognised() {
        let known = ["listen", "advertise", "stream_window", "streams_max", "ca"];
        for (word, meant) in [
            ("lisen", Some("listen")),
            ("listne", Some("listen")),
            ("strem_window", Some("stream_window")),
            ("streams_maxx", Some("streams_max")),
            ("LISTEN", Some("listen")),
            ("Ca", Some("ca")),
            ("colour", None),
            ("cb", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, known), meant, "{word}");
        }
        assert_eq!(nearest(&"x".repeat(1 << 20), known), None);
    }

    #[test]
    fn errors_are_sorted_by_place() {
        let path: Arc<Path> = Path::new("proxy.toml").into();
        let error = |place, key: &str| ConfigError {
            place,
            key: key.into(),
            what: "is wrong".into(),
            remedy: "correct it".into(),
        };
        let errors = ConfigErrors::new(vec![
            error(Place::Nowhere, "name"),
            error(Place::Set, "quic.listen"),
            error(Place::Env("MESH__ROLE".into()), "role"),
            error(
                Place::File {
                    path: path.clone(),
                    line: Some(12),
                },
                "quic.keepalive",
            ),
            error(
                Place::File {
                    path: path.clone(),
                    line: Some(2),
                },
                "tls.ca",
            ),
            error(Place::File { path, line: None }, ""),
        ])
        .unwrap();
        assert_eq!(
            errors.to_string(),
            "proxy.toml:2: tls.ca: is wrong: correct it\n\
             proxy.toml:12: quic.keepalive: is wrong: correct it\n\
             proxy.toml: is wrong: correct it\n\
             MESH__ROLE: role: is wrong: correct it\n\
             --set quic.listen: is wrong: correct it\n\
             name: is wrong: correct it"
        );
    }

    #[test]
    fn lists_are_bounded() {
        let error = |n: usize| ConfigError {
            place: Place::Set,
            key: format!("k{n:04}"),
            what: "is wrong".into(),
            remedy: "correct it".into(),
        };
        let errors = ConfigErrors::new((0..ERRORS_MAX + 7).map(error).collect()).unwrap();
        assert_eq!(errors.iter().count(), ERRORS_MAX + 1);
        assert!(
            errors
                .to_string()
                .ends_with("\n7 more errors are not listed: correct the ones above first")
        );
        assert!(ConfigErrors::new(Vec::new()).is_none());
    }

    #[test]
    fn quotes_are_escaped_and_cut() {
        assert_eq!(quoted("a\n\"b\""), r#""a\n\"b\"""#);
        assert!(quoted(&"x".repeat(1000)).chars().count() < 90);
        assert_eq!(quoted("a1\u{a0}"), "\"a1\\u{a0}\"");
    }
}
