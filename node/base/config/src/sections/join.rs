//! `join`: one file that replaces `[tls]` and the addresses to dial.

use std::path::{Path, PathBuf};

use certs::{Credentials, Kind, PEM_BYTES_MAX};
use data_encoding::BASE64;
use mesh_proto::remedy::Remedy;

use super::renewal::CredentialFiles;
use super::saved::REPAIR;
use super::tls::{CredentialsProblem, LoadedCredentials, check_time};
use crate::DenyEntry;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::join::{JoinFile, JoinFileError};
use crate::origins::Origin;
use crate::role::Role;
use crate::setup_layout::renew_command;
use crate::values::parse_proxy_address;

const KEY: &FullKey = &key!(join);

/// Replaces the path in messages and in the effective config, if the key has the content of a file.
pub(super) const CONTENT_NAME: &str = "(the given join file)";

/// Returns the text of a join file if a variable or a flag has it, plain or in Base64. A config file cannot have it,
/// because config files are not private.
pub(super) fn content(check: &mut Checker<'_>) -> Option<String> {
    if matches!(check.origin(KEY), Origin::File { .. }) {
        return None;
    }
    let value = check.written(KEY)?.as_str()?;
    let decoded = BASE64.decode(value.replace(char::is_whitespace, "").as_bytes());
    let decoded = decoded
        .ok()
        .and_then(|it| mesh_files::text::decode_text(&it).ok());
    let text = decoded.unwrap_or_else(|| value.to_owned());
    JoinFile::is_resembled_by(&text).then(|| {
        check.show(KEY, CONTENT_NAME);
        text
    })
}

/// Loads the join file, and sets absent keys from it: the role, and the proxies of an agent or the peers
/// of a proxy. `is_saved` means that the agent has written the file in an enrolment. With `content`, `path` is only a name.
pub(super) fn load(
    check: &mut Checker<'_>,
    path: PathBuf,
    content: Option<String>,
    is_saved: bool,
) -> Option<LoadedCredentials> {
    for key in &[key!(tls.ca), key!(tls.cert), key!(tls.key)] {
        if check.is_set(key) {
            let what = "is set, but join is too, and its file contains one";
            check.error(key, what, "remove one of the two");
        }
    }
    let Some((
        credentials,
        JoinFile {
            proxies,
            denials,
            signed_records,
            ..
        },
    )) = read(check, &path, content, is_saved)
    else {
        // The file may contain the missing values.
        if check.files.may_be_missing() {
            // This check can succeed without the file, so it must still report all other missing keys.
            check.ignore_missing_key(&key!(agent.proxies));
        } else {
            check.ignore_missing_keys();
        }
        return None;
    };
    let (role, proxies_key) = match credentials.identity().kind {
        Kind::Proxy => (Role::Proxy, key!(proxy.peers)),
        Kind::Agent => (Role::Agent, key!(agent.proxies)),
        Kind::User => {
            return check.reject(
                KEY,
                format!("{path:?} has the identity of a user, but a node is a proxy or an agent"),
                Remedy::from("create one with ").command("certs bundle agent NAME"),
            );
        }
    };
    check.set_if_absent(&key!(role), role.as_str());
    // A role that differs from the certificate's is reported by `for_role`.
    if check.written(&key!(role))? == role.as_str() {
        check.set_if_absent(&proxies_key, proxies.clone());
    }
    // Later versions may have further kinds of entries.
    let cluster = &credentials.identity().cluster;
    check.join_records = signed_records;
    check.join_denials = denials
        .iter()
        .flat_map(|line| DenyEntry::parse(line, cluster))
        .collect();
    Some(LoadedCredentials {
        credentials,
        files: CredentialFiles::Join(path),
        proxies,
        cert_key: KEY,
        ca_key: KEY,
    })
}

fn read(
    check: &mut Checker<'_>,
    path: &Path,
    content: Option<String>,
    is_saved: bool,
) -> Option<(Credentials, JoinFile)> {
    let text = content.or_else(|| {
        let text = check.read_text(KEY, path, PEM_BYTES_MAX)?;
        check.warn_if_readable(KEY, path);
        Some(text)
    })?;
    let file = match JoinFile::from_text(&text) {
        Ok(file) => file,
        Err(JoinFileError { line, what, remedy }) => {
            let line = line.map(|line| format!(":{line}")).unwrap_or_default();
            let remedy = if is_saved { REPAIR.into() } else { remedy };
            return check.reject(KEY, format!("{}{line} {what}", path.display()), remedy);
        }
    };
    let [ca, cert, key] = [&file.ca, &file.cert, &file.key].map(String::as_bytes);
    let mut remedy = Remedy::from("make a new file with ")
        .command("certs bundle")
        .then(", or check this host's clock");
    let checked = Credentials::from_join_file(path, ca, cert, key).and_then(|credentials| {
        if check.now < credentials.not_before()
            && let Some(command) = renew_command(path, credentials.identity())
        {
            remedy = Remedy::from("check this host's clock, and then run ").then(command);
        }
        check_time(check, &credentials)
    });
    match checked {
        Ok(credentials) => {
            for address in &file.proxies {
                parse_proxy_address(check, KEY, address)?;
            }
            Some((credentials, file))
        }
        Err(error) => check.reject(KEY, CredentialsProblem::of(&error, path, path).what, remedy),
    }
}
