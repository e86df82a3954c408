//! Selects the node of a command from its flags, the environment and the login.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::Credentials;
use clap::Args;
use mesh_config::input::{Unreadable, read_text_or_pipe};
use mesh_config::secret::{TOKENS_FILE_BYTES_MAX, TokenFault, presented};
use mesh_proto::remedy::Remedy;
use mesh_user::UserConfig;

use super::{AdminClient, CONNECT_DEADLINE, address, this_host};
use crate::client::identity::{self, IdentityFile, Logins, UserIdentity};
use crate::process::runtime::block_on;
use crate::terminal::error::CliError;

/// The address of the node's admin API.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AdminArgs {
    /// The admin listener of the node: `[http://]HOST[:PORT]`, or `unix:PATH`; by default
    /// http://127.0.0.1:7480, or else the socket of this host's node. After `mesh login`, commands for the whole cluster use its proxies instead. [env: MESH_ADMIN=]
    #[arg(long, value_name = "URL", conflicts_with_all = ["proxy", "identity"])]
    admin: Option<String>,
    /// A file with the token that the listener requires: the token alone, or the tokens file of the node
    /// (admin.auth), whose first token is used. [env: MESH_TOKEN_FILE=]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["proxy", "identity"])]
    token_file: Option<PathBuf>,
    /// Or a proxy, HOST[:PORT] or a URL, over QUIC with the identity of a user, whose grants apply.
    /// [env: MESH_PROXY=, if --admin and MESH_ADMIN are not set]
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    proxy: Vec<String>,
    /// The user's join file, or alice.pem next to alice.key and ca.pem; by default, that of `mesh login`. [env: MESH_IDENTITY=]
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
}

/// Runs `work` with a client for the node of the arguments, and closes the client.
pub(crate) fn with_client<T>(
    args: &AdminArgs,
    work: impl AsyncFnOnce(&AdminClient) -> Result<T, CliError>,
) -> Result<T, CliError> {
    run(args.client(DefaultNode::Login)?, work)
}

/// Like [`with_client`], for commands that affect one node. They never take the proxies of a login or a join file, because
/// such an address can lead to any proxy.
pub(crate) fn with_node_client<T>(
    args: &AdminArgs,
    work: impl AsyncFnOnce(&AdminClient) -> Result<T, CliError>,
) -> Result<T, CliError> {
    run(args.client(DefaultNode::ThisHost)?, work)
}

/// Like [`with_node_client`]. If no node is named and none listens on this host, it is like [`with_client`].
pub(crate) fn with_node_or_login_client<T>(
    args: &AdminArgs,
    work: impl AsyncFnOnce(&AdminClient) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let default = if args.names_node() || (args.identity.is_none() && this_host::has_node()?) {
        DefaultNode::ProxyOfThisHost
    } else {
        DefaultNode::Login
    };
    run(args.client(default)?, work)
}

fn run<T>(
    client: AdminClient,
    work: impl AsyncFnOnce(&AdminClient) -> Result<T, CliError>,
) -> Result<T, CliError> {
    block_on(async {
        let result = work(&client).await;
        client.close().await;
        result
    })
}

/// The value of an environment variable, unless it is unset or empty.
fn env(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The node of a command whose flags and variables name none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DefaultNode {
    /// A proxy of the login; without a login, the node of this host.
    Login,
    /// The only node of this host.
    ThisHost,
    /// Like `ThisHost`, or else the only proxy of this host.
    ProxyOfThisHost,
}

/// How a command reaches its node. [`AdminArgs::route`] chooses it.
#[derive(Debug)]
enum Route {
    /// HTTP to an admin listener: the named one, or else that of this host's node.
    Listener,
    /// QUIC to the proxies of `--proxy` or `MESH_PROXY`.
    NamedProxies(Vec<String>),
    /// QUIC to the proxies that are stored with the user's identity, in its join file or its login.
    StoredProxies,
}

impl AdminArgs {
    /// Whether a flag or a variable names a listener or a proxy.
    pub(crate) fn names_node(&self) -> bool {
        let variables = ["MESH_ADMIN", "MESH_PROXY", "MESH_TOKEN_FILE"];
        self.admin.is_some()
            || self.token_file.is_some()
            || !self.proxy.is_empty()
            || variables.into_iter().any(|name| env(name).is_some())
    }

    /// Whether a flag or a variable names a listener or an identity.
    pub(crate) fn names_caller(&self) -> bool {
        self.names_listener() || self.identity_path().is_some()
    }

    /// Whether a flag names a listener, or `MESH_ADMIN` does and no flag selects QUIC. The parser rejects flags of both
    /// kinds together.
    fn names_listener(&self) -> bool {
        let has_quic_flag = !self.proxy.is_empty() || self.identity.is_some();
        self.admin.is_some()
            || self.token_file.is_some()
            || (!has_quic_flag && env("MESH_ADMIN").is_some())
    }

    /// The values of `--proxy`, or else of `MESH_PROXY`. They can be blank: `--proxy ''` selects QUIC and overrides the
    /// variable, but names no proxy.
    fn proxy_values(&self) -> Vec<String> {
        if !self.proxy.is_empty() {
            return self.proxy.clone();
        }
        env("MESH_PROXY")
            .map(|list| list.split(',').map(str::to_owned).collect())
            .unwrap_or_default()
    }

    fn identity_path(&self) -> Option<PathBuf> {
        let variable = || env("MESH_IDENTITY").map(PathBuf::from);
        self.identity.clone().or_else(variable)
    }

    /// Returns the client of [`with_client`]. The caller closes it.
    pub(crate) fn cluster_client(&self) -> Result<AdminClient, CliError> {
        self.client(DefaultNode::Login)
    }

    /// Like [`Self::cluster_client`], but presents `credentials`. The user's identity only supplies the addresses, so
    /// it may be expired or denied. Without any, the client uses `other_proxies`, or else the node of this host.
    pub(crate) fn client_as(
        &self,
        credentials: Credentials,
        other_proxies: Vec<String>,
    ) -> Result<AdminClient, CliError> {
        if self.names_listener() {
            return self.cluster_client();
        }
        let cluster = &credentials.identity().cluster;
        let mut proxies = self.proxy_values();
        if let Some(path) = self.identity_path() {
            let read = IdentityFile::new(&path).read_pem();
            let (file, user) = read.map_err(|why| CliError::Usage(format!("--identity {why}")))?;
            let other = &user.identity().cluster;
            if other != cluster {
                return Err(CliError::Usage(format!(
                    "--identity belongs to {other}, but the CA to {cluster}: name the CA of that cluster with --dir"
                )));
            }
            if !identity::names_proxies(&proxies) {
                proxies = file.proxies;
            }
        }
        if !identity::names_proxies(&proxies) {
            let login = Logins::of_user().of(cluster);
            let stored = login.and_then(|login| login.read().ok());
            proxies = stored.map_or(other_proxies, |(file, _)| file.proxies);
        }
        if proxies.is_empty() && this_host::has_node()? {
            return self.client(DefaultNode::ProxyOfThisHost);
        }
        let mut config = UserConfig::new(Arc::new(credentials), identity::proxies(&proxies)?);
        config.wait_max = CONNECT_DEADLINE;
        config.takes_leaving = true;
        Ok(AdminClient::over_quic(config))
    }

    fn client(&self, default: DefaultNode) -> Result<AdminClient, CliError> {
        match self.route(default)? {
            Route::Listener => self.listener_client(default),
            Route::NamedProxies(proxies) => {
                // Report a wrong address before a missing identity.
                identity::proxies(&proxies)?;
                self.user_client(&proxies)
            }
            Route::StoredProxies => self.user_client(&[]),
        }
    }

    /// Flags take precedence over variables, `MESH_ADMIN` over `MESH_PROXY`, and all of them over the login.
    ///
    /// # Errors
    /// If a command for one node selects QUIC but names no proxy, or the current login cannot be determined.
    fn route(&self, default: DefaultNode) -> Result<Route, CliError> {
        if self.names_listener() {
            return Ok(Route::Listener);
        }
        let proxies = self.proxy_values();
        if identity::names_proxies(&proxies) {
            return Ok(Route::NamedProxies(proxies));
        }
        let has_blank_proxy = !proxies.is_empty();
        let selects_quic = has_blank_proxy || self.identity.is_some();
        // A stored address can lead to any proxy, so it does not suit a command for one node.
        let accepts_any_proxy = default == DefaultNode::Login;
        if selects_quic {
            return if accepts_any_proxy {
                Ok(Route::StoredProxies)
            } else {
                Err(identity::no_proxy_named())
            };
        }
        let has_listener_token = env("MESH_TOKEN_FILE").is_some();
        if accepts_any_proxy && !has_listener_token && self.has_stored_proxies()? {
            return Ok(Route::StoredProxies);
        }
        Ok(Route::Listener)
    }

    /// Whether the named identity is a join file, or the user has a current login.
    fn has_stored_proxies(&self) -> Result<bool, CliError> {
        let has_join_file = self
            .identity_path()
            .is_some_and(|path| IdentityFile::new(&path).is_join());
        Ok(has_join_file || Logins::of_user().current()?.is_some())
    }

    /// # Errors
    /// If the address is invalid, or the token cannot be read.
    fn listener_client(&self, default: DefaultNode) -> Result<AdminClient, CliError> {
        let (source, text) = match &self.admin {
            Some(text) => ("--admin", Some(text.clone())),
            None => ("MESH_ADMIN", env("MESH_ADMIN")),
        };
        let address = text
            .clone()
            .map_or_else(|| this_host::address(default != DefaultNode::ThisHost), Ok)?;
        let (endpoint, url) = address::parse(&address)
            .map_err(|why| CliError::Usage(format!("{source} {address}: {why}")))?;
        let tokens = match &self.token_file {
            Some(path) => read_tokens("--token-file", path)?,
            None => match env("MESH_TOKEN_FILE") {
                Some(path) => read_tokens("MESH_TOKEN_FILE", Path::new(&path))?,
                None => Vec::new(),
            },
        };
        let ignores_login = default != DefaultNode::Login
            && text.is_none()
            && matches!(Logins::of_user().current(), Ok(Some(_)));
        Ok(AdminClient {
            endpoint,
            url,
            tokens,
            ignores_login,
        })
    }

    /// Returns a client with the user's identity. Without `named_proxies`, it uses those stored with that identity.
    fn user_client(&self, named_proxies: &[String]) -> Result<AdminClient, CliError> {
        let logins = Logins::of_user();
        let identity = UserIdentity::select(self.identity_path().as_deref(), &logins, "--proxy")?;
        let mut config = identity.config(named_proxies, &logins)?;
        config.wait_max = CONNECT_DEADLINE;
        config.takes_leaving = true;
        Ok(AdminClient::as_user(config, Some(identity)))
    }
}

/// Returns the possible tokens of a file; `source` is the flag or variable that names it.
pub(super) fn read_tokens(source: &str, path: &Path) -> Result<Vec<String>, CliError> {
    let invalid = |what: &str, remedy: Remedy| {
        CliError::Usage(format!("{source} {}: {what}; {remedy}", path.display()))
    };
    let bytes_max = u64::try_from(TOKENS_FILE_BYTES_MAX).unwrap_or(u64::MAX);
    let text = read_text_or_pipe(path, bytes_max).map_err(|Unreadable { what, remedy }| {
        invalid(
            &what,
            remedy.unwrap_or_else(|| "check the path and its permissions".into()),
        )
    })?;
    match presented(&text) {
        Ok(tokens) => Ok(tokens.into_iter().map(str::to_owned).collect()),
        Err(TokenFault { line, what, remedy }) => {
            Err(invalid(&format!("line {line}: {what}"), remedy))
        }
    }
}
