//! Turns a follower's copy into the files of a source.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use mesh_config::snapshot::{SavedSnapshot, SharedFiles};
use mesh_config::{ProxySpec, Sources, is_included_name, is_same_place};
use toml_edit::DocumentMut;

use super::host::Ownership;
use super::main_config::MainConfig;
use super::node::proxy_spec;
use super::plan::{Content, Plan, read};
use crate::terminal::error::{CliError, failed};

/// A missing file is a snapshot without a copy.
pub(super) fn read_snapshot(file: &Path) -> Result<SavedSnapshot, CliError> {
    let saved = SavedSnapshot::read(file).map_err(|error| {
        failed(format!("cannot read {}: {error}; nothing was changed: run this as root, or use another follower", file.display()))
    })?;
    Ok(saved.unwrap_or_default())
}

pub(super) struct Unpacking<'a> {
    pub(super) copy: &'a SharedFiles,
    pub(super) directory: &'a Path,
    /// Of new files.
    pub(super) owner: Ownership,
    pub(super) sources: &'a Sources,
    /// The settings of the proxy before the change.
    pub(super) installed: &'a ProxySpec,
}

impl Unpacking<'_> {
    /// Plans the files, and last the main config, which must have `proxy.serve_config`.
    pub(super) fn add_to(&self, plan: &mut Plan, mut main: MainConfig) -> Result<(), CliError> {
        let mut dirs = BTreeSet::from_iter([self.directory.to_owned()]);
        for (name, text) in &self.copy.texts {
            let path = self.directory.join(name);
            if path.is_symlink() && self.keeps_link(&path, text) {
                continue;
            }
            dirs.extend(
                path.ancestors()
                    .skip(1)
                    .take_while(|it| *it != self.directory)
                    .map(Path::to_owned),
            );
            plan.file(path, &self.stricter(text), Content::Exact, self.owner);
        }
        plan.dirs.extend(
            dirs.into_iter()
                .filter(|it| !it.exists())
                .map(|it| (it, self.owner)),
        );
        for path in self.outdated() {
            plan.remove(path, Content::Exact);
        }
        let (old, staged) = (
            MainConfig::read(&main.path)?,
            plan.trial(self.sources, Some((&main.path, &main.text())))?,
        );
        let staged = proxy_spec(staged.settings)?;
        self.check(&staged)?;
        let present = strict_keys(staged.dial_needs_grant, staged.read_needs_grant);
        for key in self
            .needed_keys()
            .into_iter()
            .filter(|it| !present.contains(it))
        {
            main.set(key, true);
        }
        if main.text() != old.text() {
            plan.file(
                main.path.clone(),
                &main.text(),
                Content::Changed,
                self.owner,
            );
        }
        Ok(())
    }

    /// A link to the certificate or key of a site stays whatever it has, because another program renews that file.
    fn keeps_link(&self, link: &Path, text: &str) -> bool {
        let is_auth = || {
            self.installed
                .auth_files()
                .iter()
                .any(|it| is_same_place(it.path(), link))
        };
        read(link)
            .is_ok_and(|linked| linked == text || text.starts_with("-----BEGIN ") && !is_auth())
    }

    fn needed_keys(&self) -> Vec<&'static str> {
        // A restored source must end up with the settings of the copy, and a follower keeps its stricter ones.
        let (own, is_follower) = (self.installed, self.installed.follow.is_some());
        strict_keys(
            self.copy.dial_needs_grant || is_follower && own.dial_needs_grant,
            self.copy.read_needs_grant || is_follower && own.read_needs_grant,
        )
    }

    /// An included file overrides the main config, so it must not switch a needed key off. `read_needs_grant` cannot be
    /// off in a proxy's own files.
    fn stricter(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for key in self.needed_keys().into_iter().chain(["read_needs_grant"]) {
            if text.contains(key)
                && let Ok(mut config) = text.parse::<DocumentMut>()
                && config.get("proxy").and_then(|it| it.get(key)?.as_bool()) == Some(false)
            {
                config["proxy"][key] = toml_edit::value(true);
                text = config.to_string();
            }
        }
        text
    }

    /// Returns the configs that the copy lacks, and the passwords that a new site of the same name would take over.
    fn outdated(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.directory).into_iter().flatten().flatten();
        let mut names = BTreeSet::from_iter(entries.map(|it| it.file_name()).filter(|name| {
            let text = name.to_string_lossy();
            is_included_name(name) || text.starts_with("site-") && text.ends_with(".tokens")
        }));
        let served = self
            .installed
            .sharing
            .files
            .iter()
            .flat_map(|it| &it.configs);
        names.extend(served.map(std::ffi::OsString::from));
        let lacking = names
            .iter()
            .filter(|name| !self.copy.texts.contains_key(&*name.to_string_lossy()));
        lacking.map(|name| self.directory.join(name)).collect()
    }

    /// The account of a proxy can write a copy, and must not get other keys into the config that way.
    fn check(&self, staged: &ProxySpec) -> Result<(), CliError> {
        if let Some(obstacle) = staged.sharing.obstacles.first() {
            return Err(failed(format!(
                "this proxy cannot serve the copy, so nothing was changed: {obstacle}"
            )));
        }
        let included = BTreeSet::from_iter(staged.sharing.files.iter().flat_map(|it| &it.configs));
        match self
            .copy
            .configs
            .iter()
            .find(|name| !included.contains(name))
        {
            Some(name) => Err(failed(format!(
                "the config does not include {}, which the copy has, so nothing was changed: name its directory in the key include",
                self.directory.join(name).display()
            ))),
            None => Ok(()),
        }
    }
}

fn strict_keys(dial: bool, read: bool) -> Vec<&'static str> {
    let keys = [
        dial.then_some("dial_needs_grant"),
        read.then_some("read_needs_grant"),
    ];
    keys.into_iter().flatten().collect()
}
