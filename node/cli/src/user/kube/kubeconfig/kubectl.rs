//! Runs `kubectl config`, which alone parses and writes the text of a kubeconfig.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

/// The time limit for one run of kubectl.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An invocation of `kubectl config` for one file. Other accounts can see its arguments, so none may be a secret.
pub(super) struct KubectlConfig(Command);

/// Returns the values of a kubeconfig as kubectl reads them, with placeholders for its secrets and certificates.
pub(super) async fn view(file: &Path) -> anyhow::Result<Value> {
    let json = KubectlConfig::new(file, "view")
        .flag("output", "json")
        .run(&[])
        .await?;
    serde_json::from_slice(&json).context("`kubectl config view` has printed no JSON")
}

impl KubectlConfig {
    pub(super) fn new(file: &Path, subcommand: &str) -> Self {
        let mut command = Command::new("kubectl");
        command.args(["config", subcommand]);
        command.stdin(Stdio::null()).kill_on_drop(true);
        Self(command).flag("kubeconfig", file)
    }

    pub(super) fn flag(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        let mut flag = OsString::from(format!("--{name}="));
        flag.push(value);
        self.0.arg(flag);
        self
    }

    /// Sets a flag that takes a list. kubectl reads it as a line of CSV, so each item needs quotes.
    pub(super) fn list_flag(self, name: &str, items: &[String]) -> Self {
        let quoted: Vec<_> = items
            .iter()
            .map(|item| format!("\"{}\"", item.replace('"', "\"\"")))
            .collect();
        self.flag(name, quoted.join(","))
    }

    /// Returns the output. The `operands` may begin with a dash.
    pub(super) async fn run(mut self, operands: &[&str]) -> anyhow::Result<Vec<u8>> {
        let output = timeout(TIMEOUT, self.0.arg("--").args(operands).output()).await;
        let output = output.map_err(|_| anyhow!("kubectl has not finished within {TIMEOUT:?}"))?;
        let output = output.map_err(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                anyhow!("kubectl, which changes this file, is not in the PATH: install version 1.30 or later")
            } else {
                anyhow!("cannot run kubectl: {error}")
            }
        })?;
        ensure!(
            output.status.success(),
            "kubectl has failed: {}\ncheck the file, and that kubectl has version 1.30 or later",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(output.stdout)
    }
}
