//! `mesh certs ssh-ca`: prints the public key of the signer's ssh CA.

use std::path::{Path, PathBuf};

use certs::ssh::SshKey;
use clap::Args;
use mesh_config::setup_layout::{SIGNER_DIR, may_exist};
use mesh_os::Feature;

use super::authority_dir::DEFAULT_DIR;
use crate::terminal::error::{CliError, failed};
use crate::terminal::input::read_input;
use crate::terminal::program::PROGRAM;

/// The private key that `mesh setup sso --ssh` writes beside the CA key.
pub(crate) const SSH_CA_FILE: &str = "ssh-ca.key";

#[derive(Debug, Args)]
pub(super) struct SshCaArgs {
    /// The private key that sso.ssh_ca_file names, or - for standard input; by default ssh-ca.key in the directory.
    #[arg(conflicts_with = "dir")]
    file: Option<PathBuf>,
    /// The directory of the CA; by default that of this host's signer, or else certs.
    #[arg(long)]
    dir: Option<PathBuf>,
}

pub(super) fn run(args: &SshCaArgs) -> Result<String, CliError> {
    let path = match &args.file {
        Some(file) => file.clone(),
        None => find(args.dir.as_deref())?,
    };
    let (name, text) = read_input(&path)?;
    let key: SshKey = text.parse().map_err(|why| {
        let name = name.display();
        failed(format!("{name} {why}: name the file of sso.ssh_ca_file"))
    })?;
    Ok(format!("{}\n", key.public()))
}

/// The signer's key comes first, because a copy in `certs` may be that of a replaced CA.
fn find(dir: Option<&Path>) -> Result<PathBuf, CliError> {
    let has_signer = Feature::Proxy.is_supported() && may_exist(Path::new(SIGNER_DIR));
    let default = Path::new(if has_signer { SIGNER_DIR } else { DEFAULT_DIR });
    let path = dir.unwrap_or(default).join(SSH_CA_FILE);
    if may_exist(&path) {
        return Ok(path);
    }
    Err(failed(format!(
        "{} does not exist: run this on the signer's host after `{PROGRAM} setup sso` with --ssh, or name the file of sso.ssh_ca_file",
        path.display()
    )))
}
