//! The files of a user's identity: a join file, or a certificate beside its key and `ca.pem`.

use std::io;
use std::path::{Path, PathBuf};

use certs::{Credentials, CredentialsError, Kind, PEM_BYTES_MAX, format_utc};
use mesh_config::CredentialFiles;
use mesh_config::input::read_text;
use mesh_config::join::JoinFile;
use mesh_io::clock::WallClock;
use mesh_user::LoginEnd;

use super::logins::Login;
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;

/// The remedy for a file that no longer works.
pub(crate) fn new_file_remedy() -> String {
    format!(
        "request a new file from the cluster's operator (`{PROGRAM} certs bundle user NAME`), and run `{PROGRAM} login FILE`"
    )
}

/// The file that `--identity` names.
#[derive(Debug, Clone)]
pub(crate) struct IdentityFile {
    path: PathBuf,
    is_join: bool,
}

/// An identity cannot be read. The text begins with the file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityFileError {
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error("{} {problem}", path.display())]
    Join { path: PathBuf, problem: String },
}

impl IdentityFile {
    /// Recognizes a join file by its name or its content. Reads no pipe, whose content would be lost.
    pub(crate) fn new(path: &Path) -> Self {
        let has_version = |text: String| JoinFile::is_resembled_by(&text);
        Self {
            path: path.to_owned(),
            is_join: has_extension(path, "join")
                || read_text(path, PEM_BYTES_MAX).is_ok_and(has_version),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn is_join(&self) -> bool {
        self.is_join
    }

    /// Whether this is the join file of a proxy or an agent.
    pub(crate) fn is_of_node(&self) -> bool {
        self.is_join
            && self.read().is_ok_and(|(credentials, _)| {
                matches!(credentials.identity().kind, Kind::Proxy | Kind::Agent)
            })
    }

    /// The files that a renewal replaces.
    pub(crate) fn credential_files(&self) -> CredentialFiles {
        let [_, cert, key] = separate_files(&self.path);
        if self.is_join {
            CredentialFiles::Join(cert)
        } else {
            CredentialFiles::Separate { cert, key }
        }
    }

    /// Returns the same file with an absolute path.
    pub(crate) fn absolute(&self) -> io::Result<Self> {
        Ok(Self {
            path: std::path::absolute(&self.path)?,
            is_join: self.is_join,
        })
    }

    /// The end of a line of [`LoginEnd`]. It is empty unless `mesh login` alone would repeat another login.
    pub(super) fn selection(&self) -> String {
        match Login::at(&self.path).filter(|login| !login.is_current()) {
            Some(Login { cluster, .. }) => format!(", after `{PROGRAM} login --use {cluster}`"),
            None => String::new(),
        }
    }

    /// All files of the identity.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        if self.is_join {
            vec![self.path.clone()]
        } else {
            separate_files(&self.path).into()
        }
    }

    /// Returns the credentials, which may have expired, and the proxies of a join file.
    pub(super) fn read(&self) -> Result<(Credentials, Vec<String>), IdentityFileError> {
        if self.is_join {
            let (file, credentials) = read_join(&self.path)?;
            return Ok((credentials, file.proxies));
        }
        let [ca, cert, key] = separate_files(&self.path);
        let credentials = Credentials::read(&ca, &cert, &key)?;
        Ok((credentials.at(WallClock::system().unix_time()), Vec::new()))
    }

    /// Returns the texts of a user's identity. An error begins with the file.
    pub(crate) fn read_pem(&self) -> Result<(JoinFile, Credentials), String> {
        let text = read_text(&self.path, PEM_BYTES_MAX)
            .map_err(|error| format!("{} {}", self.path.display(), error.what))?;
        import(&self.path, &text)
    }

    /// Like [`Self::read`], for a user's valid certificate only. Errors call the file `argument`.
    pub(super) fn load(
        &self,
        argument: &str,
        command: &str,
    ) -> Result<(Credentials, Vec<String>), CliError> {
        let usage = |problem: String| CliError::Usage(format!("{argument} {problem}"));
        if let Some(login) = Login::at(&self.path).filter(|login| !login.exists()) {
            return Err(login.missing());
        }
        reject_key(&self.path).map_err(usage)?;
        let invalid =
            |error: &dyn std::error::Error| CliError::Usage(format!("{argument}: {error}"));
        let (credentials, proxies) = self.read().map_err(|error| {
            // Except for a file that cannot be read, the remedies of the error do not fit a login.
            let login =
                Login::at(&self.path).filter(|_| read_text(&self.path, PEM_BYTES_MAX).is_ok());
            login.map_or_else(|| invalid(&error), |login| login.damaged())
        })?;
        require_user(&self.path, &credentials, command, self.is_join).map_err(usage)?;
        let now = WallClock::system().unix_time();
        if let Some(ended) = LoginEnd::of(&credentials).and_then(|end| end.passed(now)) {
            return Err(CliError::Usage(ended + &self.selection()));
        }
        if self.is_join {
            check_time(&self.path, &credentials).map_err(usage)?;
        } else {
            let now = WallClock::system().tls_time();
            credentials
                .check_time(now)
                .map_err(|error| invalid(&error))?;
        }
        Ok((credentials, proxies))
    }
}

/// Converts the argument of `mesh login`, whose content is `text`, to a user's join file. It may have expired.
///
/// # Errors
/// The text begins with the file.
pub(crate) fn import(path: &Path, text: &str) -> Result<(JoinFile, Credentials), String> {
    reject_key(path)?;
    let is_certificate = text.contains("-----BEGIN ")
        && !JoinFile::is_resembled_by(text)
        && !has_extension(path, "join")
        && path.is_file();
    let file = if is_certificate {
        let [ca, cert, key] = separate_files(path);
        // Its errors name the faulty one of the three files.
        Credentials::read(&ca, &cert, &key).map_err(|error| error.to_string())?;
        let read = |path: &Path| match certs::read_pem(path) {
            Ok(pem) => Ok(String::from_utf8_lossy(&pem).into_owned()),
            Err(error) => Err(error.to_string()),
        };
        Ok(JoinFile::new(
            Vec::new(),
            read(&ca)?,
            read(&cert)?,
            read(&key)?,
        ))
    } else {
        JoinFile::parse(text)
    };
    let (file, credentials) = check_join(path, file).map_err(|error| error.to_string())?;
    require_user(path, &credentials, "login", true)?;
    Ok((file, credentials))
}

/// Checks that the certificate of a user's join file is valid now.
///
/// # Errors
/// The text begins with the file.
pub(crate) fn check_time(path: &Path, credentials: &Credentials) -> Result<(), String> {
    match credentials.check_time(WallClock::system().tls_time()) {
        Ok(()) => Ok(()),
        Err(CredentialsError::Expired { not_after, .. }) => Err(format!(
            "{}: expired at {}; {remedy}, or check this host's clock",
            path.display(),
            format_utc(not_after),
            remedy = new_file_remedy()
        )),
        Err(error) => Err(error.to_string()),
    }
}

/// Whether both have the same cluster and a common authority. Two meshes can have the same name.
pub(crate) fn is_same_mesh(one: &Credentials, other: &Credentials) -> bool {
    one.identity().cluster == other.identity().cluster
        && one
            .authority_keys()
            .any(|key| other.authority_keys().any(|other| other == key))
}

pub(super) fn read_join(path: &Path) -> Result<(JoinFile, Credentials), IdentityFileError> {
    check_join(path, JoinFile::read(path))
}

fn check_join(
    path: &Path,
    file: Result<JoinFile, String>,
) -> Result<(JoinFile, Credentials), IdentityFileError> {
    let invalid = |problem| IdentityFileError::Join {
        path: path.to_owned(),
        problem,
    };
    let mut file = file.map_err(invalid)?;
    if !file.proxies.is_empty() {
        file.proxies = super::proxies(&file.proxies)
            .map_err(|error| invalid(format!("has an invalid list of proxies: {error}")))?;
    }
    let [ca, cert, key] = [&file.ca, &file.cert, &file.key].map(String::as_bytes);
    let credentials = Credentials::from_embedded_pem(path, ca, cert, key)?;
    Ok((file, credentials.at(WallClock::system().unix_time())))
}

fn require_user(
    path: &Path,
    credentials: &Credentials,
    required_by: &str,
    is_join: bool,
) -> Result<(), String> {
    let identity = credentials.identity();
    if identity.kind == Kind::User {
        return Ok(());
    }
    let command = if is_join { "bundle" } else { "issue" };
    Err(format!(
        "{}: this certificate is {identity}, and `{required_by}` requires a user's: issue one with `{PROGRAM} certs {command} user NAME`",
        path.display()
    ))
}

fn reject_key(path: &Path) -> Result<(), String> {
    if has_extension(path, "key") {
        return Err(format!(
            "{}: name the certificate, {}; its key is read from the same directory",
            path.display(),
            path.with_extension("pem").display()
        ));
    }
    Ok(())
}

fn has_extension(path: &Path, expected: &str) -> bool {
    path.extension()
        .is_some_and(|extension| extension == expected)
}

/// Returns the files of the authority, the certificate and the key.
fn separate_files(cert: &Path) -> [PathBuf; 3] {
    [
        cert.with_file_name("ca.pem"),
        cert.to_owned(),
        cert.with_extension("key"),
    ]
}
