//! `--proxy` and `--identity`: the proxies and the credentials of a verb.

use std::path::Path;
use std::sync::Arc;

use certs::{Credentials, Kind};

use super::CliError;
use crate::user::spec;

/// The maximum number of proxies of one command.
const PROXIES_MAX: usize = 16;

/// Parses the proxies of `--proxy`.
///
/// # Errors
/// If there are none or too many, or one is invalid.
pub(super) fn proxies(texts: &[String]) -> Result<Vec<String>, CliError> {
    let texts: Vec<&str> = texts
        .iter()
        .map(|text| text.trim())
        .filter(|text| !text.is_empty())
        .collect();
    if texts.is_empty() {
        return Err(CliError::Usage(
            "no proxy is named: write --proxy HOST[:PORT], or set MESH_PROXY".into(),
        ));
    }
    if texts.len() > PROXIES_MAX {
        return Err(CliError::Usage(format!(
            "--proxy names more than {PROXIES_MAX} proxies: a DNS name may resolve to several"
        )));
    }
    texts
        .into_iter()
        .map(|text| {
            spec::proxy_address(text).map_err(|error| CliError::Usage(format!("--proxy {error}")))
        })
        .collect()
}

/// Loads the credentials of `--identity`, for `verb`.
///
/// # Errors
/// If there are none, or they are not a user's.
pub(super) fn identity(cert: Option<&Path>, verb: &str) -> Result<Arc<Credentials>, CliError> {
    let cert = cert.filter(|path| !path.as_os_str().is_empty()).ok_or_else(|| {
        CliError::Usage(
            "no identity is named: write --identity alice.pem, or set MESH_IDENTITY; `node certs issue user alice` creates one".into(),
        )
    })?;
    load(cert, "--identity", verb)
}

/// Loads a user's credentials, for `verb`. Errors call the file `argument`.
pub(super) fn load(cert: &Path, argument: &str, verb: &str) -> Result<Arc<Credentials>, CliError> {
    if cert.extension().is_some_and(|extension| extension == "key") {
        return Err(CliError::Usage(format!(
            "{argument} {}: name the certificate, {}; its key is read from the same directory",
            cert.display(),
            cert.with_extension("pem").display()
        )));
    }
    let key = cert.with_extension("key");
    let ca = cert.with_file_name("ca.pem");
    let credentials = Credentials::load(&ca, cert, &key)
        .map_err(|error| CliError::Usage(format!("{argument}: {error}")))?;
    let identity = credentials.identity();
    if identity.kind != Kind::User {
        return Err(CliError::Usage(format!(
            "{argument} {}: this certificate is {identity}, and `{verb}` requires a user's: issue one with `node certs issue user NAME`",
            cert.display()
        )));
    }
    Ok(Arc::new(credentials))
}
