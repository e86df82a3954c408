//! Loads each file of tokens, certificates or HTML once, because thousands of ingresses and sites may name the same one.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use super::authorities::Authorities;
use super::error_page::ErrorPage;
use super::ingress_tls::IngressCertificate;
use crate::checker::Checker;
use crate::full_key::FullKey;
use crate::secret::TokenTable;

/// The contents of files by their paths; `None` if an error was reported.
type Contents<P, T> = BTreeMap<P, Option<T>>;

/// The files that one validation has loaded.
#[derive(Default)]
pub(crate) struct LoadedFiles {
    pub(super) tokens: Contents<PathBuf, Arc<TokenTable>>,
    pub(super) authorities: Contents<PathBuf, Authorities>,
    /// Unlike other files of authorities, these may be empty.
    pub(super) client_authorities: Contents<PathBuf, Authorities>,
    /// Each key that names one of `client_authorities`.
    pub(super) client_ca_keys: Vec<(FullKey, Authorities)>,
    /// By the paths of certificate and key.
    pub(super) certificates: Contents<(PathBuf, PathBuf), Arc<IngressCertificate>>,
    pub(super) error_pages: Contents<PathBuf, ErrorPage>,
}

impl Checker<'_> {
    /// Calls `load` unless `path` is among the files of `kind`. Errors and warnings therefore appear only at the
    /// first key that names a file.
    pub(super) fn load_once<P: Ord, T: Clone>(
        &mut self,
        kind: fn(&mut LoadedFiles) -> &mut Contents<P, T>,
        path: P,
        load: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Option<T> {
        if let Some(content) = kind(&mut self.loaded).get(&path) {
            return content.clone();
        }
        let content = load(self);
        kind(&mut self.loaded).insert(path, content.clone());
        content
    }
}
