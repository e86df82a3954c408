//! Writes variables as text, and into files.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::environment::{Environment, VariableFilter};
use crate::workload::Workload;

/// The first line of a file, by which it is recognized later.
const MARKER: &str = "# Written by a mesh session. It may contain secrets. Do not edit it: it is overwritten and removed.\n";

/// The same for JSON, which has no comments.
const JSON_MARKER: &str = "{\n  \"MESH_SESSION_FILE\": \"1\"";

/// A notation for variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub(crate) enum Format {
    /// `export NAME='value'`, for POSIX shells.
    Sh,
    /// `NAME=value`, for systemd, Docker Compose and IDEs.
    Env,
    /// One object.
    Json,
    /// One mapping.
    Yaml,
}

/// Which variables are written, and how.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Export {
    pub(crate) format: Format,
    pub(crate) filter: VariableFilter,
}

/// A file of variables.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ExportFile {
    /// An absolute path.
    pub(crate) path: PathBuf,
    pub(crate) export: Export,
}

impl Export {
    pub(crate) fn environment(&self, workload: &Workload) -> Environment {
        let mut environment = self.filter.apply(workload);
        if self.format == Format::Sh {
            for (name, _) in environment
                .variables
                .extract_if(.., |name, _| name.contains(['.', '-']))
            {
                environment.withheld.insert(
                    name,
                    "shells do not allow this name: use another --format".into(),
                );
            }
        }
        environment
    }

    pub(crate) fn text(&self, workload: &Workload) -> String {
        let variables = self.environment(workload).variables;
        let entries = variables.iter().map(|(name, value)| match self.format {
            Format::Sh => format!("export {name}='{}'\n", value.replace('\'', r"'\''")),
            Format::Env => format!("{name}={}\n", env_quoted(value)),
            Format::Json => format!("\n  \"{name}\": {}", json_quoted(value)),
            Format::Yaml => format!("\"{name}\": {}\n", json_quoted(value)),
        });
        match self.format {
            Format::Json => format!("{{{}\n}}\n", entries.collect::<Vec<_>>().join(",")),
            Format::Yaml if variables.is_empty() => "{}\n".into(),
            Format::Sh | Format::Env | Format::Yaml => entries.collect(),
        }
    }
}

impl ExportFile {
    /// Replaces the file atomically, with mode 0600.
    pub(crate) fn write(&self, workload: &Workload) -> Result<()> {
        let path = &self.path;
        let exists = path.symlink_metadata().is_ok();
        ensure!(
            !exists || is_ours(path),
            "{} was not written by `node session`: choose another file",
            path.display()
        );
        let text = self.export.text(workload);
        let content = match text
            .strip_prefix('{')
            .filter(|_| self.export.format == Format::Json)
        {
            Some(entries) if entries.contains('"') => format!("{JSON_MARKER},{entries}"),
            Some(end) => format!("{JSON_MARKER}{end}"),
            None => format!("{MARKER}{text}"),
        };
        let write = || -> io::Result<File> {
            let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
            file.write_all(content.as_bytes())?;
            Ok(file.persist(path)?)
        };
        write()
            .map(drop)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Removes a file of variables, unless another file has replaced it.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if is_ours(path) {
        fs::remove_file(path)
    } else {
        Ok(())
    }
}

fn is_ours(path: &Path) -> bool {
    let mut start = Vec::new();
    path.symlink_metadata()
        .is_ok_and(|metadata| metadata.is_file())
        && File::open(path)
            .and_then(|file| file.take(MARKER.len() as u64).read_to_end(&mut start))
            .is_ok()
        && [MARKER, JSON_MARKER]
            .iter()
            .any(|marker| start.starts_with(marker.as_bytes()))
}

/// Quotes only where necessary, because `docker run --env-file` keeps quotes.
fn env_quoted(value: &str) -> String {
    if value
        .chars()
        .all(|c| c.is_alphanumeric() || "_-.,:/@+=%?".contains(c))
    {
        return value.to_owned();
    }
    if !value.contains('\'') {
        return format!("'{value}'");
    }
    let escaped = value
        .chars()
        .flat_map(|c| "\"\\`$".contains(c).then_some('\\').into_iter().chain([c]));
    format!("\"{}\"", escaped.collect::<String>())
}

/// Returns a JSON string that is also a YAML scalar. YAML forbids or folds some characters that JSON allows.
fn json_quoted(value: &str) -> String {
    let mut quoted = String::new();
    for c in serde_json::Value::from(value).to_string().chars() {
        if c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c) {
            quoted += &format!("\\u{:04x}", u32::from(c));
        } else {
            quoted.push(c);
        }
    }
    quoted
}
