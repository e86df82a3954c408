//! Writes variables as text, and into files.

mod env_format;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mesh_api::workload::Workload;
use serde::{Deserialize, Serialize};

use super::environment::{Environment, VariableFilter};
use super::files;

/// The first line of a file, by which it is recognized later.
const MARKER: &str = "# Written by a mesh session. It may contain secrets. Do not edit it: it is overwritten and removed.\n";

/// The same for JSON, which has no comments.
const JSON_MARKER: &str = "{\n  \"MESH_SESSION_FILE\": \"1\"";

/// Variables that bash, dash, ksh or zsh maintains itself. Setting one fails, has no effect, or changes the shell.
const SHELL_RESERVED: &[&str] = &[
    "_",
    "ARGC",
    "ARGV0",
    "BASHOPTS",
    "BASHPID",
    "BASH_ALIASES",
    "BASH_ARGC",
    "BASH_ARGV",
    "BASH_ARGV0",
    "BASH_CMDS",
    "BASH_COMMAND",
    "BASH_LINENO",
    "BASH_SOURCE",
    "BASH_SUBSHELL",
    "BASH_VERSINFO",
    "BASH_XTRACEFD",
    "DIRSTACK",
    "EPOCHREALTIME",
    "EPOCHSECONDS",
    "EUID",
    "FUNCNAME",
    "GROUPS",
    "HISTCHARS",
    "HISTCMD",
    "IFS",
    "KEYBOARD_HACK",
    "KSH_VERSION",
    "LINENO",
    "OPTIND",
    "PIPESTATUS",
    "PPID",
    "RANDOM",
    "SECONDS",
    "SHELLOPTS",
    "SRANDOM",
    "TTYIDLE",
    "UID",
    "ZSH_EVAL_CONTEXT",
    "ZSH_SUBSHELL",
    "histchars",
    "zsh_eval_context",
];

/// Variables that only zsh maintains, and that workloads may well have.
const ZSH_RESERVED: &[&str] = &[
    "EGID",
    "GID",
    "USERNAME",
    "aliases",
    "argv",
    "cdpath",
    "commands",
    "fignore",
    "functions",
    "history",
    "mailpath",
    "manpath",
    "modules",
    "options",
    "parameters",
    "pipestatus",
    "psvar",
    "signals",
    "status",
    "watch",
];

/// A notation for variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Format {
    /// `export NAME='value'`, for POSIX shells.
    Sh,
    /// `NAME=value`, for systemd, Docker Compose and dotenv libraries.
    Env,
    /// One object.
    Json,
    /// One mapping.
    Yaml,
}

/// Which variables are written, and how.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Export {
    pub format: Format,
    pub filter: VariableFilter,
}

/// A file of variables.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportFile {
    /// An absolute path.
    pub path: PathBuf,
    pub export: Export,
}

/// Returns the warning about a variable that these readers of a format do not get exactly.
pub fn inexact_warning(name: &str, readers: &str) -> String {
    format!(
        "this format cannot express {name} for {readers}: use `mesh session exec`, or --format json"
    )
}

impl Export {
    pub fn environment(&self, workload: &Workload) -> Environment {
        let filter = VariableFilter {
            // Scripts also source files of the format `env`.
            is_for_shell: matches!(self.format, Format::Sh | Format::Env),
            ..self.filter.clone()
        };
        let mut environment = filter.apply(workload);
        environment
            .variables
            .retain(|name, value| match self.inexact_for(name, value) {
                Ok(readers) => {
                    if !readers.is_empty() {
                        environment.inexact.insert(name.clone(), readers.join(", "));
                    }
                    true
                }
                Err(reason) => {
                    environment.withheld.insert(name.clone(), reason);
                    false
                }
            });
        environment
    }

    pub fn text(&self, workload: &Workload) -> String {
        let Environment {
            variables,
            withheld,
            ..
        } = self.environment(workload);
        let mut variables = Vec::from_iter(variables);
        if self.format == Format::Sh {
            // zsh ends `eval` at the first assignment that fails.
            variables.sort_by_key(|(name, _)| ZSH_RESERVED.contains(&name.as_str()));
        }
        let entries = variables.iter().map(|(name, value)| match self.format {
            Format::Sh => format!("export {name}='{}'\n", value.replace('\'', r"'\''")),
            Format::Env => env_format::line(name, value).text,
            Format::Json => format!("\n  \"{name}\": {}", json_quoted(value)),
            Format::Yaml => format!("\"{name}\": {}\n", json_quoted(value)),
        });
        match self.format {
            Format::Json => format!("{{{}\n}}\n", entries.collect::<Vec<_>>().join(",")),
            Format::Yaml if variables.is_empty() => "{}\n".into(),
            Format::Env => {
                let comments = withheld
                    .iter()
                    .map(|(name, reason)| env_format::withheld_comment(name, reason));
                entries.chain(comments).collect()
            }
            Format::Sh | Format::Yaml => entries.collect(),
        }
    }

    /// Returns the readers that do not get the exact value, or the reason for which the variable is left out.
    fn inexact_for(&self, name: &str, value: &str) -> Result<Vec<&'static str>, String> {
        let withheld = |why| Err(format!("{why}: use another --format"));
        match self.format {
            Format::Sh if name.contains(['.', '-']) => withheld("shells do not allow this name"),
            Format::Sh if SHELL_RESERVED.contains(&name) => withheld("shells reserve this name"),
            Format::Sh if ZSH_RESERVED.contains(&name) => Ok(vec!["zsh"]),
            Format::Env => match env_format::hazard(value) {
                Some(why) if !self.filter.accept.iter().any(|accepted| accepted == name) => {
                    Err(format!("{why}: use another --format, or --accept {name}"))
                }
                _ => Ok(env_format::line(name, value).inexact_for),
            },
            Format::Sh | Format::Json | Format::Yaml => Ok(Vec::new()),
        }
    }
}

impl ExportFile {
    /// Returns a warning for each variable that the format cannot express since the workload `old`.
    pub(super) fn new_warnings(&self, old: &Workload, new: &Workload) -> Vec<String> {
        let warnings = |workload: &Workload| {
            let Environment {
                mut withheld,
                inexact,
                ..
            } = self.export.environment(workload);
            // The session reports these itself.
            let everywhere = VariableFilter::default().apply(workload).withheld;
            withheld.retain(|name, reason| everywhere.get(name) != Some(reason));
            let withheld = withheld
                .iter()
                .map(|(name, reason)| format!("withheld: {name} ({reason})"));
            let inexact = inexact
                .iter()
                .map(|(name, readers)| inexact_warning(name, readers));
            withheld
                .chain(inexact)
                .map(|text| format!("{}: {text}", self.path.display()))
                .collect::<BTreeSet<_>>()
        };
        warnings(new).difference(&warnings(old)).cloned().collect()
    }

    /// Replaces the file atomically, with mode 0600.
    pub fn write(&self, workload: &Workload) -> Result<()> {
        let path = &self.path;
        let exists = path.symlink_metadata().is_ok();
        ensure!(
            !exists || is_ours(path),
            "{} was not written by `mesh session`: choose another file",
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
        files::replace_private(path, &content)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_names_do_not_stop_a_shell() {
        let export = Export {
            format: Format::Sh,
            filter: VariableFilter::default(),
        };
        let workload = Workload {
            variables: ["GID", "UID", "Z"]
                .map(|name| (name.into(), "1".into()))
                .into(),
            ..Workload::default()
        };
        assert_eq!(export.text(&workload), "export Z='1'\nexport GID='1'\n");
        let environment = export.environment(&workload);
        assert!(environment.withheld["UID"].starts_with("shells reserve"));
        assert_eq!(environment.inexact["GID"], "zsh");
    }
}
