//! Reads and changes single keys in the main config of a proxy, which need not be valid.

use std::path::{Path, PathBuf};

use mesh_config::is_same_place;
use mesh_proto::name::NodeName;
use toml_edit::{Array, DocumentMut, Item, Value};

use super::node::document;
use super::plan::read;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::PROGRAM;

/// Where a proxy gets its grants and sites.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SharingRole {
    /// From its own directory, which it offers to no peer.
    Independent,
    Source,
    Follower(NodeName),
}

impl SharingRole {
    /// Returns `None` if the config is missing or is not TOML.
    pub(super) fn of(config: &Path) -> Option<Self> {
        Some(MainConfig::read(config).ok()?.role())
    }
}

/// The error of a command that would change the shared files of a follower.
pub(super) fn only_at_source(source: &NodeName) -> CliError {
    usage(format!(
        "this proxy follows {source}, so nothing was changed: run the command on the host of {source}, or make this \
         proxy the source with `{PROGRAM} setup source`"
    ))
}

pub(super) struct MainConfig {
    pub(super) path: PathBuf,
    document: DocumentMut,
}

impl MainConfig {
    pub(super) fn read(path: &Path) -> Result<Self, CliError> {
        let document = document(path, &read(path)?)?;
        Ok(Self {
            path: path.to_owned(),
            document,
        })
    }

    pub(super) fn text(&self) -> String {
        self.document.to_string()
    }

    pub(super) fn role(&self) -> SharingRole {
        match self.get("follow").and_then(|it| it.as_str()?.parse().ok()) {
            Some(source) => SharingRole::Follower(source),
            None if self.get("serve_config").is_some() => SharingRole::Source,
            None => SharingRole::Independent,
        }
    }

    /// `key` is in `[proxy]`, as for [`Self::set`] and [`Self::remove`].
    pub(super) fn get(&self, key: &str) -> Option<&Item> {
        self.document.get("proxy")?.get(key)
    }

    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>) {
        let section = self
            .document
            .entry("proxy")
            .or_insert_with(toml_edit::table);
        if section.is_table_like() {
            section[key] = toml_edit::value(value);
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        if let Some(section) = self
            .document
            .get_mut("proxy")
            .and_then(Item::as_table_like_mut)
        {
            section.remove(key);
        }
    }

    pub(super) fn includes(&self, dir: &Path) -> bool {
        self.included().any(|entry| self.is_within(entry, dir))
    }

    /// Replaces the entries of `include` that are within `dir`.
    pub(super) fn replace_includes(&mut self, dir: &Path, new: Vec<String>) {
        let others = self.included().filter(|entry| !self.is_within(entry, dir));
        match &Vec::from_iter(others.map(str::to_owned).chain(new))[..] {
            [] => drop(self.document.remove("include")),
            [only] => self.document["include"] = toml_edit::value(only),
            all => self.document["include"] = toml_edit::value(Array::from_iter(all)),
        }
    }

    fn included(&self) -> impl Iterator<Item = &str> {
        let value = self.document.get("include");
        let listed = value.and_then(Item::as_array).into_iter().flatten();
        listed
            .filter_map(Value::as_str)
            .chain(value.and_then(Item::as_str))
    }

    fn is_within(&self, entry: &str, dir: &Path) -> bool {
        let path = self.path.with_file_name("").join(entry);
        path.ancestors().any(|it| is_same_place(it, dir))
    }
}
