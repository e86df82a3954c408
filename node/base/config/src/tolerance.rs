//! The errors despite which a node runs, because its host may be out of reach.
//!
//! A *tolerable* error concerns text that a node can run without, or take literally: a file that an included directory
//! does not read, or a placeholder. Checks and reloads refuse it like any other. Two loads only report it:
//!
//! - The start of an agent, which may be the only way to its host.
//! - A follower's load of its copy. A rejected snapshot would keep removed grants in force, and a saved one must open.
//!
//! Neither reads such a file or accepts such a token. An agent also leaves out the values that [`omitted_keys`] names.

use std::path::{Path, PathBuf};

use mesh_proto::remedy::Remedy;

use super::checker::Checker;
use super::errors::{ConfigError, Place, Report};
use super::input;
use super::snapshot::COPY_DIR;
use super::templates;
use crate::full_key::FullKey;

/// An error that is not among the errors of its [`Report`] before [`Report::refuse_tolerable`].
#[derive(Debug, Clone)]
pub(super) struct Tolerable {
    pub(super) error: ConfigError,
    /// The key in the merged layers.
    key: String,
    /// Whether it explains all other errors of its key.
    is_cause: bool,
}

/// A file that a key of `[sso]` names, and that is deleted or empty. That is an error, except at a reload.
#[derive(Debug, Clone)]
pub(super) struct LostFile {
    key: String,
    path: PathBuf,
}

impl LostFile {
    /// Returns its key, and those that depend on it.
    pub(super) fn omitted_keys(&self) -> Vec<String> {
        let keys = omitted_keys(&self.key);
        if keys.is_empty() {
            return vec![self.key.clone()];
        }
        keys
    }

    pub(super) fn warning(&self) -> String {
        format!(
            "{} is missing or empty, so the node runs without {}: restore the file, or change the config before the next start",
            self.path.display(),
            self.omitted_keys().join(", ")
        )
    }
}

impl Checker<'_> {
    /// Records the file that `key` names if it is a [`LostFile`].
    pub(super) fn record_if_lost(&mut self, key: &FullKey, path: &Path, bytes_max: u64) {
        let is_blank =
            || input::read_text(path, bytes_max).is_ok_and(|text| text.trim().is_empty());
        if key.starts_with("sso.") && (input::exists(path) == Some(false) || is_blank()) {
            self.report.lost_files.push(LostFile {
                key: key.to_string(),
                path: path.to_owned(),
            });
        }
    }

    /// Reports a tolerable error at `key`.
    pub(super) fn tolerable_error(
        &mut self,
        key: &FullKey,
        what: String,
        remedy: impl Into<Remedy>,
    ) {
        self.add_tolerable(key, what, remedy, false);
    }

    /// Reports each value that has a placeholder. Call it before any key is read.
    pub(super) fn report_placeholders(&mut self) {
        for (key, form) in templates::unreplaced(self.effective()) {
            let what = format!("has {form}, which the node does not replace");
            self.add_tolerable(&FullKey::found(key), what, templates::VALUE_REMEDY, true);
        }
    }

    /// Reports a placeholder in `secret`, the content of the file that `key` names.
    pub(super) fn check_secret(&mut self, key: &FullKey, path: &Path, secret: &str) {
        if let Some(form) = templates::in_secret(secret) {
            let what = format!("{} has {form}", path.display());
            self.tolerable_error(key, what, templates::SECRET_REMEDY);
        }
    }

    fn add_tolerable(
        &mut self,
        key: &FullKey,
        what: String,
        remedy: impl Into<Remedy>,
        is_cause: bool,
    ) {
        let (place, written_key) = self.origins.find(key);
        let error = self.report.new_error(place, &written_key, what, remedy);
        self.report.tolerable.push(Tolerable {
            error,
            key: key.to_string(),
            is_cause,
        });
    }
}

impl Report {
    /// Turns the tolerable errors into ordinary ones.
    pub(super) fn refuse_tolerable(&mut self) {
        for cause in self.tolerable.iter().filter(|found| found.is_cause) {
            self.errors
                .retain(|other| other.key != cause.error.key || other.place != cause.error.place);
        }
        let tolerable = self.tolerable.drain(..);
        self.errors.extend(tolerable.map(|found| found.error));
    }

    /// Removes the tolerable errors of a follower's copy, and returns them as warnings.
    pub(super) fn tolerate_copy(&mut self) -> Vec<String> {
        let in_copy = self.tolerable.extract_if(.., |found| {
            matches!(&found.error.place, Place::File { path, .. } if path.starts_with(COPY_DIR))
        });
        in_copy
            .map(|found| format!("{}: correct it at the source", found.error.problem()))
            .collect()
    }

    /// Returns the keys that an agent leaves out because of the tolerable errors.
    pub(super) fn omitted_keys(&self) -> Vec<String> {
        let keys = self.tolerable.iter();
        keys.flat_map(|found| omitted_keys(&found.key)).collect()
    }
}

/// Returns the keys that an agent leaves out if `key` has a tolerable error.
///
/// It names only those whose absence gives no client more access, and takes neither its identity nor its proxies from
/// the agent. All other values apply as they are written.
fn omitted_keys(key: &str) -> Vec<String> {
    let steps: Vec<&str> = key.split('.').collect();
    let names: Vec<&str> = steps
        .iter()
        .filter_map(|step| step.split('[').next())
        .collect();
    let first_steps = |count: usize| vec![steps[..count].join(".")];
    match names[..] {
        // Without the whole key, the agent would allow the addresses of its services.
        ["agent", "allow"] if key.ends_with(']') => first_steps(2),
        ["service", "name" | "address"] => first_steps(1),
        // A rule would match more people without one of its claims.
        ["sso", "group" | "workload", ..] => first_steps(2),
        [
            "sso",
            "web_client_id" | "web_client_secret_file" | "web_issuer",
        ] => {
            let keys = ["web_client_id", "web_client_secret_file", "web_issuer"];
            keys.map(|name| format!("sso.{name}")).into()
        }
        ["service", "aliases" | "check" | "check_host" | "listen"]
        | [
            "workload",
            "env_files" | "env_dirs" | "secret_files" | "secret_dirs" | "files",
        ]
        | ["kubernetes", "access", "groups"]
        | ["sso", "client_secret_file" | "contact"]
        | ["log", _] => vec![key.to_owned()],
        _ => Vec::new(),
    }
}
