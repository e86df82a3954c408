//! Reads commands from the documents.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;

/// The text of a document.
pub(crate) fn document(path: &str) -> Result<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    fs::read_to_string(root.join(path)).context(path.to_owned())
}

/// The blocks of shell commands under a heading, in order.
pub(crate) fn commands(path: &str, heading: &str) -> Result<Vec<String>> {
    let text = document(path)?;
    let (_, section) = text
        .split_once(&format!("\n{heading}\n"))
        .with_context(|| format!("{path} has no `{heading}`"))?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let blocks: Vec<_> = section
        .split("```sh\n")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once("```")?.0.trim_end().to_owned()))
        .collect();
    ensure!(!blocks.is_empty(), "{path}: no commands under `{heading}`");
    Ok(blocks)
}

/// Returns the script that installs the signer, for one machine that also has the CA and the proxy.
pub(crate) fn signer_script() -> Result<String> {
    let blocks = commands("docs/guides/certificates.md", "## Run a signer")?.join("\n");
    let lines = blocks.lines().map(|line| {
        if line.starts_with("scp ") {
            "cp certs/ca.pem certs/ca.key certs/lifetimes.toml ."
        } else {
            line
        }
    });
    let script = lines.collect::<Vec<_>>().join("\n");
    Ok(format!("set -e\n{script}").replace("proxy.example.com", "127.0.0.1:7443"))
}

/// Writes an executable script.
pub(crate) fn program(path: &Path, text: &str) -> Result {
    fs::write(path, text)?;
    Ok(fs::set_permissions(
        path,
        fs::Permissions::from_mode(0o755),
    )?)
}
