//! The state of a validation: the merged values, their effective form, and the findings.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::PEM_BYTES_MAX;
use mesh_api::expiry;
use mesh_os::fs::OtherReaders;
use mesh_proto::remedy::{Format, Remedy};
use serde_json::{Map, Value};

use super::deny_list::DenyEntry;
use super::errors::{ERRORS_MAX, Report, Warning, WarningKind, located, quoted, shortened};
use super::files::ConfigFiles;
use super::input::{self, Unreadable};
use super::origins::{Origin, Origins};
use super::secret::{Digest, digest_of};
use super::sections::loaded_files::LoadedFiles;
use super::sections::renewal::ReplacedCertificates;
use super::sections::sets::Sets;
use super::sharing::NamedFiles;
use super::values::shown_path;
use crate::full_key::FullKey;

/// The largest file with one entry per line, in bytes: some 30,000 identities.
pub const LINES_FILE_BYTES_MAX: u64 = 1 << 20;

/// The most errors of such a file that are listed.
const LINE_ERRORS_MAX: usize = 20;

/// Gives access to values by their full key, as in `ingress[0].listen`, and reports errors at their
/// places.
pub(super) struct Checker<'a> {
    pub(super) origins: &'a Origins,
    /// The merged layers. Each value has the shape of its key.
    written: Value,
    /// The same with defaults, canonical spellings and absolute paths.
    effective: Value,
    pub(super) report: &'a mut Report,
    warnings: Vec<Warning>,
    /// The source of the files that keys name.
    pub(super) files: ConfigFiles,
    /// The current time in Unix seconds, for the validity of certificates.
    pub(super) now: i64,
    /// These may have expired, because the running node no longer uses them.
    pub(super) replaced: ReplacedCertificates,
    /// Whether the node's own certificate may have expired.
    pub(super) accepts_expired: bool,
    /// Whether its validity may begin later.
    pub(super) accepts_future: bool,
    /// Whether a node without `state_dir` gets a default one.
    pub(super) has_default_state: bool,
    /// Whether any value may be from a snapshot: the settings of a follower do not record which ones are.
    pub(super) assumes_snapshot: bool,
    /// Whether the settings get a [digest](crate::ConfigDigest).
    pub(super) has_digest: bool,
    /// The digests of the files that keys name, by their paths as the effective values have them.
    pub(super) file_digests: BTreeMap<String, Digest>,
    /// The file of `--config`.
    pub(super) main_file: Option<PathBuf>,
    pub(super) loaded: LoadedFiles,
    pub(super) named: NamedFiles,
    /// The sets that other keys can name.
    pub(super) sets: Arc<Sets>,
    /// The deny entries in the join file.
    pub(super) join_denials: Vec<DenyEntry>,
    /// The signed records of the cluster's deny list in the join file.
    pub(super) join_records: Vec<Vec<u8>>,
    /// Returns the default of `quic.shards` for a proxy.
    pub(super) proxy_shards: fn() -> u16,
    /// Returns whether this system has a feature.
    pub(super) is_supported: fn(mesh_os::Feature) -> bool,
    /// The memory limit that the budgets must fit into.
    pub(super) memory_limit_bytes: Option<u64>,
}

impl<'a> Checker<'a> {
    pub(super) fn new(
        written: Value,
        origins: &'a Origins,
        report: &'a mut Report,
        now: i64,
    ) -> Self {
        Self {
            origins,
            effective: written.clone(),
            written,
            report,
            warnings: Vec::new(),
            files: ConfigFiles::Disk,
            replaced: ReplacedCertificates::default(),
            accepts_expired: false,
            accepts_future: false,
            has_default_state: false,
            assumes_snapshot: false,
            has_digest: false,
            file_digests: BTreeMap::new(),
            main_file: None,
            loaded: LoadedFiles::default(),
            named: NamedFiles::default(),
            sets: Arc::default(),
            join_denials: Vec::new(),
            join_records: Vec::new(),
            proxy_shards: || 1,
            is_supported: mesh_os::Feature::is_supported,
            memory_limit_bytes: None,
            now,
        }
    }

    /// Returns the effective values, and the warnings sorted by place.
    pub(super) fn finish(mut self) -> (Value, Vec<Warning>) {
        self.warnings
            .sort_by(|a, b| a.place.order().cmp(&b.place.order()));
        (self.effective, self.warnings)
    }

    /// The effective values of the keys that were read so far, and the written ones of the others.
    pub(super) fn effective(&self) -> &Value {
        &self.effective
    }

    pub(super) fn written(&self, key: &FullKey) -> Option<&Value> {
        // Without a JSON pointer, whose allocations take a quarter of the time of a large config.
        let mut steps = key.split(['.', '[']);
        steps.try_fold(&self.written, |value, step| match step.strip_suffix(']') {
            Some(index) => value.get(index.parse::<usize>().ok()?),
            None => value.get(step),
        })
    }

    pub(super) fn is_set(&self, key: &FullKey) -> bool {
        self.written(key).is_some()
    }

    /// The place of `key`, for an error at another key.
    pub(super) fn origin(&self, key: &FullKey) -> Origin {
        self.origins.written(key).unwrap_or(Origin::Default)
    }

    /// Selects the key at which a conflict between two keys is reported.
    pub(super) fn first_set<'k>(&self, key: &'k FullKey, other: &'k FullKey) -> &'k FullKey {
        if self.is_set(key) { key } else { other }
    }

    /// Returns the length of the list at `key`. A single string becomes a list of one.
    pub(super) fn list_len(&mut self, key: &FullKey) -> usize {
        if let Some(text) = self.written(key).filter(|value| value.is_string()) {
            self.replace(key, Value::Array(vec![text.clone()]));
        }
        self.written(key)
            .and_then(Value::as_array)
            .map_or(0, Vec::len)
    }

    /// Sets a key that no layer has set.
    pub(super) fn set_if_absent(&mut self, key: &FullKey, value: impl Into<Value>) {
        if !self.is_set(key) {
            self.replace(key, value.into());
        }
    }

    pub(super) fn replace(&mut self, key: &FullKey, value: Value) {
        set(&mut self.written, &pointer(key), value.clone());
        self.show(key, value);
    }

    /// Records the effective value of `key`; null omits it.
    pub(super) fn show(&mut self, key: &FullKey, value: impl Into<Value>) {
        set(&mut self.effective, &pointer(key), value.into());
    }

    /// Stops reports of missing keys, because it is unknown which keys are required.
    pub(super) fn ignore_missing_keys(&mut self) {
        self.report.incomplete = true;
    }

    /// Stops the report that `key` is missing.
    pub(super) fn ignore_missing_key(&mut self, key: &FullKey) {
        self.report.invalid_keys.insert(key.to_string());
    }

    /// Returns the format of a config file.
    pub(super) fn format_of(&self, file: &Path) -> Format {
        let format = self.report.formats.get(file);
        format.copied().unwrap_or(Format::Toml)
    }

    /// Whether there are more errors than are listed.
    pub(super) fn has_many_errors(&self) -> bool {
        self.report.errors.len() > ERRORS_MAX
    }

    /// Reports an error at `key`.
    pub(super) fn error(
        &mut self,
        key: &FullKey,
        what: impl Into<Remedy>,
        remedy: impl Into<Remedy>,
    ) {
        let (place, key) = self.origins.find(key);
        self.report.error(place, &key, what, remedy);
    }

    /// Reports an error at `key`, and returns `None`.
    pub(super) fn reject<T>(
        &mut self,
        key: &FullKey,
        what: impl Into<Remedy>,
        remedy: impl Into<Remedy>,
    ) -> Option<T> {
        self.error(key, what, remedy);
        None
    }

    /// Reports that `key` is not set, unless another error explains its absence. Returns `None`.
    pub(super) fn missing<T>(&mut self, key: &FullKey, remedy: impl Into<Remedy>) -> Option<T> {
        let (_, shown) = self.origins.find(key);
        let outer = shown
            .match_indices(['.', '['])
            .map(|(end, _)| &shown[..end]);
        let is_explained = outer
            .chain([shown.as_str()])
            .any(|key| self.report.invalid_keys.contains(key));
        if !self.report.incomplete && !is_explained {
            self.error(key, "is not set", remedy);
        }
        None
    }

    /// Whether the first entry of the list at `key` was left out because of an error.
    pub(super) fn has_invalid_entry(&self, key: &FullKey) -> bool {
        self.report
            .invalid_keys
            .contains(&format!("{}[0]", self.origins.find(key).1))
    }

    /// Adds a warning at `key`.
    pub(super) fn warn(&mut self, key: &FullKey, text: impl Into<Remedy>) {
        self.warn_of(WarningKind::Other, key, text);
    }

    /// Adds a warning that a command can recognize.
    pub(super) fn warn_of(&mut self, kind: WarningKind, key: &FullKey, text: impl Into<Remedy>) {
        let (place, key) = self.origins.find(key);
        let text = Remedy::from(located(&place, &key, ""))
            .then(text)
            .in_format(self.report.format_at(&place))
            .map_texts(shortened);
        self.warnings.push(Warning { kind, place, text });
    }

    /// Warns if a certificate has expired or expires soon. Only for the node's own certificate is this an
    /// error: otherwise the mere passage of time would make an unchanged config invalid, and the node could
    /// neither start nor load a new deny list.
    pub(super) fn warn_if_expiring(
        &mut self,
        key: &FullKey,
        not_after: i64,
        remedy: impl Into<Remedy>,
    ) {
        if let Some(expires) = expiry::warning(not_after, self.now) {
            let clock = if not_after < self.now {
                ", or check this host's clock"
            } else {
                ""
            };
            let text = Remedy::from(format!("{expires}: "))
                .then(remedy)
                .then(clock);
            self.warn(key, text);
        }
    }

    /// Like [`Self::warn_if_expiring`], for a certificate that may be short-lived.
    pub(super) fn warn_if_overdue(
        &mut self,
        key: &FullKey,
        lifetime: expiry::Lifetime,
        remedy: impl Into<Remedy>,
    ) {
        if self.now > lifetime.warning_start() {
            self.warn_if_expiring(key, lifetime.not_after, remedy);
        }
    }

    /// Warns if other users of this host can read a secret.
    pub(super) fn warn_if_readable(&mut self, key: &FullKey, path: &Path) {
        if self.named.in_memory(path).is_none()
            && let Some(OtherReaders { who, command }) = input::other_readers(path)
        {
            let path = path.display();
            self.warn(key, format!("{path} can be read by {who}: run `{command}`"));
        }
    }

    /// Resolves a path that was written at `key`.
    pub(super) fn resolve(&self, key: &FullKey, text: &str) -> PathBuf {
        self.origins.resolve(key, text)
    }

    /// Records an absent file, so that a running node notices its creation.
    pub(super) fn watch(&mut self, path: &Path) {
        self.report.files.insert(path.to_owned());
    }

    /// Reads the text file that `key` names.
    pub(super) fn read_text(
        &mut self,
        key: &FullKey,
        path: &Path,
        bytes_max: u64,
    ) -> Option<String> {
        self.read(key, path, |files| files.read_text(path, bytes_max))
    }

    /// Reads the PEM file that `key` names.
    pub(super) fn read_pem(&mut self, key: &FullKey, path: &Path) -> Option<Vec<u8>> {
        self.read(key, path, |files| files.read_pem(path, PEM_BYTES_MAX))
    }

    /// Reads a file with one entry per line, `#` comments and blank lines. An error of `parse` is the
    /// remedy for a line that is not `noun`.
    pub(super) fn read_lines<T: Ord>(
        &mut self,
        key: &FullKey,
        path: &Path,
        noun: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<BTreeSet<T>> {
        let text = self.read_text(key, path, LINES_FILE_BYTES_MAX)?;
        if mesh_io::message::has_pem_key(&text) {
            let what = format!("{} contains a private key", path.display());
            return self.reject(
                key,
                what,
                format!("name a file in which each line is {noun}"),
            );
        }
        let mut entries = BTreeSet::new();
        let mut errors = 0;
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            match parse(line) {
                Ok(entry) => {
                    entries.insert(entry);
                }
                Err(_) if errors == LINE_ERRORS_MAX => break,
                Err(remedy) => {
                    errors += 1;
                    let (path, line) = (path.display(), quoted(line));
                    self.error(
                        key,
                        format!("{path}:{number}: {line} is not {noun}"),
                        remedy,
                    );
                }
            }
        }
        (errors == 0).then_some(entries)
    }

    fn read<T: AsRef<[u8]> + From<String>>(
        &mut self,
        key: &FullKey,
        path: &Path,
        from_disk: impl FnOnce(&ConfigFiles) -> Result<T, Unreadable>,
    ) -> Option<T> {
        const REMEDY: &str = "check the path (a relative one starts at the directory of the file that names it) and its permissions";
        let read = match self.named.in_memory(path) {
            Some(text) => text.map(|text| text.to_owned().into()),
            None => {
                self.watch(path);
                from_disk(&self.files).inspect(|content| self.named.record(path, content.as_ref()))
            }
        };
        match read {
            Ok(content) => {
                let digest = digest_of(content.as_ref());
                self.file_digests.insert(shown_path(path), digest);
                Some(content)
            }
            Err(Unreadable { what, .. })
                if self.files.may_be_missing() && input::exists(path) != Some(true) =>
            {
                let (place, key) = self.origins.find(key);
                let what = format!("{} {what}", path.display());
                self.report.skip_file(place, &key, &what);
                None
            }
            Err(Unreadable { what, remedy }) => {
                let what = format!("{} {what}", path.display());
                self.reject(key, what, remedy.unwrap_or_else(|| REMEDY.into()))
            }
        }
    }
}

/// Converts a full key to a JSON pointer.
fn pointer(key: &str) -> String {
    format!("/{}", key.replace(['.', '['], "/").replace(']', ""))
}

/// Sets the value at `pointer`, and creates the tables around it.
fn set(root: &mut Value, pointer: &str, value: Value) {
    if let Some(existing) = root.pointer_mut(pointer) {
        *existing = value;
    } else if let Some((parent, name)) = pointer.rsplit_once('/') {
        let entry = (name.to_owned(), value);
        match root.pointer_mut(parent).and_then(Value::as_object_mut) {
            Some(table) => table.extend([entry]),
            None => set(root, parent, Map::from_iter([entry]).into()),
        }
    }
}
