//! Saves a renewed certificate to the files of the previous one.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use certs::{Inspection, Renewed, Subject, Terms, format_utc};
use mesh_config::join::JoinFile;
use mesh_config::{CredentialFiles, RENEWED_FILE_PREFIX, ReplacedCertificates, StateFile};
use mesh_files::atomic;
use mesh_io::disk::write_in_time;
use mesh_os::fs::{Lock, canonicalize, create_private_dir_all, try_lock};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::quic::state_dir::write_private;

const LOCK_ATTEMPTS_MAX: u32 = 50;
const LOCK_RETRY: Duration = Duration::from_millis(100);

/// Replaces the certificate and the key in `files`. Returns `false`, and changes nothing, if their certificate is not
/// one of `replaced`: an operator or another process has then written a new one.
pub async fn save(
    files: &CredentialFiles,
    renewed: &Renewed,
    replaced: &ReplacedCertificates,
) -> io::Result<bool> {
    for _ in 0..LOCK_ATTEMPTS_MAX {
        let path = files.cert();
        let (files, renewed, replaced) = (files.clone(), renewed.clone(), replaced.clone());
        let result = write_in_time(path, move || write(&files, &renewed, &replaced)).await;
        if !result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
        {
            return result;
        }
        tokio::time::sleep(LOCK_RETRY).await;
    }
    Err(io::Error::other("another process has locked it"))
}

fn write(
    files: &CredentialFiles,
    renewed: &Renewed,
    replaced: &ReplacedCertificates,
) -> io::Result<bool> {
    let _lock = match files {
        CredentialFiles::State(_) => None,
        CredentialFiles::Join(_) | CredentialFiles::Separate { .. } => {
            Some(lock_files(files.cert())?)
        }
    };
    remove_unfinished(files.cert());
    if let CredentialFiles::Separate { key, .. } = files {
        remove_unfinished(key);
    }
    let is_replaced = |pem: &[u8]| {
        let leaf = CertificateDer::from_pem_slice(pem).map_err(io::Error::other)?;
        io::Result::Ok(replaced.contains_leaf(&leaf))
    };
    match files {
        CredentialFiles::State(file) => write_state(file, renewed)?,
        CredentialFiles::Join(path) => {
            let old = JoinFile::read(path).map_err(io::Error::other)?;
            if !is_replaced(old.cert.as_bytes())? {
                return Ok(false);
            }
            certs::replace_file(path, join_text(old, renewed)?.as_bytes())?;
        }
        CredentialFiles::Separate { cert, key } => {
            if !is_replaced(&certs::read_pem(cert).map_err(io::Error::other)?)? {
                return Ok(false);
            }
            renewed.save(cert, key)?;
        }
    }
    Ok(true)
}

/// Returns the text of `file` with the renewed certificate and key.
fn join_text(mut file: JoinFile, renewed: &Renewed) -> io::Result<String> {
    let comment = format!(
        "{} until {}.\nThis file contains a private key. Keep it readable only by its owner{}.",
        renewed.credentials.identity(),
        format_utc(renewed.credentials.not_after()),
        mesh_os::host::ADVICE.keep_private,
    );
    file.cert.clone_from(&renewed.cert_pem);
    file.key.clone_from(&renewed.key_pem);
    file.to_text(&comment).map_err(io::Error::other)
}

/// Returns the content of a state file.
pub fn state_text(file: &StateFile, renewed: &Renewed) -> io::Result<String> {
    let ca = renewed.credentials.authorities_pem();
    let empty = JoinFile::new(file.proxies.clone(), ca, String::new(), String::new());
    join_text(empty, renewed)
}

/// Creates the directory of a state file, and checks that it can be written.
pub fn prepare_state(file: &StateFile) -> io::Result<()> {
    let directory = file.path.with_file_name(".");
    create_private_dir_all(file.path.parent().unwrap_or(&directory))?;
    atomic::check_writable(&file.path)
}

/// Follows symbolic links, as [`certs::replace_file`] does.
fn remove_unfinished(path: &Path) {
    atomic::remove_unfinished(&canonicalize(path).unwrap_or_else(|_| path.to_owned()));
}

/// Creates or replaces the file atomically. Then removes the renewals of certificates that are no longer configured.
///
/// Processes with one name and different certificates share a default directory, so there a renewal stays until it is
/// of no use to any of them.
fn write_state(file: &StateFile, renewed: &Renewed) -> io::Result<()> {
    let text = state_text(file, renewed)?;
    prepare_state(file)?;
    write_private(&file.path, text.as_bytes())?;
    let directory = file.path.with_file_name(".");
    // Another agent may use the directory, too.
    let own = Subject::Identity(renewed.credentials.identity().clone());
    let is_own = |path: &Path| {
        certs::inspect_file(path)
            .is_ok_and(|all| all.first().is_some_and(|leaf| leaf.subject == own))
    };
    for entry in fs::read_dir(&directory)?.flatten() {
        let name = entry.file_name();
        if name
            .to_str()
            .is_some_and(|name| name.starts_with(RENEWED_FILE_PREFIX))
            && Some(&*name) != file.path.file_name()
            && is_own(&entry.path())
            && (file.default_dir.is_none() || has_ended(&entry.path(), renewed))
        {
            // It does no harm if the file stays.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Whether the certificate in a state file could no longer be renewed when the signer issued `renewed`.
fn has_ended(path: &Path, renewed: &Renewed) -> bool {
    let end = || {
        let file = JoinFile::read(path).ok()?;
        let leaf = CertificateDer::from_pem_slice(file.cert.as_bytes()).ok()?;
        let not_after = Inspection::from_der(&leaf).ok()?.not_after;
        Some(Terms::of(&leaf).renewable_until(not_after))
    };
    end().is_some_and(|end| end < renewed.credentials.not_before())
}

/// Processes that share files renew at the same time. Without a lock, they could leave the key of one beside the
/// certificate of the other.
///
/// The certificate is replaced last, so a process that locks its previous or its new file finds a complete pair.
fn lock_files(cert: &Path) -> io::Result<Lock> {
    try_lock(cert)?.ok_or_else(|| io::ErrorKind::WouldBlock.into())
}

#[cfg(test)]
mod tests {
    use certs::{Authority, Credentials, Kind, Renewal, Request, Validity};
    use mesh_io::clock::WallClock;

    use super::*;

    #[test]
    fn a_renewal_keeps_the_deny_entries_of_a_join_file() {
        let days = |count| Validity::days(count).unwrap();
        let authority = Authority::create("example.com".parse().unwrap(), &days(365)).unwrap();
        let ca = authority.ca_pem();
        let request = Request::new(Kind::Proxy, "p2".parse().unwrap(), days(1));
        let issued = authority.issue(&request).unwrap();
        let (cert, key) = (issued.cert_pem, issued.key_pem);
        let old = Credentials::from_pem(ca.as_bytes(), cert.as_bytes(), key.as_bytes()).unwrap();
        let (renewal, now) = (Renewal::new(&old).unwrap(), WallClock::system().tls_time());
        let signed = authority.renew(renewal.request(), now, &days(2), |_, _| Ok(()));
        let new = renewal
            .accept(&old, &signed.unwrap().cert_pem, now)
            .unwrap();
        let mut replaced = ReplacedCertificates::default();
        replaced.insert(&old, &new.credentials);
        let mut file = JoinFile::new(Vec::new(), ca.to_owned(), cert, key);
        file.denials.push("serial 4f".to_owned());
        file.signed_records.push(vec![0x30, 0]);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p2.join");
        fs::write(&path, file.to_text("").unwrap()).unwrap();

        assert!(write(&CredentialFiles::Join(path.clone()), &new, &replaced).unwrap());
        let saved = JoinFile::read(&path).unwrap();
        assert_eq!((saved.cert, saved.denials), (new.cert_pem, file.denials));
        assert_eq!(saved.signed_records, file.signed_records);
    }
}
