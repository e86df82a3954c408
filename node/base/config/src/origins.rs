//! The origin of each value.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::config::{Value, ValueKind};
use serde::Serialize;

use super::errors::{Place, Report};
use super::key::full_key;

/// The place where each value of the merged configuration was written.
#[derive(Debug, Clone, Default)]
pub(super) struct Origins {
    /// The values of all layers. The origin that the `config` crate keeps with a value is its index here.
    tracked: Vec<SourceLocation>,
    /// The values that remain after the merge, by their key in the result.
    by_key: BTreeMap<String, SourceLocation>,
    /// The file of `--config`.
    pub(super) file: Option<Arc<Path>>,
    /// The entries of its `include`.
    pub(super) includes: Vec<PathBuf>,
    /// The files of those entries, in the order in which they were read.
    pub(super) included: Vec<PathBuf>,
    /// The other files of those entries that may be meant as configs.
    pub(super) unread: BTreeSet<PathBuf>,
}

/// The place where a value was written, and its key.
#[derive(Debug, Clone)]
pub(super) struct SourceLocation {
    pub(super) place: Place,
    pub(super) key: String,
}

/// The origin of a value of the effective configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "from", rename_all = "lowercase")]
pub enum Origin {
    /// A config file.
    File {
        /// The path, as it was given.
        file: PathBuf,
        /// The line, from 1.
        line: usize,
    },
    /// An environment variable.
    Environment {
        /// Its name.
        variable: String,
    },
    /// A flag.
    Flag {
        /// Its name, as in `--set`.
        flag: String,
    },
    /// The certificate of the node, which contains its name and cluster.
    Certificate,
    /// The join file.
    Join,
    /// The default.
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { file, line } => write!(f, "{}:{line}", file.display()),
            Self::Environment { variable } => f.write_str(variable),
            Self::Flag { flag } => f.write_str(flag),
            Self::Certificate => f.write_str("certificate"),
            Self::Join => f.write_str("join"),
            Self::Default => f.write_str("default"),
        }
    }
}

impl Origins {
    /// Creates a value that was written at `place` under `key`.
    pub(super) fn track(&mut self, place: Place, key: &str, kind: impl Into<ValueKind>) -> Value {
        let index = self.tracked.len().to_string();
        let key = key.to_owned();
        self.tracked.push(SourceLocation { place, key });
        Value::new(Some(&index), kind)
    }

    /// The locations of all values, also of those that a later layer overrides.
    pub(super) fn all(&self) -> &[SourceLocation] {
        &self.tracked
    }

    /// The location of a value that [`Self::track`] created.
    pub(super) fn location(&self, value: &Value) -> Option<SourceLocation> {
        let index: usize = value.origin()?.parse().ok()?;
        self.tracked.get(index).cloned()
    }

    /// Records the first header of a section, because merging loses the origin of tables, and a missing
    /// key is reported at its table.
    pub(super) fn record_section(&mut self, name: &str, table: &Value) {
        if let Some(location) = self.location(table) {
            self.by_key.entry(name.to_owned()).or_insert(location);
        }
    }

    /// Records the origins of the merged values. Reports and removes gaps in lists.
    pub(super) fn record_merged(&mut self, key: &str, value: &mut Value, report: &mut Report) {
        if let Some(location) = self.location(value) {
            self.by_key.insert(key.to_owned(), location);
        }
        if let ValueKind::Table(table) = &mut value.kind {
            for (name, inner) in table {
                self.record_merged(&full_key(key, name), inner, report);
            }
        } else if let ValueKind::Array(list) = &mut value.kind {
            for (index, mut inner) in std::mem::take(list).into_iter().enumerate() {
                if matches!(inner.kind, ValueKind::Nil) {
                    report.incomplete = true;
                    report.error(
                        Place::Nowhere,
                        &format!("{key}[{index}]"),
                        "is not set, though a later one is",
                        "number the entries from 0 without a gap",
                    );
                } else {
                    self.record_merged(&format!("{key}[{}]", list.len()), &mut inner, report);
                    list.push(inner);
                }
            }
        }
    }

    /// Returns the place of `key` and the key as written there. For a key that was not written, returns
    /// the place where it belongs: the table around it, or the file.
    pub(super) fn find(&self, key: &str) -> (Place, String) {
        // A table that no layer wrote explicitly has the place of its first key.
        let prefix = format!("{key}.");
        if !self.by_key.contains_key(key)
            && let Some((inner, location)) = self.by_key.range(prefix.clone()..).next()
            && inner.starts_with(&prefix)
        {
            return (location.place.clone(), key.to_owned());
        }
        let outer_ends = key.rmatch_indices(['.', '[']).map(|(end, _)| end);
        for end in std::iter::once(key.len()).chain(outer_ends) {
            let (outer, rest) = key.split_at(end);
            if let Some(location) = self.by_key.get(outer) {
                return (location.place.clone(), format!("{}{rest}", location.key));
            }
        }
        let place = match &self.file {
            Some(path) => Place::File {
                path: path.clone(),
                line: None,
            },
            None => Place::Nowhere,
        };
        (place, key.to_owned())
    }

    /// The origin of `key`, if it was written.
    pub(super) fn written(&self, key: &str) -> Option<Origin> {
        match &self.by_key.get(key)?.place {
            Place::File { path, line } => Some(Origin::File {
                file: path.to_path_buf(),
                line: line.unwrap_or(1),
            }),
            Place::Env(name) => Some(Origin::Environment {
                variable: name.clone(),
            }),
            Place::Set => Some(Origin::Flag {
                flag: "--set".into(),
            }),
            Place::Flag(name) => Some(Origin::Flag {
                flag: (*name).to_owned(),
            }),
            Place::Code | Place::Nowhere => None,
        }
    }

    /// Resolves a path that was written under `key`: paths in a file are relative to the directory of
    /// the file, others to the working directory.
    pub(super) fn resolve(&self, key: &str, path: &str) -> PathBuf {
        match self.find(key).0 {
            Place::File { path: file, .. } => file.parent().unwrap_or(Path::new("")).join(path),
            Place::Env(_) | Place::Set | Place::Flag(_) | Place::Code | Place::Nowhere => {
                PathBuf::from(path)
            }
        }
    }
}
