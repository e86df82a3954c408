//! Applies removals from the files of `tokens_file` and `client_ca` when a reload was rejected.
//!
//! A token or an authority is in force if a valid config has loaded it, and its file still has it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::PEM_BYTES_MAX;

use super::secret::{TOKENS_FILE_BYTES_MAX, remaining_tokens};
use super::sections::authorities::remaining_authorities;
use super::snapshot::{SharedFiles, name_in_copy};
use super::{AuthFile, ConfigErrors, IngressAuth, NodeSpec, RoleConfig, input};
use crate::log_target;

/// The current texts of files. It omits those whose content is unknown.
#[derive(Clone, Default)]
pub struct AuthFiles(BTreeMap<AuthFile, String>);

/// Only the paths, because the texts have tokens.
impl fmt::Debug for AuthFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl AuthFiles {
    /// Reads `files`. A deleted one counts as empty, if the new config has `errors` and may still name it, unless it
    /// is in `may_return`.
    pub fn read(
        files: BTreeSet<AuthFile>,
        errors: Option<&ConfigErrors>,
        may_return: &[PathBuf],
    ) -> Self {
        let texts = files.into_iter().filter_map(|file| {
            let path = file.path();
            let bytes_max = match file {
                AuthFile::Tokens(_) => TOKENS_FILE_BYTES_MAX as u64,
                AuthFile::ClientCa(_) => PEM_BYTES_MAX,
            };
            // Both kinds have entries in ASCII, so a line in another encoding must not hide a removal.
            let text = input::read_lossy(path, bytes_max);
            let is_deleted = || {
                input::exists(path) == Some(false)
                    && !may_return.iter().any(|file| file == path)
                    && errors.is_some_and(|errors| may_name(errors, path))
            };
            if let Err(error) = &text && input::exists(path) == Some(true) {
                tracing::error!(
                    target: log_target::CONFIG,
                    file = %path.display(), error = error.what,
                    "cannot read a file of auth, so entries that were removed from it are still accepted"
                );
            }
            let text = text.ok().or_else(|| is_deleted().then(String::new))?;
            Some((file, text))
        });
        Self(texts.collect())
    }

    /// Returns those of `files` that are part of a follower's copy, as `newer` has them. One that it lacks counts as empty.
    pub fn in_snapshot(files: BTreeSet<AuthFile>, newer: &SharedFiles) -> Self {
        let texts = files.into_iter().filter_map(|file| {
            let text = newer.texts.get(&name_in_copy(file.path())?);
            Some((file, text.cloned().unwrap_or_default()))
        });
        Self(texts.collect())
    }

    /// Returns `shared` without the tokens and authorities that these files lack. `name_of` finds a file in it.
    pub fn limit_shared(
        &self,
        shared: &SharedFiles,
        name_of: &dyn Fn(&Path) -> Option<String>,
    ) -> SharedFiles {
        let mut limited = shared.clone();
        for (file, current) in &self.0 {
            if let Some(text) = name_of(file.path()).and_then(|name| limited.texts.get_mut(&name))
                && text != current
            {
                *text = match file {
                    AuthFile::Tokens(_) => remaining_tokens(text, current),
                    AuthFile::ClientCa(_) => remaining_authorities(text, current),
                };
            }
        }
        limited
    }

    fn limit(&self, auth: &IngressAuth) -> Option<IngressAuth> {
        let text = self.0.get(&file_of(auth)?)?;
        match auth {
            IngressAuth::Tokens(tokens) => {
                Some(IngressAuth::Tokens(tokens.limited_to(text).into()))
            }
            IngressAuth::ClientCa(list) => Some(IngressAuth::ClientCa(list.limited_to(text))),
            IngressAuth::Open
            | IngressAuth::Users
            | IngressAuth::Login(_)
            | IngressAuth::Sso(_) => None,
        }
    }
}

impl<C: RoleConfig> NodeSpec<C> {
    /// Returns the files from which the tokens and the authorities of clients were loaded.
    pub fn auth_files(&self) -> BTreeSet<AuthFile> {
        let admin = self.common().admin.as_ref();
        let admin = admin.map(|admin| &admin.auth);
        let ingresses = self.ingresses().iter().map(|ingress| &ingress.auth);
        let sites = self.sites.iter().filter_map(|site| site.auth.as_ref());
        ingresses
            .chain(sites)
            .chain(admin)
            .filter_map(file_of)
            .collect()
    }

    /// Limits the tokens and the authorities of clients to those that `files` contain. Returns whether that is a change.
    pub fn limit_auth(&mut self, files: &AuthFiles) -> bool {
        // Thousands of ingresses and sites can share a list, so each one is limited once.
        let mut results: BTreeMap<AuthFile, Vec<(IngressAuth, IngressAuth)>> = BTreeMap::new();
        let mut limit = |auth: &mut IngressAuth| {
            let Some(file) = file_of(auth) else { return };
            let results = results.entry(file.clone()).or_default();
            if let Some((_, limited)) = results.iter().find(|(known, _)| is_same_list(known, auth))
            {
                auth.clone_from(limited);
            } else if let Some(limited) = files.limit(auth) {
                if limited != *auth {
                    let (file, accepted) = (file.path().display(), entry_count(&limited));
                    tracing::warn!(target: log_target::CONFIG, %file, accepted, "applied a file of auth in part: entries that it lacks are refused, and new ones wait");
                }
                results.push((std::mem::replace(auth, limited.clone()), limited));
            }
        };
        let ingresses = self
            .base
            .ingresses_mut()
            .iter_mut()
            .map(|ingress| &mut ingress.auth);
        let sites = Arc::make_mut(&mut self.sites).iter_mut();
        ingresses
            .chain(sites.filter_map(|site| site.auth.as_mut()))
            .for_each(|auth| edit_list(auth, &mut limit));
        if let Some(admin) = &mut self.base.common_mut().admin {
            limit(&mut admin.auth);
        }
        let is_changed = results.values().flatten().any(|(old, new)| old != new);
        if is_changed && (self.sharing.loaded.is_some() || self.sharing.own.is_some()) {
            self.record_removals(files);
        }
        is_changed
    }

    /// A source passes removals on, and a follower repeats them with each snapshot.
    fn record_removals(&mut self, files: &AuthFiles) {
        let sharing = &mut self.sharing;
        let own = files
            .0
            .iter()
            .filter(|(file, _)| name_in_copy(file.path()).is_none());
        let removals = Arc::make_mut(&mut sharing.removals);
        removals
            .0
            .extend(own.map(|(file, text)| (file.clone(), text.clone())));
        if let Some(loaded) = &sharing.loaded {
            sharing.files = Some(Arc::new(
                removals.limit_shared(loaded, &|path| loaded.name_at_source(path)),
            ));
        }
    }
}

/// Edits `auth`, or the tokens that it has beside logins.
fn edit_list(auth: &mut IngressAuth, edit: &mut impl FnMut(&mut IngressAuth)) {
    let IngressAuth::Sso(sso) = auth else {
        return edit(auth);
    };
    if let Some(mut list) = sso.tokens.clone().map(IngressAuth::Tokens) {
        edit(&mut list);
        Arc::make_mut(sso).tokens = list.tokens().cloned();
    }
}

fn file_of(auth: &IngressAuth) -> Option<AuthFile> {
    match auth {
        IngressAuth::Tokens(_) | IngressAuth::Sso(_) => {
            auth.tokens()?.file.clone().map(AuthFile::Tokens)
        }
        IngressAuth::ClientCa(list) => Some(AuthFile::ClientCa(list.file()?.to_owned())),
        IngressAuth::Open | IngressAuth::Users | IngressAuth::Login(_) => None,
    }
}

fn entry_count(auth: &IngressAuth) -> usize {
    match auth {
        IngressAuth::Tokens(tokens) => tokens.len(),
        IngressAuth::ClientCa(list) => list.certificates().len(),
        IngressAuth::Open | IngressAuth::Users | IngressAuth::Login(_) | IngressAuth::Sso(_) => 0,
    }
}

/// Compares by address, because equal lists can differ in their withdrawn entries.
fn is_same_list(one: &IngressAuth, other: &IngressAuth) -> bool {
    match (one, other) {
        (IngressAuth::Tokens(one), IngressAuth::Tokens(other)) => Arc::ptr_eq(one, other),
        (IngressAuth::ClientCa(one), IngressAuth::ClientCa(other)) => one.is_clone_of(other),
        _ => false,
    }
}

/// Whether an invalid config names `file`, or has an error that can hide an `auth` table: one outside of all sections,
/// such as its syntax, or in a section with such tables.
fn may_name(errors: &ConfigErrors, file: &Path) -> bool {
    errors.files().iter().any(|named| named == file)
        || errors.iter().any(|error| {
            let section = error.key.split_once(['.', '[']);
            section.is_none_or(|(name, _)| matches!(name, "ingress" | "site" | "admin" | "include"))
        })
}
