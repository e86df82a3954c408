//! An HTTP/1 proxy: `CONNECT`, and requests in absolute form (RFC 9112, section 3.2).
//!
//! Each request is authenticated and dialled by itself, so that no stream outlasts a grant or delays an agent's drain.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION};
use http::uri::Scheme;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use mesh_config::AgentSelector;
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::connection::{ConnectionState, UserIo};
use mesh_io::http::error::HttpError;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::server::{HttpServer, RelayService};
use mesh_io::http::transparent::{ExchangeProgress, RelayBody, full, received, send_once};
use mesh_io::http::upgrade::{check_connect, target_stream, user_socket};
use mesh_io::http::{abandoned, hop_by_hop, refusal, web};
use mesh_io::net::Socket;
use mesh_io::tasks::when_woken;
use mesh_io::{escape, forward};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    Gateway, GatewayError, ProxyCredentials, TargetStream, TunnelEnds, connect_line, destination,
};
use crate::log_target;

/// How long connections to targets may take to close after that of the client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a client that has closed its sending side waits for the response of a target.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(5);

const CHALLENGE: &str =
    "Basic realm=\"mesh: an agent as the name, and a token as the password\", charset=\"UTF-8\"";

/// Serves requests until the connection ends or becomes a tunnel. `first` was read from the socket already, and the first
/// head must be complete at `deadline`.
pub(super) async fn serve<G: Gateway>(
    mut socket: Box<dyn Socket>,
    first: u8,
    gateway: &Arc<G>,
    deadline: Instant,
    leaving: impl Future<Output = ()> + Send,
) -> Option<TunnelEnds> {
    let read_first = connect_line::read(&mut socket, first, deadline).await;
    let cut = CancellationToken::new();
    let executor = TrackedExecutor::new(cut.clone());
    let cut = cut.drop_guard();
    let state = ConnectionState::new(true);
    let client = Arc::new(ProxyClient {
        gateway: gateway.clone(),
        state: state.clone(),
        executor: executor.clone(),
        tunnel: Mutex::default(),
        has_fetched: CancellationToken::new(),
    });
    let io = UserIo::new(socket, read_first.into(), state.clone());
    let service: RelayService = Box::new({
        let client = client.clone();
        move |request| Box::pin(client.clone().answer(request))
    });
    let served = HttpServer::new(executor.clone()).relay(io, service, Box::pin(leaving));
    let is_late = async {
        sleep_until(deadline).await;
        state.idle_since() == Some(0)
    };
    let abandoned = abandoned::unanswered(&state, async {
        client.has_fetched.cancelled().await;
        sleep(HALF_CLOSED_TIMEOUT).await;
    });
    tokio::select! {
        biased;
        never = when_woken(gateway.count_responses(&state)) => match never {},
        true = is_late => gateway.report(&GatewayError::Timeout),
        () = abandoned => tracing::debug!(target: log_target::HTTP, "ended the request of a half-closed client"),
        served = served => match served {
            Ok(()) => {}
            // hyper has sent the response itself.
            Err(HttpError::Http1(error)) if error.is_parse() => {
                gateway.report(&GatewayError::Handshake(error.to_string()));
            }
            Err(error) => tracing::debug!(target: log_target::HTTP, %error, "a connection failed"),
        },
    }
    let tunnel = client.tunnel.lock().take();
    let Some((upgrade, target)) = tunnel else {
        let _ = timeout(CLOSE_TIMEOUT, executor.join()).await;
        return None;
    };
    let (target, read) = match target {
        PendingTunnel::Connected(stream) => (stream, Bytes::new()),
        PendingTunnel::Upgraded(upgrade) => {
            let (socket, read) = target_stream::<Box<dyn Socket>>(upgrade).await.ok()?;
            let forward = |client| async move {
                let forwarded = forward::sockets(client, socket).await;
                // A task of the executor may still have bytes for the target.
                let _ = timeout(CLOSE_TIMEOUT, executor.join()).await;
                drop(cut);
                forwarded
            };
            (TargetStream::relayed(forward), read)
        }
    };
    let socket = user_socket(upgrade, &state, read).await.ok()?;
    Some((Box::new(socket), target))
}

/// The connection of a client.
struct ProxyClient<G> {
    gateway: Arc<G>,
    state: Arc<ConnectionState>,
    executor: TrackedExecutor,
    /// Both ends of the tunnel that begins when hyper has finished with the connection.
    tunnel: Mutex<Option<(OnUpgrade, PendingTunnel)>>,
    /// Cancelled by a request other than `CONNECT`, whose half-close belongs to its tunnel.
    has_fetched: CancellationToken,
}

enum PendingTunnel {
    Connected(TargetStream),
    /// The target has answered `101 Switching Protocols`.
    Upgraded(OnUpgrade),
}

impl<G: Gateway> ProxyClient<G> {
    async fn answer(
        self: Arc<Self>,
        request: Request<ReceivedBody>,
    ) -> Result<Response<RelayBody>, h2::Error> {
        let (head, body) = request.into_parts();
        let (progress, body) = ExchangeProgress::begin(self.state.clone(), received(body));
        let request = Request::from_parts(head, body);
        let (method, version) = (request.method().clone(), request.version());
        let credentials = request.headers().get(PROXY_AUTHORIZATION);
        let credentials = credentials
            .and_then(web::basic_credentials)
            .map(|(user, password)| ProxyCredentials { user, password });
        let has_credentials = credentials.is_some();
        let (result, is_admitted) = match self.admit(&request, &credentials.unwrap_or_default()) {
            Ok((agents, target)) => (Box::pin(self.exchange(request, agents, target)).await, true),
            Err(error) => {
                self.gateway.report(&error);
                (Err(error), false)
            }
        };
        // An idle connection would take the room that is kept for other targets.
        let is_overloaded = result
            .as_ref()
            .is_err_and(|error| error.reason() == Reason::Overloaded);
        let mut response = result.unwrap_or_else(|error| refuse(&error, has_credentials));
        // The bytes after a refused CONNECT were meant for the target, and must not be read as requests.
        let is_last = method == Method::CONNECT
            || !is_admitted
            || is_overloaded
            || self.gateway.is_about_to_leave();
        if is_last && self.tunnel.lock().is_none() {
            // hyper would replace the header with `keep-alive` in an HTTP/1.1 response to an HTTP/1.0 client.
            *response.version_mut() = version;
            let close = HeaderValue::from_static("close");
            response.headers_mut().append(CONNECTION, close);
        }
        Ok(response.map(|body| {
            progress.response(if method == Method::HEAD {
                full("")
            } else {
                body
            })
        }))
    }

    fn admit(
        &self,
        request: &Request<RelayBody>,
        credentials: &ProxyCredentials,
    ) -> Result<(AgentSelector, Target), GatewayError> {
        self.gateway.authenticate(credentials)?;
        if hop_by_hop::has_unknown_coding(request.headers()) {
            return Err(GatewayError::Unsupported(
                "the request has a transfer coding other than `chunked`: use `Content-Encoding` instead",
            ));
        }
        check_connect(request).map_err(|why| GatewayError::BadTarget(why.into()))?;
        let requested = requested(request.method(), request.uri())?;
        destination::select(&*self.gateway, &credentials.user, requested)
    }

    async fn exchange(
        &self,
        mut request: Request<RelayBody>,
        agents: AgentSelector,
        target: Target,
    ) -> Result<Response<RelayBody>, GatewayError> {
        let client = hyper::upgrade::on(&mut request);
        let stream = self.gateway.dial(agents, target.clone()).await?;
        if request.method() == Method::CONNECT {
            *self.tunnel.lock() = Some((client, PendingTunnel::Connected(stream)));
            return Ok(Response::new(full("")));
        }
        self.has_fetched.cancel();
        let failure = |reason, what: &str| GatewayError::Target {
            reason,
            diagnosis: format!("{target} {what}").into(),
            trace: None,
        };
        let version = request.version();
        let upgrade = hop_by_hop::wanted_upgrade(request.headers(), version);
        let wants_upgrade = upgrade.is_some();
        to_target(&mut request, upgrade).map_err(|error| {
            GatewayError::BadTarget(format!("the URL cannot be forwarded: {error}"))
        })?;
        let socket = stream.into_socket(&self.executor);
        let sent = send_once(socket, request, &self.executor).await;
        let mut response = sent.map_err(|error| {
            let what = format!("sent no HTTP response: {error}; it may have seen the request");
            failure(Reason::Lost, &what)
        })?;
        let status = response.status();
        if hop_by_hop::has_unknown_coding(response.headers()) {
            let what = "answered with a transfer coding other than `chunked`";
            return Err(failure(Reason::Unsupported, what));
        }
        if status == StatusCode::SWITCHING_PROTOCOLS {
            if !wants_upgrade {
                let what = "answered with an upgrade that was not requested";
                return Err(failure(Reason::Unsupported, what));
            }
            let target = PendingTunnel::Upgraded(hyper::upgrade::on(&mut response));
            *self.tunnel.lock() = Some((client, target));
        }
        hop_by_hop::to_user(response.headers_mut(), status, version);
        refusal::remove_own_fields(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        Ok(response)
    }
}

/// Returns the host and port in the request line.
fn requested(method: &Method, uri: &Uri) -> Result<Target, GatewayError> {
    let is_connect = method == Method::CONNECT;
    if !is_connect && uri.scheme().is_some_and(|scheme| *scheme != Scheme::HTTP) {
        let why = "this proxy fetches only http:// URLs: for https:// or ftp://, use a client that sends `CONNECT`, such as `curl --proxytunnel`";
        return Err(GatewayError::BadTarget(why.into()));
    }
    let has_form = uri.scheme() == (!is_connect).then_some(&Scheme::HTTP);
    let form = || {
        let why = "this port is a proxy: configure it as one in the client, which then sends `CONNECT host:port` or `GET http://host/path`";
        GatewayError::BadTarget(why.into())
    };
    let host = uri.host().filter(|_| has_form).ok_or_else(form)?;
    let port = match authority(uri).strip_prefix(host) {
        Some("" | ":") if !is_connect => Some(80),
        Some(_) | None => uri.port_u16(),
    };
    let why = "the requested port is missing, or not a number from 1 to 65535";
    destination::requested(
        host,
        port.ok_or_else(|| GatewayError::BadTarget(why.into()))?,
    )
}

/// Returns the authority without user information, which some clients leave in the URL.
fn authority(uri: &Uri) -> &str {
    let authority = uri.authority().map_or("", |it| it.as_str());
    authority.rsplit('@').next().unwrap_or_default()
}

/// Converts a request to the origin form. This removes `Proxy-Authorization` with the other hop-by-hop headers.
fn to_target(request: &mut Request<RelayBody>, upgrade: Option<HeaderValue>) -> http::Result<()> {
    let (version, has_body) = (request.version(), !request.body().is_end_stream());
    hop_by_hop::to_target(request.headers_mut(), version, upgrade, has_body);
    let host = HeaderValue::try_from(authority(request.uri()))?;
    request.headers_mut().insert(HOST, host);
    let path = request.uri().path_and_query().map(ToString::to_string);
    *request.uri_mut() = path.as_deref().unwrap_or("/").parse()?;
    *request.version_mut() = Version::HTTP_11;
    Ok(())
}

fn refuse(error: &GatewayError, has_credentials: bool) -> Response<RelayBody> {
    let reason = error.reason();
    // git sends its user name only after a challenge, and gives up after another status.
    let is_challenge = matches!(
        error,
        GatewayError::Credentials(_) | GatewayError::NoCredentials(_)
    ) || (matches!(error, GatewayError::AgentMissing(_)) && !has_credentials);
    let status = if is_challenge {
        StatusCode::PROXY_AUTHENTICATION_REQUIRED
    } else {
        refusal::status_of(reason)
    };
    let (text, trace) = if let GatewayError::Target {
        diagnosis, trace, ..
    } = error
    {
        (diagnosis.to_lines(), *trace)
    } else {
        (error.to_string(), None)
    };
    let text = format!("{reason}: {}\n", escape::output(&text));
    let mut response = refusal::response(status, Some(reason), trace, full(text));
    if is_challenge {
        let challenge = HeaderValue::from_static(CHALLENGE);
        response.headers_mut().insert(PROXY_AUTHENTICATE, challenge);
    }
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn request_lines_name_targets() {
        for (method, uri, expected) in [
            ("CONNECT", "Git.Internal.:443", Some("git.internal:443")),
            ("CONNECT", "[::1]:22", Some("[::1]:22")),
            ("GET", "http://web/a?b", Some("web:80")),
            ("GET", "http://web:/", Some("web:80")),
            ("GET", "http://[::1]/", Some("[::1]:80")),
            ("PUT", "http://me:secret@web:8080", Some("web:8080")),
            ("CONNECT", "web", None),
            ("CONNECT", "web:0", None),
            ("CONNECT", "service:web", None),
            ("CONNECT", "http://web:80/", None),
            ("GET", "http://web:65536/", None),
            ("GET", "https://web/", None),
            ("GET", "web:80", None),
            ("GET", "/", None),
        ] {
            let target = requested(&method.parse().unwrap(), &uri.parse().unwrap());
            let target = target.ok().map(|target| target.to_string());
            assert_eq!(target.as_deref(), expected, "{method} {uri}");
        }
    }

    #[test]
    fn other_schemes_are_refused_with_a_remedy() {
        for uri in ["https://web/", "ftp://files/a"] {
            let error = requested(&Method::GET, &uri.parse().unwrap()).unwrap_err();
            assert!(error.to_string().contains("--proxytunnel"), "{error}");
        }
    }
}
