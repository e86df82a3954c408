//! Loads the layers of a configuration into a validated one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::Warning;
use super::checker::Checker;
use super::config_digest::LoadedDigests;
use super::cores::DefaultShards;
use super::errors::{ConfigError, ConfigErrors, Report};
use super::files::{ConfigFiles, ConfigTexts};
use super::layers::Layers;
use super::origins::{Origin, Origins};
use super::role::Role;
use super::sections::renewal::ReplacedCertificates;
use super::sections::{self, NodeConfig, ROOT};
use super::settings::Settings;
use super::sharing::{self, Sharing};
use super::show::InDeclaredOrder;
use super::snapshot::{SavedSnapshot, SharedFiles};
use super::spec::NodeSpec;
use super::tolerance::LostFile;
use super::{annotate, environment, http_proxy, include};

/// The sources of a configuration. Each can be absent, but not all of them.
///
/// Later layers override earlier ones, key by key:
///
/// 1. the file (`--config FILE`), and above it the files that it includes, in their order;
/// 2. the environment: `MESH__QUIC__LISTEN` is `quic.listen`, `MESH__NAME` is `name`;
/// 3. `--set quic.listen=127.0.0.1:7443`;
/// 4. dedicated flags: `--join`, `--allow`, `--role`.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// `--role`, which overrides all other sources.
    pub role: Option<Role>,
    /// `--join`: the key `join`, a file of `mesh certs bundle`. Relative to the working directory.
    pub join: Option<PathBuf>,
    /// `--allow`: the key `agent.allow`, unless empty.
    pub allow: Vec<String>,
    /// `--config`: a file of at most 8 MiB, in TOML, or in YAML or JSON if its name has such an ending. Paths in it
    /// are relative to its directory.
    pub file: Option<PathBuf>,
    /// A config file that counts as empty while it does not exist, whether it is `file` or included.
    #[doc(hidden)]
    pub optional_file: Option<PathBuf>,
    /// The environment: variables with the prefix `MESH__`, and those that name an HTTP proxy. Paths in
    /// them are relative to the working directory.
    pub env: Vec<(String, String)>,
    /// `--set KEY=VALUE`, in order. Paths in them are relative to the working directory.
    pub set: Vec<(String, String)>,
}

/// The settings that the sources result in. [`Loaded`](super::Loaded) is its public form.
#[derive(Debug, Clone)]
pub struct Resolved {
    pub settings: Settings,
    /// See [`Loaded::warnings`](super::Loaded::warnings).
    pub warnings: Vec<Warning>,
    /// See [`Loaded::files`](super::Loaded::files).
    pub files: Vec<PathBuf>,
    pub texts: ConfigTexts,
    pub effective: EffectiveConfig,
    /// The errors despite which an agent starts. Only [`load_at_start`] returns settings with errors.
    pub tolerated: Option<ConfigErrors>,
}

/// The value of every key, with its origin. [`Loaded`](super::Loaded) documents the methods.
#[derive(Debug, Clone)]
pub struct EffectiveConfig {
    values: Value,
    origins: Origins,
    /// Where the HTTP proxy is from, if there is one.
    http_proxy_origin: Option<String>,
}

impl EffectiveConfig {
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(&InDeclaredOrder(&ROOT, &self.values))
    }

    pub fn to_annotated_toml(&self) -> Result<String, toml::ser::Error> {
        let text = self.to_toml()?;
        Ok(annotate::annotated(&text, |key| self.origin(key)))
    }

    pub fn to_json(&self) -> Result<Value, toml::ser::Error> {
        let origins: BTreeMap<String, Origin> = annotate::values(&self.to_toml()?)
            .into_iter()
            .map(|(key, _)| (key.clone(), self.origin(&key)))
            .collect();
        Ok(json!({ "config": InDeclaredOrder(&ROOT, &self.values), "origins": origins }))
    }

    fn origin(&self, key: &str) -> Origin {
        if let Some(origin) = self.origins.written(key) {
            return origin;
        }
        if let Some(variable) = &self.http_proxy_origin
            && key == &**http_proxy::KEY
        {
            return Origin::Environment {
                variable: variable.clone(),
            };
        }
        let joined = self.values["join"].is_string();
        match key {
            "name" | "cluster" => Origin::Certificate,
            "role" | "agent.proxies" | "proxy.peers" if joined => Origin::Join,
            _ => Origin::Default,
        }
    }
}

/// Reads and merges all layers, and validates the result. Returns the errors of all layers at once.
pub fn resolve(sources: &Sources) -> Result<Resolved, ConfigErrors> {
    load_at(sources, unix_time())
}

/// As [`resolve`], but a node without `state_dir` gets its [default one](crate::DefaultStateDir).
pub fn resolve_with_default_state(sources: &Sources) -> Result<Resolved, ConfigErrors> {
    load_layers(sources, &ConfigFiles::Disk, unix_time(), |check| {
        check.has_default_state = true;
    })
}

/// As [`resolve_with_default_state`], for the binary, whose defaults follow the cores and the memory limit. It reads the config files of
/// `files`, for a node that has renewed the certificates in `replaced`.
pub fn load_from(
    sources: &Sources,
    files: &ConfigFiles,
    replaced: ReplacedCertificates,
) -> Result<Resolved, ConfigErrors> {
    load_layers(sources, files, unix_time(), |check| {
        check.replaced = replaced;
        follow_host(check);
    })
}

/// As [`load_from`], for a running node. It continues without the files of `[sso]` that are deleted or empty, because a
/// rejected reload would keep their keys and secrets in use.
pub fn load_at_reload(
    sources: &Sources,
    files: &ConfigFiles,
    replaced: &ReplacedCertificates,
) -> Result<Resolved, ConfigErrors> {
    let load = |omitted: &[String]| {
        let mut checked = check_layers(sources, files, unix_time(), omitted, |check| {
            check.replaced.clone_from(replaced);
            follow_host(check);
        });
        checked.report.refuse_tolerable();
        checked
    };
    let written = load(&[]);
    let lost = &written.report.lost_files;
    if lost.is_empty() {
        return into_resolved(written);
    }
    let omitted: Vec<String> = lost.iter().flat_map(LostFile::omitted_keys).collect();
    let mut reduced = load(&omitted);
    // The node must notice when they return.
    let watched = written.report.files.iter().cloned();
    reduced.report.files.extend(watched);
    let warnings = lost.iter().map(|file| Warning::from(file.warning()));
    reduced.warnings.extend(warnings);
    into_resolved(reduced).or_else(|_| into_resolved(written))
}

/// As [`load_from`], for a node that starts. An agent gets its settings despite tolerable errors.
pub fn load_at_start(sources: &Sources) -> Result<Resolved, ConfigErrors> {
    load_tolerantly(sources, unix_time(), follow_host)
}

fn follow_host(check: &mut Checker<'_>) {
    check.has_default_state = true;
    check.has_digest = true;
    check.proxy_shards = || DefaultShards::of_host().count;
    check.memory_limit_bytes = mesh_io::memory::limit_bytes();
}

/// Returns the config of an agent that can start once the clock has reached the validity of its certificates.
pub fn load_future_agent(sources: &Sources) -> Option<Resolved> {
    let loaded = load_tolerantly(sources, unix_time(), |check| {
        check.accepts_future = true;
        follow_host(check);
    });
    loaded
        .ok()
        .filter(|it| it.settings.credentials().identity().kind == certs::Kind::Agent)
}

/// Returns the settings of a config whose only error is that the node's certificate has expired.
pub fn load_expired(sources: &Sources) -> Option<Settings> {
    let now = unix_time();
    let loaded = load_tolerantly(sources, now, |check| {
        check.accepts_expired = true;
        check.has_default_state = true;
    });
    Some(loaded.ok()?.settings).filter(|settings| now > settings.credentials().not_after())
}

/// The result of [`check_without_files`] for a config without errors.
#[derive(Debug)]
pub struct PartialCheck {
    pub warnings: Vec<Warning>,
    /// The missing files, one line each, with place and key.
    pub unchecked: Vec<String>,
}

/// Checks a config on a host that lacks keys, or other files that it names. Skips the rules that need those files.
pub fn check_without_files(sources: &Sources) -> Result<PartialCheck, ConfigErrors> {
    let checked = check_layers(
        sources,
        &ConfigFiles::OtherHost,
        unix_time(),
        &[],
        |check| {
            check.has_default_state = true;
        },
    );
    let mut report = checked.report;
    report.refuse_tolerable();
    if !report.errors.is_empty() || (checked.spec.is_none() && report.unchecked.is_empty()) {
        return Err(report.into_errors().and(checked.misspelt));
    }
    report
        .unchecked
        .sort_by(|(first, _), (second, _)| first.order().cmp(&second.order()));
    Ok(PartialCheck {
        warnings: checked.warnings,
        unchecked: report.unchecked.into_iter().map(|(_, line)| line).collect(),
    })
}

fn unix_time() -> i64 {
    let now = certs::system_time()
        .current_time()
        .map_or(0, |time| time.as_secs());
    i64::try_from(now).unwrap_or(i64::MAX)
}

/// As [`resolve`], with the current time in Unix seconds.
pub(super) fn load_at(sources: &Sources, now: i64) -> Result<Resolved, ConfigErrors> {
    load_layers(sources, &ConfigFiles::Disk, now, |_| {})
}

/// Returns the merged values, their origins, the findings, and the texts of the node's own files.
pub(super) fn merge_layers(
    sources: &Sources,
    files: &ConfigFiles,
    copy: Option<&SharedFiles>,
    omitted: &[String],
) -> (Value, Origins, Report, ConfigTexts) {
    let mut layers = Layers::with_optional_file(sources.optional_file.clone());
    let main = sources.file.as_deref();
    let texts = main.map(|path| layers.files(&path.into(), files));
    if let Some(copy) = copy {
        layers.copy(copy);
    }
    layers.end_files();
    let mut variables: Vec<_> = sources.env.iter().collect();
    variables.sort();
    for (name, value) in variables {
        layers.variable(name, value);
    }
    for (key, value) in &sources.set {
        layers.set_flag(key, value);
    }
    if let Some(path) = &sources.join {
        layers.dedicated_flag("--join", "join", path.display().to_string());
    }
    if !sources.allow.is_empty() {
        layers.dedicated_flag("--allow", "agent.allow", sources.allow.clone());
    }
    if let Some(role) = sources.role {
        layers.dedicated_flag("--role", "role", role.as_str());
    }
    let (values, origins, report) = layers.merge(omitted);
    (values, origins, report, texts.unwrap_or_default())
}

fn load_layers(
    sources: &Sources,
    files: &ConfigFiles,
    now: i64,
    prepare: impl FnOnce(&mut Checker<'_>),
) -> Result<Resolved, ConfigErrors> {
    let mut checked = check_layers(sources, files, now, &[], prepare);
    checked.report.refuse_tolerable();
    into_resolved(checked)
}

fn load_tolerantly(
    sources: &Sources,
    now: i64,
    prepare: impl Fn(&mut Checker<'_>),
) -> Result<Resolved, ConfigErrors> {
    let check =
        |omitted: &[String]| check_layers(sources, &ConfigFiles::Disk, now, omitted, &prepare);
    let written = check(&[]);
    if written.report.tolerable.is_empty() {
        return into_resolved(written);
    }
    let mut report = written.report.clone();
    report.refuse_tolerable();
    let errors = report.into_errors().and(written.misspelt.clone());
    // Other keys may need an omitted one.
    let loaded =
        into_resolved(check(&written.report.omitted_keys())).or_else(|_| into_resolved(written));
    match loaded {
        Ok(mut loaded) if matches!(loaded.settings.0.base, NodeConfig::Agent(_)) => {
            // The correction may be in a file that only an omitted key names.
            loaded.files.extend_from_slice(errors.files());
            loaded.files.sort();
            loaded.files.dedup();
            loaded.tolerated = Some(errors);
            Ok(loaded)
        }
        Ok(_) | Err(_) => Err(errors),
    }
}

fn into_resolved(checked: CheckedLayers) -> Result<Resolved, ConfigErrors> {
    let report = checked.report;
    let Some(spec) = checked.spec.filter(|_| report.errors.is_empty()) else {
        // A misspelt variable may be the reason for a missing value.
        return Err(report.into_errors().and(checked.misspelt));
    };
    let mut warnings = checked.warnings;
    if let NodeConfig::Proxy(proxy) = &spec.base {
        warnings.extend(spec.sharing.warnings(proxy));
    }
    let http_proxy = spec.transport.http_proxy.as_ref();
    let http_proxy_origin = http_proxy.map(|proxy| proxy.origin().to_owned());
    let settings = Settings(spec);
    // A node checks its settings again when it starts. Every test that loads a valid config shows that they pass.
    #[cfg(any(test, mesh_fuzz))]
    assert_eq!(settings.check(), Ok(()));
    Ok(Resolved {
        effective: EffectiveConfig {
            values: checked.values,
            origins: checked.origins,
            http_proxy_origin,
        },
        settings,
        warnings,
        files: report.files.into_iter().collect(),
        texts: checked.texts,
        tolerated: None,
    })
}

/// The merged layers, and the findings of all checks.
struct CheckedLayers {
    /// Valid only if the report has no errors.
    spec: Option<NodeSpec<NodeConfig>>,
    values: Value,
    origins: Origins,
    texts: ConfigTexts,
    report: Report,
    warnings: Vec<Warning>,
    /// The variables that are ignored. They are among the warnings too.
    misspelt: Vec<ConfigError>,
}

fn check_layers(
    sources: &Sources,
    files: &ConfigFiles,
    now: i64,
    omitted: &[String],
    prepare: impl FnOnce(&mut Checker<'_>),
) -> CheckedLayers {
    let (mut values, mut origins, mut report, mut texts) =
        merge_layers(sources, files, None, omitted);
    let proxy = &values["proxy"];
    let state_dir = proxy["follow"].as_str().and(proxy["state_dir"].as_str());
    let saved = state_dir.map(|dir| SavedSnapshot::path(&origins.resolve("proxy.state_dir", dir)));
    let copy = saved
        .as_deref()
        .and_then(|file| sharing::read_saved(file)?.copy);
    if copy.is_some() {
        (values, origins, report, texts) = merge_layers(sources, files, copy.as_deref(), omitted);
    }
    report.files.extend(saved);

    let mut check = Checker::new(values, &origins, &mut report, now);
    check.report_placeholders();
    check.files = files.clone();
    check.main_file = origins.file.as_deref().map(Path::to_owned);
    prepare(&mut check);
    check.begin_sharing(copy);
    let mut spec = sections::read(&mut check);
    if let Some(spec) = &mut spec
        && let NodeConfig::Proxy(proxy) = &spec.base
    {
        spec.sharing = Sharing::of(&mut check, proxy, sources, &texts);
    }
    let ignored_variable = spec
        .as_mut()
        .and_then(|spec| spec.transport.apply_variables(&mut check, &sources.env));
    include::check_unread(&mut check);
    if let Some(spec) = &mut spec {
        spec.loaded_digests = check.has_digest.then(|| LoadedDigests::of(&check));
    }
    let (values, mut warnings) = check.finish();
    warnings.extend(report.tolerate_copy().into_iter().map(Warning::from));
    let misspelt = environment::misspelt(&sources.env);
    warnings.extend(
        misspelt
            .iter()
            .map(|error| Warning::from(error.to_string())),
    );
    warnings.extend(ignored_variable.map(Warning::from));
    CheckedLayers {
        spec,
        values,
        origins,
        texts,
        report,
        warnings,
        misspelt,
    }
}
