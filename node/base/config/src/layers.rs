//! The layers of a configuration, lowest first, and how they are merged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::config::{Config, ConfigError as MergeError, Map, Source, Value, ValueKind};

use super::environment::{self, ENV_PREFIX};
use super::errors::{Place, Report, quoted};
use super::files::{ConfigFiles, ConfigTexts, is_same_place};
use super::include::Listing;
use super::input::{self, Unreadable};
use super::key::full_key;
use super::origins::{Origins, SourceLocation};
use super::parse::{self, Step};
use super::sharing;
use super::snapshot::{COPY_DIR, SharedFiles};
use super::syntax::{BACKSLASH_REMEDY, escaped_separator, has_escaped_separator};

/// The most entries of a list that can be set by index, as in `ingress[3].listen`.
const INDEX_MAX: usize = 255;

/// The most steps of a key.
const STEPS_MAX: usize = 8;

/// One layer, for the `config` crate.
#[derive(Debug, Clone)]
struct Layer(Map<String, Value>);

impl Source for Layer {
    fn clone_into_box(&self) -> Box<dyn Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<Map<String, Value>, MergeError> {
        Ok(self.0.clone())
    }
}

/// The layers that were read, lowest first.
#[derive(Debug, Default)]
pub(super) struct Layers {
    layers: Vec<Layer>,
    /// The lists of tables in the files that were read, by name. They become one layer above the files.
    lists: Map<String, Value>,
    texts: BTreeMap<PathBuf, Arc<str>>,
    /// See [`Sources::optional_file`](crate::Sources::optional_file).
    optional_file: Option<PathBuf>,
    origins: Origins,
    report: Report,
}

impl Layers {
    pub(super) fn with_optional_file(optional_file: Option<PathBuf>) -> Self {
        Self {
            optional_file,
            ..Self::default()
        }
    }

    /// Adds the file of `--config`, and above it the files that it includes. Returns their texts.
    pub(super) fn files(&mut self, main: &Arc<Path>, source: &ConfigFiles) -> ConfigTexts {
        self.origins.file = Some(main.clone());
        let dir = main.parent().unwrap_or(Path::new(""));
        for (SourceLocation { place, key }, text) in self.file(main, source) {
            if has_escaped_separator(&text) {
                self.report.incomplete = true;
                let what = escaped_separator(&text);
                self.report.error(place, &key, what, BACKSLASH_REMEDY);
                continue;
            }
            // A relative one belongs to the files under check, so its absence is a mistake.
            let may_be_missing = source.may_be_missing() && Path::new(&text).has_root();
            let path = dir.join(text);
            self.report.files.insert(path.clone());
            if may_be_missing && input::exists(&path) == Some(false) {
                self.report.incomplete = true;
                let what = format!("{} does not exist", path.display());
                self.report.skip_file(place, &key, &what);
                continue;
            }
            let files = source.included(&path).unwrap_or_else(|(what, remedy)| {
                if self.is_absent_optional_file(&path) {
                    return Listing::of(vec![path.clone()]);
                }
                self.report.incomplete = true;
                let what = format!("{} {what}", path.display());
                self.report.error(place, &key, what, remedy);
                Listing::default()
            });
            self.origins.includes.push(path);
            self.origins.included.extend_from_slice(&files.included);
            self.origins.unread.extend(files.unread);
            for file in files.included {
                if let Some((nested, _)) = self.file(&file.into(), source).into_iter().next() {
                    let what = "is not allowed in an included file";
                    let remedy = format!("name all files in {}", main.display());
                    self.report.error(nested.place, "include", what, remedy);
                }
            }
        }
        ConfigTexts(Arc::new(std::mem::take(&mut self.texts)))
    }

    /// Adds the config files of a follower's copy below its own files. Their tables follow its own in each list.
    pub(super) fn copy(&mut self, copy: &SharedFiles) {
        let own = std::mem::take(&mut self.layers);
        for name in &copy.configs {
            let path = Arc::from(Path::new(COPY_DIR).join(name));
            match copy.read(name) {
                Ok(text) => drop(self.text(&path, text)),
                Err(Unreadable { what, remedy }) => {
                    let place = Place::File { path, line: None };
                    self.report
                        .error(place, "", what, remedy.unwrap_or_default());
                }
            }
        }
        self.layers.extend(own);
        sharing::check_keys(
            &self.origins,
            &|file| file.starts_with(COPY_DIR),
            &mut self.report,
        );
    }

    /// Adds the lists of tables of all files.
    pub(super) fn end_files(&mut self) {
        self.layers.push(Layer(std::mem::take(&mut self.lists)));
    }

    /// Adds one file. Returns the entries of its `include`, each with its place.
    fn file(&mut self, path: &Arc<Path>, source: &ConfigFiles) -> Vec<(SourceLocation, String)> {
        self.report.files.insert(path.to_path_buf());
        let text = match source.read(path) {
            Ok(text) => text,
            Err(_) if self.is_absent_optional_file(path) => {
                // No message may refer to it as the config.
                self.origins.file.take_if(|main| *main == *path);
                Arc::from("")
            }
            Err(Unreadable { what, remedy }) => {
                let place = Place::File {
                    path: path.clone(),
                    line: None,
                };
                let remedy = remedy.unwrap_or_else(|| {
                    if self.origins.file.as_ref() == Some(path) {
                        "check the path given with --config".into()
                    } else {
                        "check this included file and its permissions".into()
                    }
                });
                self.report.incomplete = true;
                self.report.error(place, "", what, remedy);
                return Vec::new();
            }
        };
        self.texts.insert(path.to_path_buf(), text.clone());
        self.text(path, &text)
    }

    fn is_absent_optional_file(&self, path: &Path) -> bool {
        self.optional_file.as_deref().is_some_and(|optional| {
            input::exists(path) == Some(false) && is_same_place(path, optional)
        })
    }

    /// As [`Self::file`], for its text.
    fn text(&mut self, path: &Arc<Path>, text: &str) -> Vec<(SourceLocation, String)> {
        let mut layer = parse::file(path, text, &mut self.origins, &mut self.report);
        let included = match layer.remove("include") {
            Some(Value {
                kind: ValueKind::Array(list),
                ..
            }) => list,
            single => Vec::from_iter(single),
        };
        for (name, value) in &mut layer {
            if let ValueKind::Table(_) = value.kind {
                self.origins.record_section(name, value);
            } else if let ValueKind::Array(list) = &mut value.kind {
                // Merging replaces lists. Services, ingresses and the like are appended to those of
                // earlier files, so that each can have a file of its own.
                let mut entries = std::mem::take(list);
                let all = self
                    .lists
                    .entry(name.clone())
                    .or_insert_with(|| value.clone());
                if let ValueKind::Array(all) = &mut all.kind {
                    all.append(&mut entries);
                }
            }
        }
        self.layers.push(Layer(layer));
        included
            .into_iter()
            .filter_map(|entry| Some((self.origins.location(&entry)?, entry.into_string().ok()?)))
            .collect()
    }

    /// Adds an environment variable.
    pub(super) fn variable(&mut self, name: &str, value: &str) {
        let Some(key) = name.strip_prefix(ENV_PREFIX) else {
            return;
        };
        let place = Place::Env(name.to_owned());
        let steps: Option<Vec<Step>> = key.split("__").map(variable_step).collect();
        let remedy = match (steps.as_deref(), environment::meant(name)) {
            // A single underscore between section and key.
            (Some([_]), Some(meant)) => format!("write {meant}"),
            (Some(steps @ [Step::Key(_), ..]), _) if steps.len() <= STEPS_MAX => {
                return self.assign(steps, value, place);
            }
            _ => "write MESH__SECTION__KEY, as in MESH__QUIC__LISTEN, or remove it".into(),
        };
        self.report.error(place, "", "names no key", remedy);
    }

    /// Adds `--set KEY=VALUE`.
    pub(super) fn set_flag(&mut self, key: &str, value: &str) {
        let remedy = "write --set KEY=VALUE, as in --set quic.listen=127.0.0.1:7443";
        match flag_steps(key) {
            Some(steps) => self.assign(&steps, value, Place::Set),
            None => self
                .report
                .error(Place::Set, &quoted(key), "is not a key", remedy),
        }
    }

    /// Adds a flag that sets one fixed key.
    pub(super) fn dedicated_flag(
        &mut self,
        flag: &'static str,
        key: &str,
        value: impl Into<ValueKind>,
    ) {
        let entry = (
            key.to_owned(),
            self.origins.track(Place::Flag(flag), key, value),
        );
        self.layers.push(Layer(Map::from([entry])));
    }

    /// Adds a layer with one value.
    fn assign(&mut self, steps: &[Step], text: &str, place: Place) {
        if steps.first() == Some(&Step::Key("include".into())) {
            let what = "is allowed only in the file of --config";
            return self.report.error(place, "include", what, "write it there");
        }
        let entry = parse::assignment(steps, text, &place, &mut self.origins, &mut self.report);
        self.layers.push(Layer(Map::from_iter(entry)));
    }

    /// Merges all layers, without the `omitted` keys. Returns the values, their origins and the findings.
    pub(super) fn merge(mut self, omitted: &[String]) -> (serde_json::Value, Origins, Report) {
        let mut builder = Config::builder();
        for layer in self.layers {
            builder = builder.add_source(layer);
        }
        let merged = builder.build().and_then(|mut merged| {
            if !omitted.is_empty() {
                omit("", &mut merged.cache, omitted);
            }
            self.origins
                .record_merged("", &mut merged.cache, &mut self.report);
            merged.try_deserialize()
        });
        let values = merged.unwrap_or_else(|error| {
            let what = format!("file, environment and flags cannot be merged: {error}");
            let remedy = "set the whole value in one of them";
            self.report.incomplete = true;
            self.report.error(Place::Nowhere, "", what, remedy);
            serde_json::json!({})
        });
        (values, self.origins, self.report)
    }
}

/// Removes the `omitted` keys from `value`, which is at `key`.
fn omit(key: &str, value: &mut Value, omitted: &[String]) {
    let keep = |key: String, inner: &mut Value| {
        omit(&key, inner, omitted);
        !omitted.contains(&key)
    };
    if let ValueKind::Table(table) = &mut value.kind {
        table.retain(|name, inner| keep(full_key(key, name), inner));
    } else if let ValueKind::Array(list) = &mut value.kind {
        let mut count = 0;
        list.retain_mut(|inner| {
            count += 1;
            keep(format!("{key}[{}]", count - 1), inner)
        });
    }
}

/// Parses `STREAM_WINDOW` or `0`, a part between the double underscores of a variable's name.
fn variable_step(part: &str) -> Option<Step> {
    if let Some(index) = index_of(part) {
        return Some(Step::Index(index));
    }
    is_name(part).then(|| Step::Key(part.to_ascii_lowercase()))
}

/// Splits `ingress[0].listen` into its steps.
fn flag_steps(key: &str) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    for part in key.split('.') {
        let (name, mut indexes) = part.split_at(part.find('[').unwrap_or(part.len()));
        if !is_name(name) {
            return None;
        }
        steps.push(Step::Key(name.to_owned()));
        while !indexes.is_empty() {
            let (index, rest) = indexes.strip_prefix('[')?.split_once(']')?;
            steps.push(Step::Index(index_of(index)?));
            indexes = rest;
        }
        if steps.len() > STEPS_MAX {
            return None;
        }
    }
    Some(steps)
}

fn is_name(part: &str) -> bool {
    part.starts_with(|c: char| c.is_ascii_alphabetic())
        && part.len() <= 64
        && part
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn index_of(part: &str) -> Option<usize> {
    if part.is_empty() || !part.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    part.parse().ok().filter(|index| *index <= INDEX_MAX)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    config_layers,
    [
        "role = 'proxy'\n[quic]\nlisten = '[::]:1'\n[[ingress]]\nhosts = ['a']\n",
        "ingress[0].listen=a\nMESH__AGENT__ALLOW=['a:1']\nrole = b\nrole = 1\n"
    ],
    |text: &str| {
        // This ends before the checks of the values, which read the files that a config names.
        let mut layers = Layers::default();
        let path = Arc::<Path>::from(Path::new("mesh.toml"));
        let mut file = parse::file(&path, text, &mut layers.origins, &mut layers.report);
        file.remove("include");
        layers.layers.push(Layer(file));
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            layers.variable(key, value);
            layers.set_flag(key, value);
        }
        let (_, _, report) = layers.merge(&[]);
        assert!(!report.errors.is_empty() || toml::de::DeTable::parse(text).is_ok());
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    config_in_yaml,
    [
        "role: proxy\nsite:\n- &a {name: a, agent: 'b'}\n- <<: [*a]\n  path: !!str 1\n---\n",
        r#"{"proxy": {"generation": 2.0, "peers": ["a:1", null]}}"#
    ],
    |text: &str| {
        let mut layers = Layers::default();
        layers.text(&Path::new("mesh.yaml").into(), text);
        layers.end_files();
        let (_, _, report) = layers.merge(&[]);
        assert!(!report.incomplete || !report.errors.is_empty());
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    config_in_json,
    [
        r#"{"role":"proxy","proxy":{"generation":1e+06,"end_revoked":true,"group":"\u00e9\n"}}"#,
        "{\n\t\"grant\": [{\"who\": [\"user:a\"], \"may\": \"dial\", \"agents\": []}]\n}\n"
    ],
    |text: &str| {
        let mut layers = Layers::default();
        layers.text(&Path::new("mesh.json").into(), text);
        layers.end_files();
        let (_, _, report) = layers.merge(&[]);
        // A generator that has failed leaves an empty file, or the beginning of one.
        let is_cut = text.trim().is_empty() || (text.starts_with('{') && !text.contains('}'));
        if is_cut || report.incomplete {
            assert!(!report.errors.is_empty());
        }
    }
);
