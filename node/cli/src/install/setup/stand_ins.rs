//! Lets a removal proceed while the config has unrelated errors, as the same edit by hand would.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_config::{ConfigFiles, Place, ReplacedCertificates, Resolved, is_same_place};

use super::plan::read;
use super::{load, sources};
use crate::terminal::error::CliError;

/// One error can hide another, and a file can become invalid without another one, so the search needs several loads.
const LOADS_MAX: usize = 16;

/// Texts that take the place of the files with errors, so that the rest of a config can be loaded.
///
/// The main config loses the lines with errors, and any other file counts as empty. The result shows how to reach the
/// node, and what a removal does to the valid part. These texts are never written.
#[derive(Clone, Default)]
pub(super) struct StandIns(BTreeMap<PathBuf, String>);

impl StandIns {
    /// Returns none if the config is valid once the file `removed` is empty, or if no stand-ins make it valid.
    pub(super) fn find(config: &Path, removed: Option<&Path>) -> Self {
        let mut found = Self::default();
        for _ in 0..LOADS_MAX {
            let files = ConfigFiles::of_texts(found.texts().chain(removed.map(|file| (file, ""))));
            let loaded =
                mesh_config::load_from(&sources(config), &files, ReplacedCertificates::default());
            let Err(errors) = loaded else {
                return found;
            };
            for error in &errors {
                found.leave_out(&error.place, config);
            }
        }
        Self::default()
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = (&Path, &str)> {
        self.0
            .iter()
            .map(|(file, text)| (file.as_path(), text.as_str()))
    }

    /// Whether a file with errors has this text, and so may use a file that the valid part does not.
    pub(super) fn may_hide(&self, text: &str) -> bool {
        let mut files = self.0.keys();
        files.any(|file| read(file).is_ok_and(|content| content.contains(text)))
    }

    /// Loads the installed config with these texts.
    pub(super) fn load(&self, config: &Path) -> Result<Resolved, CliError> {
        load(&sources(config), &ConfigFiles::of_texts(self.texts()))
    }

    fn leave_out(&mut self, place: &Place, config: &Path) {
        let Place::File { path, line } = place else {
            return;
        };
        let mut rest = String::new();
        if is_same_place(path, config) {
            let known = self.0.get(&path.to_path_buf()).cloned();
            let text = known.or_else(|| read(config).ok()).unwrap_or_default();
            // The other lines keep their numbers, to which further errors refer.
            for (number, content) in (1..).zip(text.lines()) {
                if Some(number) != *line {
                    rest += content;
                }
                rest.push('\n');
            }
        }
        self.0.insert(path.to_path_buf(), rest);
    }
}

/// Loads as much of the installed config as is valid.
pub(super) fn load_valid_part(config: &Path) -> Option<Resolved> {
    let whole = load(&sources(config), &ConfigFiles::Disk);
    whole
        .or_else(|_| StandIns::find(config, None).load(config))
        .ok()
}
