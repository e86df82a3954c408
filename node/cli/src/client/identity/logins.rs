//! The directory `$XDG_CONFIG_HOME/mesh/logins`, or `mesh/logins` in the default of [`mesh_os::dirs::user_config`].
//!
//! | file | contents |
//! |---|---|
//! | `CLUSTER.join` | the identity and its proxies |
//! | `CLUSTER.signer` | the name of the signer, if `--signer` has set one |
//! | `CLUSTER.renewal` | the time of the last attempt to renew; locked during an attempt |
//! | `CLUSTER.sso` | the address and the options of a login by single sign-on |
//! | `CLUSTER.ssh`, `CLUSTER.ssh.pub` | its ssh key and the certificate of that, if the signer has an ssh CA |
//! | `current` | the cluster that commands use |
//!
//! Readers need no lock, because files are replaced atomically. Writers lock the directory, as
//! [`mesh_link::renewal::save`] does.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use certs::ssh::SshKey;
use certs::{Credentials, format_utc};
use mesh_config::DEFAULT_SIGNER;
use mesh_config::input::read_text;
use mesh_config::join::JoinFile;
use mesh_files::atomic::{self, Durability, FileAccess};
use mesh_os::dirs::{USER_CONFIG_VARIABLE, user_config};
use mesh_os::fs::Lock;
use mesh_proto::name::{Cluster, NodeName};
use serde::{Deserialize, Serialize};

use super::file::{IdentityFileError, read_join};
use crate::terminal::error::{self, CliError};
use crate::terminal::program::PROGRAM;

const DIRECTORY: &str = "mesh/logins";
const CURRENT: &str = "current";

/// The size limit of a file with one name.
const NAME_BYTES_MAX: u64 = 1024;

/// The size limit of the file with [`SsoOptions`].
const OPTIONS_BYTES_MAX: u64 = 64 << 10;

/// The most logins that are listed.
const LOGINS_MAX: usize = 1024;

const LOCK_ATTEMPTS_MAX: u32 = 100;
const LOCK_RETRY: Duration = Duration::from_millis(100);

/// The logins of a user.
#[derive(Debug)]
pub(crate) struct Logins {
    /// `None` without a home directory.
    directory: Option<PathBuf>,
}

/// The place of the login to one cluster. It need not exist.
#[derive(Debug, Clone)]
pub(crate) struct Login {
    pub(crate) cluster: Cluster,
    path: PathBuf,
}

/// What `mesh login` alone repeats. It is not in the join file, in which earlier versions reject unknown keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SsoOptions {
    pub(crate) address: String,
    #[serde(default)]
    pub(crate) device: bool,
    /// Those of `--proxy`.
    #[serde(default)]
    pub(crate) proxies: Vec<String>,
}

/// The locked directory.
pub(crate) struct LoginWriter {
    directory: PathBuf,
    _lock: Lock,
}

impl Logins {
    /// The logins of the user of this process.
    pub(crate) fn of_user() -> Self {
        Self::of_home(std::env::home_dir())
    }

    /// The logins below `XDG_CONFIG_HOME`, or else below `home`.
    pub(crate) fn of_home(home: Option<PathBuf>) -> Self {
        // Each name is added by itself, so that the path has the separators of the system.
        let directory =
            user_config(home).map(|base| base.join(PathBuf::from_iter(Path::new(DIRECTORY))));
        Self { directory }
    }

    /// The message for a user without a directory for logins.
    pub(crate) fn no_directory() -> String {
        format!("no directory for logins: set {USER_CONFIG_VARIABLE} or XDG_CONFIG_HOME")
    }

    pub(crate) fn of(&self, cluster: &Cluster) -> Option<Login> {
        Some(Login::new(self.directory.as_ref()?, cluster))
    }

    /// The login that commands use. An inaccessible directory has none, because services often run with the `HOME`
    /// of another user.
    pub(crate) fn current(&self) -> Result<Option<Login>, CliError> {
        let Some(directory) = &self.directory else {
            return Ok(None);
        };
        let cluster = read_name(
            &directory.join(CURRENT),
            &format!("run `{PROGRAM} login --use CLUSTER`"),
        )?;
        Ok(cluster
            .map(|cluster| Login::new(directory, &cluster))
            .filter(Login::exists))
    }

    /// All logins, sorted by cluster.
    pub(crate) fn all(&self) -> Result<Vec<Login>, CliError> {
        let Some(directory) = self.directory.as_ref().filter(|path| path.exists()) else {
            return Ok(Vec::new());
        };
        let entries = fs::read_dir(directory).map_err(|error| failed("read", directory, &error))?;
        let mut all: Vec<_> = entries
            .filter_map(|entry| Login::at(&entry.ok()?.path()))
            .take(LOGINS_MAX)
            .collect();
        all.sort_by(|one, other| one.cluster.cmp(&other.cluster));
        Ok(all)
    }

    /// Creates the directory, restricts it to its owner, and locks it.
    pub(crate) async fn write(&self) -> Result<LoginWriter, CliError> {
        let directory = self
            .directory
            .clone()
            .ok_or_else(|| CliError::Failed(Self::no_directory()))?;
        reject_sudo(&directory)?;
        let unusable = |error: io::Error| failed("create", &directory, &error);
        mesh_os::fs::create_private_dir_all(&directory).map_err(unusable)?;
        mesh_os::fs::restrict_dir(&directory).map_err(unusable)?;
        for _ in 0..LOCK_ATTEMPTS_MAX {
            if let Some(lock) = mesh_os::fs::try_lock(&directory).map_err(unusable)? {
                let writer = LoginWriter {
                    directory,
                    _lock: lock,
                };
                writer.remove_unfinished_files();
                return Ok(writer);
            }
            tokio::time::sleep(LOCK_RETRY).await;
        }
        Err(CliError::Failed(format!(
            "another process has locked {}: try again when it has ended",
            directory.display()
        )))
    }
}

impl Login {
    fn new(directory: &Path, cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.clone(),
            path: directory.join(mesh_os::fs::unreserved_name(&format!("{cluster}.join"))),
        }
    }

    /// Recognizes a login by its path, so that the lines of `mesh ssh-config` work in any environment.
    pub(crate) fn at(path: &Path) -> Option<Self> {
        let directory = path.parent().filter(|parent| parent.ends_with(DIRECTORY))?;
        let name = path.file_name()?;
        let cluster = name.to_str()?.strip_suffix(".join")?;
        let login = Self::new(directory, &cluster.trim_start_matches('_').parse().ok()?);
        (login.path.file_name() == Some(name)).then_some(login)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn exists(&self) -> bool {
        self.path.symlink_metadata().is_ok()
    }

    /// Whether commands use this login by default.
    pub(super) fn is_current(&self) -> bool {
        let selected = read_name::<Cluster>(&self.path.with_file_name(CURRENT), "");
        selected.is_ok_and(|selected| selected.as_ref() == Some(&self.cluster))
    }

    /// Returns `None` for a login by file, beside which an earlier version may have left the options.
    pub(crate) fn sso_options(&self) -> Option<SsoOptions> {
        let options = read_text(&self.options_path(), OPTIONS_BYTES_MAX).ok()?;
        let is_by_file = self.read().is_ok_and(|(_, stored)| !stored.terms().is_sso);
        toml::from_str(&options).ok().filter(|_| !is_by_file)
    }

    /// The error for a login that does not exist.
    pub(crate) fn missing(&self) -> CliError {
        CliError::Usage(format!(
            "not logged in to {}: run `{PROGRAM} login ADDRESS` or `{PROGRAM} login FILE`, or see `{PROGRAM} login --list`",
            self.cluster
        ))
    }

    /// The error for a login whose file has an invalid content.
    pub(super) fn damaged(&self) -> CliError {
        let again = self.sso_options().map_or("login FILE", |_| "login");
        CliError::Usage(format!(
            "the login to {cluster} is damaged ({}): run `{PROGRAM} {again}` again, or `{PROGRAM} logout {cluster}`",
            self.path.display(),
            cluster = self.cluster
        ))
    }

    /// Returns the file and its credentials, which may have expired.
    pub(crate) fn read(&self) -> Result<(JoinFile, Credentials), IdentityFileError> {
        read_join(&self.path)
    }

    /// The agent that renews the certificate.
    pub(crate) fn signer(&self) -> Result<NodeName, CliError> {
        match read_name(&self.signer_path(), "remove the file")? {
            Some(name) => Ok(name),
            None => DEFAULT_SIGNER
                .parse()
                .map_err(|error| CliError::Failed(format!("{error}"))),
        }
    }

    pub(crate) fn ssh_key_path(&self) -> PathBuf {
        self.path.with_extension("ssh")
    }

    fn ssh_certificate_path(&self) -> PathBuf {
        self.path.with_extension("ssh.pub")
    }

    pub(super) fn attempt_path(&self) -> PathBuf {
        self.path.with_extension("renewal")
    }

    fn signer_path(&self) -> PathBuf {
        self.path.with_extension("signer")
    }

    fn options_path(&self) -> PathBuf {
        self.path.with_extension("sso")
    }
}

impl LoginWriter {
    pub(crate) fn login(&self, cluster: &Cluster) -> Login {
        Login::new(&self.directory, cluster)
    }

    /// Creates or replaces the login to the cluster of `credentials`. `ssh` is a key and its certificate.
    pub(crate) fn store(
        &self,
        file: &JoinFile,
        credentials: &Credentials,
        signer: Option<&NodeName>,
        options: Option<&SsoOptions>,
        ssh: Option<(&SshKey, &str)>,
    ) -> Result<(), CliError> {
        let login = self.login(&credentials.identity().cluster);
        let comment = format!(
            "{} until {}.\nThis file contains a private key. Keep it readable only by its owner{}.",
            credentials.identity(),
            format_utc(credentials.not_after()),
            mesh_os::host::ADVICE.keep_private,
        );
        let text = file
            .to_text(&comment)
            .map_err(|error| CliError::Failed(error.to_string()))?;
        if let Some(signer) = signer {
            self.replace(&login.signer_path(), &format!("{signer}\n"))?;
        }
        self.replace(&login.attempt_path(), "")?;
        self.replace(&login.path, &text)?;
        match options {
            Some(options) => {
                let text = toml::to_string(options).map_err(error::failed)?;
                self.replace(&login.options_path(), &text)
            }
            None => remove_file(&login.options_path()),
        }?;
        // After a crash, ssh must not find a certificate that belongs to another key.
        remove_file(&login.ssh_certificate_path())?;
        let Some((key, certificate)) = ssh else {
            return remove_file(&login.ssh_key_path());
        };
        self.replace(
            &login.ssh_key_path(),
            &key.to_text().map_err(error::failed)?,
        )?;
        self.replace(&login.ssh_certificate_path(), &format!("{certificate}\n"))
    }

    /// Makes commands use this login.
    pub(crate) fn select(&self, login: &Login) -> Result<(), CliError> {
        self.replace(
            &self.directory.join(CURRENT),
            &format!("{}\n", login.cluster),
        )
    }

    /// Removes a login. No other one becomes current, so that commands never change their cluster unnoticed.
    pub(crate) fn remove(&self, login: &Login) -> Result<(), CliError> {
        let current = self.directory.join(CURRENT);
        // A damaged selection is removed too, because it fails every command.
        let selected = read_name::<Cluster>(&current, "").ok().flatten();
        let is_current = selected.is_none_or(|cluster| cluster == login.cluster);
        let files = [
            login.ssh_key_path(),
            login.ssh_certificate_path(),
            login.path.clone(),
            login.signer_path(),
            login.attempt_path(),
            login.options_path(),
        ];
        for path in files.into_iter().chain(is_current.then_some(current)) {
            remove_file(&path)?;
        }
        Ok(())
    }

    /// Writes a private file. After a crash or an error, it has its previous or its new content.
    fn replace(&self, path: &Path, text: &str) -> Result<(), CliError> {
        atomic::write(path, text.as_bytes(), FileAccess::Private, Durability::Full)
            .map_err(|error| failed("write", path, &error))
    }

    /// A crash during a write leaves a temporary file, which can contain a key.
    fn remove_unfinished_files(&self) {
        for entry in fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
        {
            if entry.file_name().as_encoded_bytes().starts_with(b".tmp") {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Removes a file, which need not exist.
fn remove_file(path: &Path) -> Result<(), CliError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(failed("remove", path, &error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Reads a file with one name; `None` if it does not exist or its directory is inaccessible.
fn read_name<T: std::str::FromStr>(path: &Path, remedy: &str) -> Result<Option<T>, CliError> {
    if !path.exists() {
        return Ok(None);
    }
    let invalid = |what: &str| CliError::Usage(format!("{} {what}: {remedy}", path.display()));
    let text = read_text(path, NAME_BYTES_MAX).map_err(|error| invalid(&error.what))?;
    let name = text.trim().parse();
    name.map(Some)
        .map_err(|_| invalid("contains no valid name"))
}

/// `sudo -E` keeps `HOME`, and the user could not read the files that root creates there.
fn reject_sudo(directory: &Path) -> Result<(), CliError> {
    let existing = directory.ancestors().find_map(|path| path.metadata().ok());
    if existing.is_some_and(|metadata| mesh_os::fs::belongs_to_sudo_caller(&metadata)) {
        return Err(CliError::Usage(format!(
            "{} belongs to the user who ran sudo: run this command without sudo",
            directory.display()
        )));
    }
    Ok(())
}

fn failed(action: &str, path: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!(
        "cannot {action} {}: {error}; check its permissions and the free space, or set XDG_CONFIG_HOME",
        path.display()
    ))
}
