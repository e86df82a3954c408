//! Checks the access lists of Windows: who can read the key, and who can change the config.

use std::io;
use std::path::{Path, PathBuf};

use mesh_config::{CredentialFiles, Loaded};
use mesh_io::message::shell_word;
use mesh_os::fs::{Expected, OtherAccess, USES_ACCESS_LISTS, other_access};

use super::Finding;

const CHECK: &str = "access";

/// `config` is the main file. `service` has the account of its service, and the further paths that the service relies
/// on. Returns nothing on Unix, where the check of the config looks at the mode of the key.
pub(crate) fn check_access(
    config: Option<&Path>,
    loaded: &Loaded,
    service: Option<(String, Vec<PathBuf>)>,
) -> Vec<Finding> {
    if !USES_ACCESS_LISTS {
        return Vec::new();
    }
    let key = match loaded.clone().into_settings().0.renewal.files {
        Some(CredentialFiles::Separate { key, .. }) => Some(key),
        files => files.map(|files| files.cert().to_owned()),
    };
    let (account, further) = service.unzip();
    let mut paths: Vec<PathBuf> = loaded.files.clone();
    paths.extend(further.unwrap_or_default());
    let included = paths.len();
    let directory =
        config.and_then(|config| Some(std::path::absolute(config).ok()?.parent()?.to_owned()));
    for path in key.iter().cloned().chain(directory) {
        if !paths.contains(&path) {
            paths.push(path);
        }
    }
    let mut findings = Vec::new();
    for (index, path) in paths.iter().enumerate().filter(|(_, path)| path.exists()) {
        let expected = Expected {
            service: account.as_deref(),
            reads_new_files: index < included,
        };
        // An enrolment file has a key too.
        let has_key =
            key.as_ref() == Some(path) || path.extension().is_some_and(|end| end == "join");
        match examine(path, has_key, expected) {
            Ok(found) => findings.extend(found),
            Err(error) => findings.push(Finding::warning(
                CHECK,
                format!("cannot read the access list of {}: {error}", path.display()),
                "run this command as administrator",
            )),
        }
    }
    if findings.is_empty() && !paths.is_empty() {
        let found =
            "only the agent's account and administrators can read the key or change the config";
        findings.push(Finding::ok(CHECK, found));
    }
    findings
}

fn examine(path: &Path, has_key: bool, expected: Expected<'_>) -> io::Result<Vec<Finding>> {
    let Some(OtherAccess { readers, writers }) = other_access(path, expected)? else {
        return Ok(vec![Finding::warning(
            CHECK,
            format!(
                "every user can read and change {}, because its file system has no access lists",
                path.display()
            ),
            "move it to a drive with NTFS",
        )]);
    };
    let mut findings = Vec::new();
    if has_key && let Some(readers) = readers {
        let found = format!("{} can read the key in {}", readers.who, path.display());
        findings.push(Finding::warning(
            CHECK,
            found,
            format!("run `{}`", readers.command),
        ));
    }
    if !writers.is_empty() {
        let (word, accounts) = (
            shell_word(path),
            Vec::from_iter(writers.iter().map(shell_word)),
        );
        findings.push(Finding::warning(
            CHECK,
            format!("{} can change {}", writers.join(", "), path.display()),
            format!(
                "as administrator, run `icacls {word} /setowner '*S-1-5-32-544'; icacls {word} /inheritance:d; \
                 icacls {word} /remove:g {}`",
                accounts.join(" ")
            ),
        ));
    }
    Ok(findings)
}
