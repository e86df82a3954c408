//! The identity and the proxies of a command: those of `--identity` and `--proxy`, or else those of the login.
//!
//! | file | contents |
//! |---|---|
//! | `file.rs` | reads a join file, or a certificate with the files beside it |
//! | `logins.rs` | the directory of `mesh login` |
//! | `follow.rs` | applies changes of the files to a running command |
//! | `renewal.rs` | renews a login beside a command |

mod file;
mod follow;
mod logins;
mod renewal;

use std::path::Path;
use std::sync::Arc;

use certs::Credentials;
use mesh_io::clock::WallClock;
use mesh_io::tasks::Tasks;
use mesh_user::{LoginEnd, UserConfig, UserDialer, spec};
use tokio::runtime::Handle;

pub(crate) use self::file::{IdentityFile, check_time, import, is_same_mesh, new_file_remedy};
pub(crate) use self::logins::{Login, Logins, SsoOptions};
pub(crate) use self::renewal::LoginRenewal;
use super::connection::Notice;
use crate::process::watch::Scanner;
use crate::terminal::error::CliError;
use crate::terminal::print::remark;
use crate::terminal::program::PROGRAM;

/// The maximum number of proxies of one command.
const PROXIES_MAX: usize = 16;

/// A user's valid certificate, and its origin.
#[derive(Debug, Clone)]
pub(crate) struct UserIdentity {
    pub(crate) file: IdentityFile,
    pub(crate) credentials: Arc<Credentials>,
    /// The proxies of a join file.
    proxies: Vec<String>,
}

impl UserIdentity {
    /// Loads the identity of `--identity`, or else the current login, for `command`.
    ///
    /// # Errors
    /// If there is neither, or it is not a user's valid certificate.
    pub(crate) fn select(
        named: Option<&Path>,
        logins: &Logins,
        command: &str,
    ) -> Result<Self, CliError> {
        if let Some(path) = named.filter(|path| !path.as_os_str().is_empty()) {
            return Self::load(path, "--identity", command);
        }
        match logins.current()? {
            Some(login) => Self::load(login.path(), "the login", command),
            None if logins.all().is_ok_and(|all| !all.is_empty()) => Err(CliError::Usage(format!(
                "no login is selected: run `{PROGRAM} login --use CLUSTER`, with a cluster of `{PROGRAM} login --list`"
            ))),
            None => Err(CliError::Usage(format!(
                "no identity is named: run `{PROGRAM} login ADDRESS` or `{PROGRAM} login alice.join`, write --identity alice.pem, or set MESH_IDENTITY; \
                 `{PROGRAM} certs bundle user alice` creates one"
            ))),
        }
    }

    /// Loads a file, for `command`. Errors call it `argument`.
    ///
    /// # Errors
    /// If it is not a user's valid certificate.
    pub(crate) fn load(path: &Path, argument: &str, command: &str) -> Result<Self, CliError> {
        let file = IdentityFile::new(path);
        let (credentials, proxies) = file.load(argument, command)?;
        Ok(Self {
            file,
            credentials: Arc::new(credentials),
            proxies,
        })
    }

    /// Returns the config with the proxies of `--proxy`, or else of the join file, or else of the login to the mesh
    /// of this identity.
    ///
    /// # Errors
    /// If there are no proxies, or one is invalid.
    pub(crate) fn config(&self, named: &[String], logins: &Logins) -> Result<UserConfig, CliError> {
        let proxies = if names_proxies(named) {
            proxies(named)?
        } else if self.proxies.is_empty() {
            let login = logins.of(&self.credentials.identity().cluster);
            let stored = login.and_then(|login| login.read().ok());
            let stored = stored.filter(|(_, stored)| is_same_mesh(stored, &self.credentials));
            proxies(&stored.map(|(file, _)| file.proxies).unwrap_or_default())?
        } else {
            self.proxies.clone()
        };
        Ok(UserConfig::new(self.credentials.clone(), proxies))
    }

    /// Warns if a login by single sign-on ends soon. For commands that do not [follow](Self::follow) their identity.
    pub(crate) fn warn_of_end(&self) {
        let now = WallClock::system().unix_time();
        if let Some(warning) = LoginEnd::of(&self.credentials).and_then(|end| end.warning(now)) {
            remark(&format!("warning: {warning}{}\n", self.file.selection()));
        }
    }

    /// Gives a client the credentials whenever their files change, and warns of the end of a login by single sign-on,
    /// until the result is dropped.
    pub(crate) fn follow(
        &self,
        client: UserDialer,
        report: impl Fn(&Notice<'_>) + Send + 'static,
    ) -> Tasks {
        follow::start(&self.file, Scanner::new(&Handle::current()), client, report)
    }

    /// Like [`Self::follow`], for a command that runs thousands of times at once. Linux gives a user only 128
    /// instances of inotify, which editors and other programs need.
    pub(crate) fn poll(
        &self,
        client: UserDialer,
        report: impl Fn(&Notice<'_>) + Send + 'static,
    ) -> Tasks {
        follow::start(
            &self.file,
            Scanner::polling(follow::POLL_INTERVAL),
            client,
            report,
        )
    }

    /// Connects and renews, if this is a login whose renewal is due. Otherwise it does not use the network.
    pub(crate) async fn renew_if_due(&self, config: UserConfig) {
        if let Some(login) = self.renewed_login() {
            renewal::attempt_once(login, config).await;
        }
    }

    /// Renews the certificate whenever it is due, if it is that of a login.
    pub(crate) fn renew(&self, client: UserDialer) -> LoginRenewal {
        LoginRenewal::start(self.renewed_login(), self.credentials.clone(), client)
    }

    /// The login of this identity, unless it is one by single sign-on, which is never renewed.
    fn renewed_login(&self) -> Option<Login> {
        Login::at(self.file.path()).filter(|_| !self.credentials.terms().is_sso)
    }
}

/// Whether `--proxy` has an address. An empty value overrides `MESH_PROXY`, and names none.
pub(crate) fn names_proxies(texts: &[String]) -> bool {
    texts.iter().any(|text| !text.trim().is_empty())
}

/// The error of a command that needs the address of a proxy, and has none.
pub(crate) fn no_proxy_named() -> CliError {
    CliError::Usage("no proxy is named: write --proxy HOST[:PORT], or set MESH_PROXY".into())
}

/// Parses the proxies of `--proxy`.
///
/// # Errors
/// If there are none or too many, or one is invalid.
pub(crate) fn proxies(texts: &[String]) -> Result<Vec<String>, CliError> {
    let texts: Vec<&str> = texts
        .iter()
        .map(|text| text.trim())
        .filter(|text| !text.is_empty())
        .collect();
    if texts.is_empty() {
        return Err(no_proxy_named());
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
