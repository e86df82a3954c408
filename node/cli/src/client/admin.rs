//! Requests to a node's admin API, and plain HTTP requests of the demo.

mod address;
mod person;
mod remote_proxy;
mod selection;
mod this_host;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::{Method, StatusCode, header};
use http_body_util::Full;
use mesh_api::admin_api::ApiError;
use mesh_config::{AdminConfig, AdminListen, DenyList};
use mesh_io::http::fetch::exchange;
use mesh_io::live::Live;
use mesh_io::net::race::{Alternating, Race};
use mesh_io::net::{SystemNetwork, resolve_address};
use mesh_os::net::{UnixStream, destination};
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_user::{DialError, GaveUp, UserClient, UserConfig};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;

pub(crate) use self::person::address_in;
use self::remote_proxy::RemoteProxy;
pub(crate) use self::selection::AdminArgs;
pub(crate) use self::selection::{with_client, with_node_client, with_node_or_login_client};
pub(crate) use self::this_host::{DEFAULT_ADMIN, default_socket};
use super::identity::UserIdentity;
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;

/// The time limit for a response of a node.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(30);

/// The time limit for closing the connection to a proxy.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The time limit for connecting to a proxy.
pub(crate) const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// A client of a node's admin API.
#[derive(Debug)]
pub(crate) struct AdminClient {
    endpoint: Endpoint,
    url: String,
    /// The possible tokens, in the order in which they are tried.
    tokens: Vec<String>,
    /// Whether the user has a login, which the command does not use.
    ignores_login: bool,
}

#[derive(Debug)]
enum Endpoint {
    Tcp(String),
    Unix(PathBuf),
    Proxy(Box<RemoteProxy>),
}

/// Sends a request for each item, and passes its response to `report`. Continues after a refusal, stops after any
/// other error, and returns all errors together.
pub(crate) async fn for_each<I, T>(
    items: &[I],
    request: impl AsyncFn(&I) -> Result<T, ClientError>,
    mut report: impl FnMut(T) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for item in items {
        match request(item).await {
            Ok(response) => report(response)?,
            Err(ClientError::Refused { reason, .. }) => errors.push(reason),
            Err(error) => {
                errors.push(error.to_string());
                break;
            }
        }
    }
    join_errors(&errors).map_err(CliError::Failed)
}

/// Joins errors, so that each is printed on its own line.
pub(crate) fn join_errors(errors: &[String]) -> Result<(), String> {
    match errors {
        [] => Ok(()),
        _ => Err(errors.join("\nerror: ")),
    }
}

/// Returns `path` with a query.
pub(crate) fn with_query(path: &str, query: &impl Serialize) -> String {
    // Cannot fail for the types in `mesh_api::admin_api`.
    let query = serde_urlencoded::to_string(query).unwrap_or_default();
    format!("{path}?{query}")
}

/// Returns the body of a request.
pub(crate) fn json(body: &impl Serialize) -> Option<Bytes> {
    // Cannot fail for the types in `mesh_api::admin_api`.
    serde_json::to_vec(body).ok().map(Bytes::from)
}

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// No connection, or it has ended before the response.
    #[error("no node answers at {url}: {reason}; {remedy}")]
    Unreachable {
        url: String,
        reason: String,
        remedy: String,
    },
    /// The response has not arrived in time. The node may still run, and may have received the request.
    #[error(
        "the request to {url} timed out: {reason}; the node may hang or be overloaded, and may still carry the request \
         out: read its log, and check the network to it"
    )]
    TimedOut { url: String, reason: String },
    /// No proxy accepts the identity, or it has expired.
    #[error(transparent)]
    Identity(GaveUp),
    /// The node returned an error.
    #[error("the node at {url} refused: {reason}")]
    Refused {
        url: String,
        reason: String,
        status: StatusCode,
        /// The node lacks the route: it returned 404 without an [`ApiError`].
        is_unknown_route: bool,
    },
    /// The response could not be parsed.
    #[error(
        "cannot parse the response of {url} ({reason}): is it the admin listener of a node with a similar version?"
    )]
    InvalidResponse { url: String, reason: String },
}

impl ClientError {
    /// Replaces the reason if the node does not have the route.
    pub(crate) fn if_too_old(mut self, text: &str) -> Self {
        if let Self::Refused {
            reason,
            is_unknown_route: true,
            ..
        } = &mut self
        {
            text.clone_into(reason);
        }
        self
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl AdminClient {
    /// Creates a client for the listener of a config, with the first token of its file. Without that, the node refuses.
    pub(crate) fn of_config(admin: &AdminConfig) -> Self {
        let file = admin.auth.tokens().and_then(|table| table.file());
        let tokens = file.and_then(|file| selection::read_tokens("admin.auth", file).ok());
        Self {
            tokens: tokens.unwrap_or_default(),
            ..Self::of_listener(&admin.listen)
        }
    }

    /// Creates a client without a token for a listener of this host.
    pub(crate) fn of_listener(listen: &AdminListen) -> Self {
        let (endpoint, url) = match listen {
            AdminListen::Tcp(address) => (
                Endpoint::Tcp(address.to_string()),
                format!("http://{address}"),
            ),
            AdminListen::Unix(path) => (
                Endpoint::Unix(path.clone()),
                format!("unix:{}", path.display()),
            ),
        };
        Self {
            endpoint,
            url,
            tokens: Vec::new(),
            ignores_login: false,
        }
    }

    /// Creates a client that connects to a proxy as a user.
    pub(crate) fn over_quic(config: UserConfig) -> Self {
        Self::as_user(config, None)
    }

    /// Like [`Self::over_quic`], for the addresses that another proxy advertises. Returns `None` if none can be used.
    pub(crate) fn of_peer(user: &UserConfig, mut addresses: Vec<String>) -> Option<Self> {
        // With a URL, a proxy could make this host send plain HTTP to another service.
        addresses.retain(|address| !address.contains('/'));
        let mut config = user.clone();
        config.proxies = addresses;
        (!config.proxies.is_empty()).then(|| Self::over_quic(config))
    }

    /// Like [`Self::over_quic`], and renews the login of `identity`.
    pub(crate) fn as_user(config: UserConfig, identity: Option<UserIdentity>) -> Self {
        Self {
            url: config.proxies.join(","),
            endpoint: Endpoint::Proxy(Box::new(RemoteProxy {
                config,
                identity,
                client: OnceCell::new(),
                failures: Arc::new(Live::new(Vec::new())),
                name: Live::new(None),
                certificate: Live::new(Vec::new()),
                avoided: Live::new(DenyList::default()),
            })),
            tokens: Vec::new(),
            ignores_login: false,
        }
    }

    /// The proxies and the identity; `None` for an admin listener.
    pub(crate) fn user_config(&self) -> Option<&UserConfig> {
        match &self.endpoint {
            Endpoint::Proxy(remote) => Some(&remote.config),
            Endpoint::Tcp(_) | Endpoint::Unix(_) => None,
        }
    }

    /// The connection to a proxy, after the first request over QUIC.
    pub(crate) fn user_client(&self) -> Option<&UserClient> {
        match &self.endpoint {
            Endpoint::Proxy(remote) => remote.client.get().map(|(client, _)| client),
            Endpoint::Tcp(_) | Endpoint::Unix(_) => None,
        }
    }

    /// The name in the certificate of the proxy that received the last request over QUIC.
    pub(crate) fn last_proxy(&self) -> Option<NodeName> {
        match &self.endpoint {
            Endpoint::Proxy(remote) => Option::clone(&remote.name.now()),
            Endpoint::Tcp(_) | Endpoint::Unix(_) => None,
        }
    }

    /// Keeps later requests over QUIC from the proxies that `list` covers. Returns `true`, and changes nothing, if it
    /// covers the proxy of the last request.
    pub(crate) fn avoid(&self, list: DenyList) -> bool {
        let Endpoint::Proxy(remote) = &self.endpoint else {
            return false;
        };
        let is_covered = list.denies_certificate(&remote.certificate.now().as_slice().into());
        if !is_covered {
            remote.avoided.replace(list);
        }
        is_covered
    }

    /// Rejects several proxies, because it would depend on chance which one the request changes.
    pub(crate) fn require_single_node(&self) -> Result<(), CliError> {
        match &self.endpoint {
            Endpoint::Proxy(remote) if remote.config.proxies.len() > 1 => Err(CliError::Usage(
                "--proxy names several proxies, but this command is for a single one: name one"
                    .into(),
            )),
            Endpoint::Tcp(_) | Endpoint::Unix(_) | Endpoint::Proxy(_) => Ok(()),
        }
    }

    /// Closes the connection to a proxy.
    pub(crate) async fn close(self) {
        if let Endpoint::Proxy(remote) = self.endpoint
            && let Some((client, renewal)) = remote.client.into_inner()
        {
            if let Some(renewal) = renewal {
                renewal.finish().await;
            }
            // The close frame is sent at once; there is no need to wait until the connection has
            // drained.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, client.shutdown()).await;
        }
    }

    /// Requests `path` and parses the response.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.call(Method::GET, path, None).await
    }

    /// Sends a request and parses the response.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<T, ClientError> {
        let response = self.request(method, path, body).await?;
        serde_json::from_slice(&response).map_err(|error| ClientError::InvalidResponse {
            url: self.url.clone(),
            reason: error.to_string(),
        })
    }

    /// Sends a request and returns the body of the response.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<Bytes, ClientError> {
        let mut tokens = self.tokens.iter();
        loop {
            let token = tokens.next();
            let (status, response) = self.exchange(&method, path, body.clone(), token).await?;
            if status.is_success() {
                return Ok(response);
            }
            if status == StatusCode::UNAUTHORIZED && tokens.len() > 0 {
                continue;
            }
            let parsed = serde_json::from_slice::<ApiError>(&response);
            let is_unknown_route = status == StatusCode::NOT_FOUND && parsed.is_err();
            let reason = match parsed {
                Ok(ApiError { error }) => error,
                Err(_) if is_unknown_route => format!(
                    "it does not know this request ({status}): check that this is the admin listener of a node, and upgrade that node"
                ),
                Err(_) => format!("{status}: {}", String::from_utf8_lossy(&response).trim()),
            };
            return Err(ClientError::Refused {
                url: self.url.clone(),
                reason,
                status,
                is_unknown_route,
            });
        }
    }

    async fn exchange(
        &self,
        method: &Method,
        path: &str,
        body: Option<Bytes>,
        token: Option<&String>,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        let unreachable = |reason: String| {
            ClientError::Unreachable {
            url: self.url.clone(),
            reason,
            remedy: match &self.endpoint {
                Endpoint::Proxy(_) => {
                    "check that it runs, that UDP or TCP reaches it, and that it accepts this identity".into()
                }
                Endpoint::Tcp(_) | Endpoint::Unix(_) if self.ignores_login => {
                    "this command acts on one node, so it does not use your login: run it on the host of that node, \
                     or name one proxy with --proxy".into()
                }
                Endpoint::Tcp(_) | Endpoint::Unix(_) => {
                    format!("check that it runs, and run this command as its account, or with sudo for a service, or name its \
                     listener with --admin or MESH_ADMIN; \
                     to reach a proxy as a user, see `{PROGRAM} login --help`")
                }
            },
        }
        };
        let timed_out = |reason: String| ClientError::TimedOut {
            url: self.url.clone(),
            reason,
        };
        let mut request = http::Request::builder()
            .method(method.clone())
            .uri(path)
            .header(header::HOST, "localhost");
        if let Some(token) = token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        if body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        let request = request
            .body(Full::new(body.unwrap_or_default()))
            .map_err(|error| unreachable(error.to_string()))?;
        // Connections through `SystemNetwork` would count as those of a node, which may change nothing.
        let exchange = async {
            match &self.endpoint {
                Endpoint::Tcp(address) => exchange(connect(address).await?, request).await,
                Endpoint::Unix(path) => exchange(UnixStream::connect(path).await?, request).await,
                Endpoint::Proxy(remote) => exchange(remote.stream().await?, request).await,
            }
        };
        tokio::time::timeout(RESPONSE_DEADLINE, exchange)
            .await
            .map_err(|_| timed_out(format!("no response within {RESPONSE_DEADLINE:?}")))?
            .map_err(|error| match error.downcast::<DialError>() {
                Ok(DialError::Ended(Some(why))) => ClientError::Identity(why),
                Ok(
                    error @ DialError::Refused {
                        reason: Reason::Timeout,
                        ..
                    },
                ) => timed_out(error.to_string()),
                Ok(error) => unreachable(error.to_string()),
                Err(error) => unreachable(format!("{error:#}")),
            })
    }
}

/// Races the addresses of `HOST:PORT`.
async fn connect(address: &str) -> io::Result<TcpStream> {
    let names = stream::iter([resolve_address(&SystemNetwork, address).await]);
    let attempt = |address| TcpStream::connect(destination(address));
    let connected = Race::TCP
        .run(&mut Alternating::default(), names, attempt)
        .await;
    connected.map_err(|mut errors| {
        errors
            .pop()
            .unwrap_or_else(|| io::ErrorKind::NotFound.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_hangs_is_not_called_absent() {
        let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = hanging.local_addr().unwrap();
        let client = AdminClient::of_listener(&AdminListen::Tcp(address));

        let error = client.get::<()>("/api/v1/status").await.unwrap_err();

        let expected =
            format!("the request to http://{address} timed out: no response within 30s;");
        assert!(error.to_string().starts_with(&expected), "{error}");
    }

    #[tokio::test]
    async fn for_each_continues_only_after_refusals() {
        let request = async |item: &&str| {
            let (url, reason) = ("u".to_owned(), (*item).to_owned());
            let remedy = "r".to_owned();
            match *item {
                "ok" => Ok(()),
                "down" => Err(ClientError::Unreachable {
                    url,
                    reason,
                    remedy,
                }),
                _ => Err(ClientError::Refused {
                    url,
                    reason,
                    status: StatusCode::FORBIDDEN,
                    is_unknown_route: false,
                }),
            }
        };
        for (items, successes, error) in [
            (["ok", "ok", "ok"], 3, None),
            (["a", "ok", "b"], 1, Some("a\nerror: b")),
            (
                ["a", "down", "ok"],
                0,
                Some("a\nerror: no node answers at u: down; r"),
            ),
        ] {
            let mut reported = 0;
            let report = |()| {
                reported += 1;
                Ok(())
            };
            let result = for_each(&items, &request, report).await;
            let message = result.err().map(|error| error.to_string());
            assert_eq!((reported, message.as_deref()), (successes, error));
        }
    }
}
