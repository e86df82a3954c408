//! Finds the CA of a command.

use std::io;
use std::path::{Path, PathBuf};

use certs::{AUTHORITY_CERT_FILE, AUTHORITY_KEY_FILE, Authority};
use mesh_config::setup_layout::{SIGNER_DIR, may_exist};
use mesh_os::Feature;

use super::{authority_error, trust};
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::remark;
use crate::terminal::program::PROGRAM;

/// The default of `--dir`.
pub(super) const DEFAULT_DIR: &str = "certs";

/// A CA, and its place.
pub(super) struct FoundAuthority {
    pub(super) authority: Authority,
    pub(super) dir: PathBuf,
    /// The directory for new files. That of the signer gets none unless `--dir` names it.
    pub(super) output_dir: PathBuf,
}

/// Loads the CA of `--dir`, or else of `certs`, or else of this host's signer.
pub(super) fn load(named: Option<&Path>) -> Result<FoundAuthority, CliError> {
    let (default, signer) = (Path::new(DEFAULT_DIR), Path::new(SIGNER_DIR));
    let (dir, output_dir) = match named {
        Some(dir) => (dir, dir),
        None if select(default, has_signer().then_some(signer))? == default => (default, default),
        None => (signer, Path::new(".")),
    };
    let authority = Authority::load(dir).map_err(authority_error)?;
    if named.is_none() && has_signer() {
        let (cluster, shown) = (authority.cluster(), dir.display());
        let other = if dir == signer {
            String::new()
        } else {
            format!("; for that of this host's signer, add --dir {SIGNER_DIR}")
        };
        remark(&format!(
            "note: using the CA of {cluster} in {shown}{other}\n"
        ));
    }
    Ok(FoundAuthority {
        authority,
        dir: dir.to_owned(),
        output_dir: output_dir.to_owned(),
    })
}

/// Whether [`load`] finds a key without `--dir`.
pub(super) fn has_default_key() -> bool {
    let dirs = [Some(DEFAULT_DIR), has_signer().then_some(SIGNER_DIR)];
    let mut keys = dirs.into_iter().flatten();
    keys.any(|dir| std::fs::File::open(Path::new(dir).join(AUTHORITY_KEY_FILE)).is_ok())
}

/// Like [`load`], and warns if the cluster would reject the certificate. That is no error, because these commands also
/// issue the first files from a CA that replaces a lost or stolen one.
pub(super) fn load_to_issue(named: Option<&Path>) -> Result<FoundAuthority, CliError> {
    let found = load(named)?;
    if let Some(mismatch) = trust::mismatch(&found.authority, &found.dir) {
        remark(&format!("warning: {mismatch}\n"));
    }
    Ok(found)
}

/// Warns if a new CA in `dir` takes the place of the signer's in later commands.
pub(super) fn warn_of_second(dir: &Path) {
    if dir == Path::new(DEFAULT_DIR) && has_signer() {
        remark(&format!(
            "warning: this host already has a CA in {SIGNER_DIR}, whose nodes reject the certificates of the new one: \
             to issue for them, add --dir {SIGNER_DIR}\n"
        ));
    }
}

/// Only the host of a proxy has that directory. On other systems, any user may be able to create it.
fn has_signer() -> bool {
    Feature::Proxy.is_supported() && may_exist(&Path::new(SIGNER_DIR).join(AUTHORITY_KEY_FILE))
}

fn select<'a>(default: &'a Path, signer: Option<&'a Path>) -> Result<&'a Path, CliError> {
    // Half a CA counts too, because the signer's can be another one.
    let [cert, key] = [AUTHORITY_CERT_FILE, AUTHORITY_KEY_FILE].map(|file| default.join(file));
    if may_exist(&cert) || may_exist(&key) {
        return Ok(default);
    }
    let Some(signer) = signer else {
        return Err(failed(format!(
            "{}: there is no such file, and this host has no signer; run this on the host with the cluster's CA, or name \
             its directory with --dir (only a new cluster needs `{PROGRAM} certs init`)",
            cert.display()
        )));
    };
    match std::fs::File::open(signer.join(AUTHORITY_KEY_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(failed(format!(
            "you may not read the CA of this host's signer in {}: run this as root, or name another CA with --dir",
            signer.display()
        ))),
        Ok(_) | Err(_) => Ok(signer),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_signer_is_used_only_if_the_default_has_no_part_of_a_ca() {
        let (default, signer) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (default, signer) = (default.path(), signer.path());
        let error = select(default, None).unwrap_err().to_string();
        assert!(
            error.contains("ca.pem") && error.contains("--dir"),
            "{error}"
        );
        fs::write(signer.join("ca.key"), "").unwrap();
        fs::write(default.join("a1.pem"), "").unwrap();
        assert_eq!(select(default, Some(signer)).unwrap(), signer);
        for file in ["ca.pem", "ca.key"] {
            fs::write(default.join(file), "").unwrap();
            assert_eq!(select(default, Some(signer)).unwrap(), default);
            fs::remove_file(default.join(file)).unwrap();
        }
    }
}
