//! `proxy.serve_config` and `proxy.follow` during a load: collects the files of a source, and combines those of a
//! follower with a copy of them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use super::checker::Checker;
use super::errors::{ConfigError, ConfigErrors, Place, Report, Warning};
use super::files::{ConfigFiles, ConfigTexts};
use super::input::{self, Unreadable};
use super::load::{Sources, merge_layers};
use super::origins::Origins;
use super::snapshot::{
    COPY_DIR, SNAPSHOT_BYTES_MAX, SavedSnapshot, SharedFiles, name_in_copy, name_within,
};
use super::units::format_size;
use super::{AuthFiles, DenyEntry, ProxyConfig, ProxySpec, sections};
use crate::full_key::{FullKey, key};
use mesh_proto::name::Cluster;
use mesh_proto::remedy::{Format, Remedy};

pub(super) const SERVE_KEY: &FullKey = &key!(proxy.serve_config);
pub(super) const FOLLOW_KEY: &FullKey = &key!(proxy.follow);

/// The limit for the texts of a snapshot, in bytes. JSON may double them.
const TEXTS_BYTES_MAX: usize = 24 << 20;

const OUTSIDE: &str =
    "names a file outside the directory of proxy.serve_config, which followers do not get";
const OUTSIDE_REMEDY: &str =
    "at the source, put the file or a link to it into that directory, and name it without \"..\"";
const WITHHELD: &str = "has a private key, which followers do not get";

fn withheld_remedy() -> Remedy {
    Remedy::from("set ")
        .entry("proxy.share_acme_keys", true)
        .then(" at the source and at each follower")
}

/// The part of a proxy's settings that comes from `proxy.serve_config` or `proxy.follow`.
#[derive(Debug, Clone, Default)]
pub struct Sharing {
    /// The files that a source offers, or the copy with which the settings of a follower were loaded.
    pub files: Option<Arc<SharedFiles>>,
    /// At a source, the errors that each follower would report.
    pub obstacles: Vec<ConfigError>,
    /// After [`ProxySpec::with_copy`], the warnings about the errors despite which the copy applies.
    pub tolerated: Vec<String>,
    /// At a source, `files` before `removals`.
    pub(super) loaded: Option<Arc<SharedFiles>>,
    /// The proxy's own files of tokens and authorities, if they have lost entries since the load.
    pub removals: Arc<AuthFiles>,
    pub(super) own: Option<Arc<OwnFiles>>,
}

/// What a follower has loaded besides its copy. A new snapshot thus needs neither its disk nor valid files on it.
pub(super) struct OwnFiles {
    sources: Sources,
    configs: ConfigTexts,
    named: BTreeMap<PathBuf, Arc<str>>,
}

impl fmt::Debug for OwnFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnFiles").finish_non_exhaustive()
    }
}

/// The files that the keys of one load name.
#[derive(Default)]
pub(super) struct NamedFiles {
    copy: Option<Arc<SharedFiles>>,
    /// Only sources and followers need `paths` and `texts`.
    is_recorded: bool,
    /// `texts` replaces the disk.
    is_repeated: bool,
    /// By their keys.
    paths: Vec<(String, PathBuf)>,
    texts: BTreeMap<PathBuf, Arc<str>>,
}

impl NamedFiles {
    /// Returns `None` if the file is to be read from the disk.
    pub(super) fn in_memory(&self, path: &Path) -> Option<Result<&str, Unreadable>> {
        match self.copy.as_ref().zip(name_in_copy(path)) {
            Some((copy, name)) => Some(copy.read(&name)),
            None if self.is_repeated => {
                Some(self.texts.get(path).map(|it| &**it).ok_or(Unreadable {
                    what: "was not read by the last reload".into(),
                    remedy: Some("reload this proxy".into()),
                }))
            }
            None => None,
        }
    }

    pub(super) fn record(&mut self, path: &Path, content: &[u8]) {
        if self.is_recorded {
            self.texts
                .insert(path.to_owned(), String::from_utf8_lossy(content).into());
        }
    }
}

impl SharedFiles {
    pub(super) fn read(&self, name: &str) -> Result<&str, Unreadable> {
        self.texts.get(name).map(String::as_str).ok_or_else(|| {
            let (what, remedy) = match self.withheld.iter().any(|it| it == name) {
                true => (WITHHELD, withheld_remedy()),
                false => (
                    "is not in the snapshot",
                    Remedy::from("run ")
                        .command("config check")
                        .then(" at the source"),
                ),
            };
            Unreadable {
                what: what.into(),
                remedy: Some(remedy),
            }
        })
    }
}

impl Checker<'_> {
    /// Prepares a load whose layers include `copy`.
    pub(super) fn begin_sharing(&mut self, copy: Option<Arc<SharedFiles>>) {
        self.named.is_recorded = self.is_set(SERVE_KEY) || self.is_set(FOLLOW_KEY);
        if let Some(copy) = &copy {
            for (key, is_strict) in [
                (key!(proxy.dial_needs_grant), copy.dial_needs_grant),
                (key!(proxy.read_needs_grant), copy.read_needs_grant),
            ] {
                if is_strict {
                    self.replace(&key, true.into());
                }
            }
        }
        self.named.copy = copy;
    }

    /// Returns the entries that version 0.6.0 has written into a follower's join file. Once the follower has a copy, it
    /// has also received the cluster's list, so only those that may cover a proxy remain.
    pub(super) fn first_contact_denials(&mut self, cluster: &Cluster) -> Vec<DenyEntry> {
        let mut entries = std::mem::take(&mut self.join_denials);
        entries.retain(|entry| {
            self.is_set(FOLLOW_KEY)
                && (self.named.copy.is_none() || entry.may_cover_proxy_of(cluster))
        });
        entries
    }

    /// Whether a follower has `key` from its source, which has checked it by the rules of its own version.
    pub(super) fn is_from_snapshot(&self, key: &FullKey) -> bool {
        let is_copied = |file: &Path| file.starts_with(COPY_DIR);
        self.assumes_snapshot
            || (self.named.copy.is_some() && is_in(&self.origins.find(key).0, &is_copied))
    }

    /// Whether `key` is from a snapshot, or from a file in `served`, the directory of a source.
    pub(super) fn is_shared(&self, key: &FullKey, served: Option<&Path>) -> bool {
        match served {
            Some(directory) => is_in(&self.origins.find(key).0, &|file| {
                is_inside(directory, file)
            }),
            None => self.is_from_snapshot(key),
        }
    }

    /// Records a resolved path. If a file of the copy names it, returns its place in the copy.
    pub(super) fn confine(&mut self, key: &FullKey, path: PathBuf) -> Option<PathBuf> {
        if let Some(copy) = &self.named.copy
            && self.is_from_snapshot(key)
        {
            return match name_in_copy(&path).or_else(|| name_within(&copy.directory, &path)) {
                Some(name) => Some(Path::new(COPY_DIR).join(name)),
                None => self.reject(key, OUTSIDE, OUTSIDE_REMEDY),
            };
        }
        if self.named.is_recorded {
            self.named.paths.push((key.to_string(), path.clone()));
        }
        Some(path)
    }
}

fn is_inside(directory: &Path, path: &Path) -> bool {
    absolute(directory)
        .is_ok_and(|directory| absolute(path).is_ok_and(|path| path.starts_with(directory)))
}

fn is_in(place: &Place, is_shared: &dyn Fn(&Path) -> bool) -> bool {
    matches!(place, Place::File { path, .. } if is_shared(path))
}

/// Reports the keys in shared files that only the own config of a proxy may set.
pub(super) fn check_keys(
    origins: &Origins,
    is_shared: &dyn Fn(&Path) -> bool,
    report: &mut Report,
) {
    for location in origins.all() {
        let key = location.key.as_str();
        // Inner keys are covered by the error of their table or list.
        let is_checked = !key
            .strip_prefix("proxy.")
            .unwrap_or(key)
            .contains(['.', '[']);
        let may_travel = matches!(
            key,
            "grant"
                | "sets"
                | "site"
                | "ingress"
                | "proxy"
                | "proxy.dial_needs_grant"
                | "proxy.read_needs_grant"
        );
        if is_checked && !may_travel && is_in(&location.place, is_shared) {
            report.error(
                location.place.clone(),
                key,
                "cannot be set for followers, which take only grants, sets, sites and ingresses",
                "at the source, move it to a file outside the directory of proxy.serve_config",
            );
        }
    }
}

/// A damaged file counts as absent, so that the proxy can start and replace it.
pub(super) fn read_saved(file: &Path) -> Option<SavedSnapshot> {
    SavedSnapshot::from_json(&input::read_bounded(file, SNAPSHOT_BYTES_MAX as u64).ok()?).ok()
}

/// Compares two config files without `[proxy]`, whose keys a new source may need to make stricter.
fn has_same_tables(first: &str, second: &str) -> bool {
    let parse = |text: &str| {
        let mut table = toml::from_str::<toml::Table>(text).ok()?;
        table.remove("proxy");
        Some(table)
    };
    parse(first).is_some_and(|table| Some(table) == parse(second))
}

impl Sharing {
    /// Ends the load of a proxy's config.
    pub(super) fn of(
        check: &mut Checker<'_>,
        proxy: &ProxyConfig,
        sources: &Sources,
        configs: &ConfigTexts,
    ) -> Self {
        let named = std::mem::take(&mut check.named);
        if let Some(directory) = &proxy.serve_config {
            let files = SharedFiles {
                directory: absolute(directory).unwrap_or_default(),
                dial_needs_grant: proxy.dial_needs_grant,
                read_needs_grant: proxy.read_needs_grant,
                ..SharedFiles::default()
            };
            return Self::collect(check, files, configs, &named, proxy.share_acme_keys);
        }
        if proxy.follow.as_ref() == Some(&proxy.common.name) {
            check.error(
                FOLLOW_KEY,
                "names this proxy itself",
                "name the proxy that has proxy.serve_config",
            );
        }
        let own = proxy.follow.is_some().then(|| OwnFiles {
            sources: sources.clone(),
            configs: configs.clone(),
            named: named.texts,
        });
        Self {
            files: named.copy,
            own: own.map(Arc::new),
            ..Self::default()
        }
    }

    /// Returns the obstacles as warnings, if the source has followers.
    pub(super) fn warnings(&self, proxy: &ProxyConfig) -> Vec<Warning> {
        let state_dir = proxy
            .state_dir
            .as_deref()
            .filter(|_| !self.obstacles.is_empty());
        let saved = state_dir.and_then(|dir| read_saved(&SavedSnapshot::path(dir)));
        let has_followers = saved.is_some_and(|it| !it.followers.is_empty());
        self.obstacles
            .iter()
            .filter(|_| has_followers)
            .map(|it| it.to_string().into())
            .collect()
    }

    fn collect(
        check: &mut Checker<'_>,
        mut files: SharedFiles,
        configs: &ConfigTexts,
        named: &NamedFiles,
        shares_keys: bool,
    ) -> Self {
        let origins = check.origins;
        let is_inside = |path: &Path| is_inside(&files.directory, path);
        if origins.file.as_deref().is_some_and(is_inside)
            || !origins.includes.iter().any(|it| is_inside(it))
        {
            let remedy = "name a directory as `include` does, and keep the main config outside it";
            check.error(SERVE_KEY, "is not a directory of included files", remedy);
        }
        let mut shared = BTreeSet::new();
        let mut obstacles = Report::default();
        for path in &origins.included {
            if let Some((name, text)) = files.name_at_source(path).zip(configs.get(path)) {
                let format = check.format_of(path);
                if format != Format::Toml {
                    let what = format!(
                        "{} is {}, but followers read only TOML",
                        path.display(),
                        format.name()
                    );
                    let remedy = "write it in TOML, or move it out of this directory";
                    check.error(SERVE_KEY, what, remedy);
                }
                shared.insert(path.as_path());
                files.configs.push(name.clone());
                files.texts.insert(name, text.to_string());
            }
        }
        let is_shared = |file: &Path| shared.contains(file);
        check_keys(origins, &is_shared, &mut obstacles);
        for (key, path) in &named.paths {
            let (place, key) = origins.find(key);
            let may_travel = key.starts_with("site[") || key.starts_with("ingress[");
            let Some(text) = named
                .texts
                .get(path)
                .filter(|_| may_travel && is_in(&place, &is_shared))
            else {
                continue;
            };
            let Some(name) = files.name_at_source(path) else {
                obstacles.error(place, &key, OUTSIDE, OUTSIDE_REMEDY);
                continue;
            };
            if let Entry::Vacant(entry) = files.texts.entry(name) {
                let name = entry.key();
                if !shares_keys && mesh_io::message::has_pem_key(text) {
                    obstacles.error(place, &key, format!("{name} {WITHHELD}"), withheld_remedy());
                }
                entry.insert(text.to_string());
            }
        }
        if files.texts.values().map(String::len).sum::<usize>() > TEXTS_BYTES_MAX {
            let what = format!(
                "has files of more than {}",
                format_size(TEXTS_BYTES_MAX as u64)
            );
            check.error(
                SERVE_KEY,
                what,
                "remove some, or copy the files to each proxy instead",
            );
        }
        let files = Some(Arc::new(if shares_keys {
            files
        } else {
            files.without_keys()
        }));
        Self {
            loaded: files.clone(),
            files,
            obstacles: obstacles.errors,
            ..Self::default()
        }
    }
}

impl ProxySpec {
    /// Whether the files of a source give the access of `copy`, which this proxy had as a follower.
    pub fn continues_copy(&self, copy: &SharedFiles) -> bool {
        let Some(files) = &self.sharing.files else {
            return false;
        };
        let auth_names: BTreeSet<String> = self
            .auth_files()
            .iter()
            .filter_map(|file| files.name_at_source(file.path()))
            .collect();
        let is_same = |name: &String| {
            let Some((own, copied)) = files.texts.get(name).zip(copy.texts.get(name)) else {
                return false;
            };
            // Another program may renew the certificates and keys of sites on this host.
            let is_renewable = copied.starts_with("-----BEGIN ") && !auth_names.contains(name);
            own == copied
                || is_renewable
                || (copy.configs.contains(name) && has_same_tables(own, copied))
        };
        (files.dial_needs_grant || !copy.dial_needs_grant)
            && copy.configs.iter().chain(files.texts.keys()).all(is_same)
    }

    /// Returns the settings of a follower with another copy. It reads no file. `now` is in Unix seconds.
    pub fn with_copy(&self, copy: &Arc<SharedFiles>, now: i64) -> Result<Self, ConfigErrors> {
        let Some(own) = &self.sharing.own else {
            let mut report = Report::default();
            let remedy = "start the node with the result of Loaded::into_settings";
            report.error(
                Place::Nowhere,
                FOLLOW_KEY,
                "needs all settings of the config",
                remedy,
            );
            return Err(report.into_errors());
        };
        let configs = ConfigFiles::Previous(own.configs.clone());
        let (values, origins, mut report, _) =
            merge_layers(&own.sources, &configs, Some(copy), &[]);
        let mut combined = self.clone();
        let mut check = Checker::new(values, &origins, &mut report, now);
        check.report_placeholders();
        check.begin_sharing(Some(copy.clone()));
        (check.named.texts, check.named.is_repeated) = (own.named.clone(), true);
        let read = sections::read_access(&mut check, self);
        let digests = self.loaded_digests.map(|own| own.with_snapshot(&check));
        let Some(read) = read.filter(|_| report.errors.is_empty()) else {
            return Err(report.into_errors());
        };
        combined.take_access(&read);
        combined.loaded_digests = digests;
        // An embedding program may have set it.
        let before = self.sharing.files.as_deref();
        combined.base.dial_needs_grant |=
            self.dial_needs_grant && !before.is_some_and(|it| it.dial_needs_grant);
        combined.sharing.files = Some(copy.clone());
        combined.sharing.tolerated = report.tolerate_copy();
        Ok(combined)
    }

    /// Takes all settings that a snapshot can change.
    pub fn take_access(&mut self, other: &Self) {
        self.base.ingresses.clone_from(&other.ingresses);
        self.sites = other.sites.clone();
        self.sets = other.sets.clone();
        self.grant_origins = other.grant_origins.clone();
        self.base.grants.clone_from(&other.grants);
        self.base.expected_agents.clone_from(&other.expected_agents);
        self.base.dial_needs_grant = other.dial_needs_grant;
        self.base.read_needs_grant = other.read_needs_grant;
        let digests = self.loaded_digests.zip(other.loaded_digests);
        self.loaded_digests = digests.map(|(own, other)| own.with_shared_of(other));
    }
}
