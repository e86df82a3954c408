//! The identities that a node has saved: in its state directory, or in the Kubernetes Secret that has its configured
//! files. Each is a join file of version 1.
//!
//! | file | contents | used |
//! |---|---|---|
//! | `enrolled-PREFIX.join` | the identity from an enrolment | with an enrolment file of its prefix and authority, or without any file |
//! | `renewed-DIGEST.join` | a renewed certificate, if the configured files are read-only | while the configured certificate has this digest |

use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use certs::{Credentials, Enrolment, PEM_BYTES_MAX};
use data_encoding::HEXLOWER;

use super::renewal::CredentialFiles;
use super::tls::{CredentialsProblem, LoadedCredentials, check_time};
use crate::DefaultStateDir;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::input::{exists, read_text};
use crate::join::JoinFile;
use crate::last_read::access;

pub(super) const AGENT_KEY: &FullKey = &key!(agent.state_dir);

/// The remedy for a damaged file of an enrolled identity.
pub(super) const REPAIR: &str = "repair it, or remove it to enrol under a new name";

const ENROLLED_FILE_PREFIX: &str = "enrolled-";

/// The start of the name of a renewed certificate's file.
pub const RENEWED_FILE_PREFIX: &str = "renewed-";

/// Why a saved certificate is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Misfit {
    #[error("the configured file is for another cluster")]
    OtherCluster,
    #[error("it has expired")]
    Expired,
    #[error("the configured authority has not issued it")]
    OtherAuthority,
}

/// The bytes of a SHA-256 digest that a file name has.
const DIGEST_BYTES: usize = 16;

/// A file for a saved identity, which need not exist yet.
#[derive(Debug, Clone)]
pub struct StateFile {
    pub path: PathBuf,
    /// The proxies of the configured join file.
    pub proxies: Vec<String>,
    /// If the file has an identity that has only expired: the end of its validity or grace, in Unix seconds.
    pub expired_at: Option<i64>,
    /// The certificate in the file, in DER, if an enrolment is to replace it.
    pub previous: Option<Vec<u8>>,
    /// Set if the directory is a mounted Secret, which only the API can write.
    pub secret: Option<MountedSecret>,
    /// Set if the directory is the default one.
    pub default_dir: Option<DefaultStateDir>,
}

/// The Kubernetes Secret with an agent's configured certificate.
#[derive(Debug, Clone)]
pub struct MountedSecret {
    pub name: String,
    /// The key of that certificate.
    pub configured: String,
}

/// Where a node saves identities.
pub(super) struct SavePlace {
    /// The key of the config that names it, or that of the certificate for the default directory.
    pub(super) key: &'static FullKey,
    pub(super) directory: PathBuf,
    pub(super) secret: Option<MountedSecret>,
    /// `false` if the config names the directory, even if the default is the same one.
    pub(super) is_default: bool,
}

/// Returns the name of the file for the renewals of this configured certificate, in DER.
pub fn renewed_file_name(configured: &[u8]) -> String {
    let digest = digest(&SHA256, configured);
    format!(
        "{RENEWED_FILE_PREFIX}{}.join",
        HEXLOWER.encode(&digest.as_ref()[..DIGEST_BYTES])
    )
}

/// Returns the file of an enrolled identity, if there is one. Reports an error if there are several.
pub(super) fn enrolled_file(check: &mut Checker<'_>, directory: &Path) -> Option<PathBuf> {
    let is_enrolled = |name: &str| {
        name.strip_prefix(ENROLLED_FILE_PREFIX)
            .is_some_and(|rest| rest.strip_suffix(".join").is_some())
    };
    let list = move |directory: &Path| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let files = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_enrolled));
        Vec::from_iter(files.take(2).map(|entry| entry.path()))
    };
    let mut files = access(directory, list)?.into_iter();
    let first = files.next()?;
    if let Some(second) = files.next() {
        let what = format!(
            "has several identities, such as {} and {}",
            first.display(),
            second.display()
        );
        check.error(
            AGENT_KEY,
            what,
            "name one with --join, or remove the others",
        );
    }
    Some(first)
}

/// Unlike `!path.exists()`, this is `false` if the directory may not be read.
pub(super) fn is_absent(path: &Path) -> bool {
    exists(path) == Some(false)
}

/// Replaces the configured credentials of a node by those that it has saved for them, if there are any. Also returns
/// the file for renewals if the configured ones cannot be written.
///
/// A renewal in the `default` directory counts until `place` has one, so that setting `state_dir` locks no node out.
pub(super) fn prefer_saved(
    check: &mut Checker<'_>,
    configured: LoadedCredentials,
    place: SavePlace,
    default: Option<&DefaultStateDir>,
) -> Option<(LoadedCredentials, Option<StateFile>)> {
    let SavePlace {
        key,
        directory,
        secret,
        is_default,
    } = place;
    let enrolment = configured.credentials.enrolment();
    let name = if let Some(Enrolment { prefix, .. }) = &enrolment {
        format!("{ENROLLED_FILE_PREFIX}{}.join", prefix.name)
    } else {
        renewed_file_name(configured.credentials.latest_leaf()?)
    };
    let mut file = StateFile {
        path: directory.join(&name),
        proxies: configured.proxies.clone(),
        expired_at: None,
        previous: None,
        secret,
        default_dir: default.filter(|_| is_default).cloned(),
    };
    // A default directory that this account cannot search is no mistake of the config, and causes no warning.
    let source = if is_default || is_absent(&file.path) {
        let in_default = default.map(|default| default.path.join(&name));
        in_default.filter(|path| exists(path) == Some(true))
    } else {
        Some(file.path.clone())
    };
    let saved = source.as_deref().map(read).transpose();
    let source = source.unwrap_or_else(|| file.path.clone());
    let path = source.display();
    let saved = match saved {
        Ok(saved) => saved,
        // An enrolment would overwrite what may be the only copy of the identity.
        Err(why) if enrolment.is_some() => {
            return check.reject(key, format!("{path} cannot be used ({why})"), REPAIR);
        }
        Err(why) => {
            check.warn(
                key,
                format!("{path} cannot be used ({why}): using the configured certificate"),
            );
            None
        }
    };
    let saved = saved.and_then(|saved| {
        let fitting = fit(
            &saved,
            &configured.credentials,
            enrolment.as_ref(),
            check.now,
        );
        if let Err(why) = fitting {
            file.expired_at = (why == Misfit::Expired).then(|| saved.renewable_until());
            let leaf = saved.chain().first().filter(|_| enrolment.is_some());
            file.previous = leaf.map(|leaf| leaf.to_vec());
            let name = &saved.identity().name;
            check.warn(
                key,
                format!("the saved certificate of {name} in {path} is not used, because {why}"),
            );
        }
        fitting.ok()
    });
    // A device without a battery starts with a clock in the past, which must not cost it its identity.
    let saved = match saved.map(|saved| check_time(check, &saved)).transpose() {
        Ok(saved) => saved,
        Err(error) => {
            let problem = CredentialsProblem::of(&error, &source, &source);
            return check.reject(key, problem.what, problem.remedy);
        }
    };
    if saved.is_none() && enrolment.is_none() {
        return Some((configured, Some(file)));
    }
    let loaded = LoadedCredentials {
        credentials: saved.unwrap_or(configured.credentials),
        files: CredentialFiles::State(file),
        ..configured
    };
    Some((loaded, None))
}

fn read(path: &Path) -> Result<Credentials, String> {
    // The remedies of these errors are for the files of `mesh certs bundle`.
    let text = read_text(path, PEM_BYTES_MAX).map_err(|error| format!("it {}", error.what))?;
    let file = JoinFile::from_text(&text).map_err(|error| format!("it {}", error.what))?;
    let [ca, cert, key] = [&file.ca, &file.cert, &file.key].map(String::as_bytes);
    Credentials::from_embedded_pem(path, ca, cert, key).map_err(|error| error.to_string())
}

/// Returns `saved` with the configured authorities, or the reason why it does not belong to the config.
fn fit(
    saved: &Credentials,
    configured: &Credentials,
    enrolment: Option<&Enrolment>,
    now: i64,
) -> Result<Credentials, Misfit> {
    let identity = saved.identity();
    if !enrolment.map_or(identity == configured.identity(), |file| {
        file.has_prefix_of(identity)
    }) {
        return Err(Misfit::OtherCluster);
    }
    // With an expired file, too, the error about the saved certificate is the more useful one.
    if now > saved.at(now).renewable_until() && now <= configured.not_after() {
        return Err(Misfit::Expired);
    }
    saved
        .with_authorities_of(configured)
        .map_err(|_| Misfit::OtherAuthority)
}
