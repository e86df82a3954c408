//! Compares a CA with the nodes that `mesh setup` has put on its host. They show which CAs the cluster trusts.

use std::fs;
use std::path::{Path, PathBuf};

use certs::{
    AUTHORITY_CERT_FILE, AUTHORITY_KEY_FILE, Authority, Credentials, Kind, Request, Validity,
};
use mesh_config::DEFAULT_SIGNER;
use mesh_config::setup_layout::{SIGNER_DIR, SIGNER_SUBDIR, STATE_ROOT, STATE_SUBDIR};
use mesh_io::message::shell_word;

use crate::install::setup::installed_credentials;

/// Returns the problem and its remedy if a new join file from `authority` would not work with the signer in its
/// directory, or with a proxy beside it. Each side must trust the certificate of the other.
pub(in crate::install) fn mismatch(authority: &Authority, dir: &Path) -> Option<String> {
    let sample = sample(authority)?;
    let rejects_sample = |node: &Credentials| {
        node.identity().cluster == *authority.cluster()
            && (sample.with_authorities_of(node).is_err()
                || node.with_authorities_of(&sample).is_err())
    };
    let of_proxies = state_dirs_near(dir).filter_map(|state| {
        let file = state.join(format!("{}.join", state.file_name()?.to_str()?));
        let node = installed_credentials(&file)?;
        (node.identity().kind == Kind::Proxy).then_some((file, node))
    });
    let signer_file = dir.join("signer.join");
    let of_signer = installed_credentials(&signer_file).map(|node| (signer_file, node));
    let files: Vec<String> = of_proxies
        .chain(of_signer)
        .filter(|(_, node)| rejects_sample(node))
        .map(|(file, _)| shell_word(file))
        .collect();
    (!files.is_empty()).then(|| {
        format!(
            "the cluster does not use the CA in {}, so new certificates would not work with {}\n\
             during a rotation, complete the previous round; after one, put the current {AUTHORITY_CERT_FILE} and \
             {AUTHORITY_KEY_FILE} into that directory; to change to this CA at once, move those join files away and \
             issue them again",
            dir.display(),
            files.join(" and ")
        )
    })
}

/// Issues a certificate that is never saved. It shows which CA in `ca.pem` has the key, and includes its intermediates.
/// Returns `None` if the CA cannot issue, which each real attempt reports.
pub(in crate::install) fn sample(authority: &Authority) -> Option<Credentials> {
    let request = Request::new(
        Kind::Agent,
        DEFAULT_SIGNER.parse().ok()?,
        Validity::days(1).ok()?,
    );
    let issued = authority.issue(&request).ok()?;
    let ca = authority.ca_pem().as_bytes();
    Credentials::from_pem(ca, issued.cert_pem.as_bytes(), issued.key_pem.as_bytes()).ok()
}

/// Returns the state directories of the nodes beside the signer whose directory is `ca_dir`.
fn state_dirs_near(ca_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let root = if ca_dir == Path::new(SIGNER_DIR) {
        Some(STATE_ROOT.into())
    } else {
        ca_dir
            .ends_with(SIGNER_SUBDIR)
            .then(|| ca_dir.with_file_name(STATE_SUBDIR))
    };
    let entries = root.into_iter().flat_map(fs::read_dir).flatten().flatten();
    entries.map(|entry| entry.path())
}
