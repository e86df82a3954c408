//! Runs the binary of the last release beside today's. All that an operator of the release relies on must keep working.

mod fleet;
mod interfaces;
mod load;
mod reports;
mod sso;
mod udp;
mod upgrade;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use mesh_harness::{Result, binary, programs};
use serde_json::Value;

/// Names that clients rely on, such as flags, fields or series.
type Names = BTreeSet<String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    Released,
    Current,
}

impl Version {
    const BOTH: [Self; 2] = [Self::Released, Self::Current];

    /// Returns a command for the binary. `line` is split at spaces.
    fn command(self, dir: &Path, line: &str) -> Result<Command> {
        let path = match self {
            Self::Released => path_in("MESH_TEST_RELEASED")?,
            Self::Current => binary::path()?,
        };
        let mut command = programs::command(&path.to_string_lossy())?;
        command.args(line.split_whitespace()).current_dir(dir);
        Ok(command)
    }

    fn run(self, dir: &Path, line: &str) -> Result<programs::Finished> {
        programs::run(&mut self.command(dir, line)?)
    }

    /// Returns the standard output of a command that must succeed.
    fn must(self, dir: &Path, line: &str) -> Result<String> {
        Ok(self.run(dir, line)?.must()?.text())
    }

    /// Returns the number in `--version`, such as `0.6.0`.
    fn number(self) -> Result<String> {
        let line = self.must(Path::new("."), "--version")?;
        let number = line.split_whitespace().nth(1);
        Ok(number.context("--version has no number")?.to_owned())
    }
}

fn path_in(variable: &str) -> Result<PathBuf> {
    let path = std::env::var_os(variable);
    Ok(path
        .with_context(|| format!("{variable} is not set: run tests/release/run"))?
        .into())
}

/// Returns a line for each name that only the release has.
fn lost(place: &str, released: &Names, current: &Names) -> Vec<String> {
    let lost = released.difference(current);
    lost.map(|name| format!("{place}: {name}")).collect()
}

/// Returns the path of each field of a JSON document, and its type unless it is null.
fn fields(path: &str, value: &Value) -> Names {
    let typed = |kind| Names::from([format!("{path}:{kind}")]);
    match value {
        Value::Object(object) => object
            .iter()
            .flat_map(|(key, value)| {
                let path = format!("{path}.{key}");
                fields(&path, value).into_iter().chain([path])
            })
            .collect(),
        Value::Array(items) => items
            .iter()
            .flat_map(|item| fields(&format!("{path}[]"), item))
            .collect(),
        Value::Null => Names::new(),
        Value::Bool(_) => typed("boolean"),
        Value::Number(_) => typed("number"),
        Value::String(_) => typed("string"),
    }
}

/// Returns the members of a JSON object; none for any other value.
fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Returns the items of a JSON array; none for any other value.
fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
