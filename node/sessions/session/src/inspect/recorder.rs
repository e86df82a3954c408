//! Relays a connection, and records each of its requests.

use std::io;
use std::sync::{Arc, OnceLock};

use http::header::HOST;
use http::uri::{Authority, PathAndQuery};
use http::{Method, Request, Response, StatusCode};
use mesh_io::forward;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::transparent::{self, Handler, RelayBody, Upstream};
use mesh_io::net::{BoxFuture, Socket};
use mesh_proto::intercept::Flag;
use serde::Serialize;

use super::store::{EntryStore, Message, RecordedLine, Recording, detached};
use super::{outgoing, recorded};

/// Opens a connection to the target of a route. Entries keep it for replays.
pub(crate) type Connect =
    Arc<dyn Fn() -> BoxFuture<'static, io::Result<Box<dyn Socket>>> + Send + Sync>;

/// Why a connection passes the session. All but `Outgoing` lead to the developer's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    Outgoing,
    Intercepted,
    Copied,
    Exposed,
}

/// The destination of recorded connections.
#[derive(Clone)]
pub(crate) struct Route {
    pub(crate) direction: Direction,
    pub(crate) service: String,
    pub(crate) is_http: bool,
    pub(crate) connect: Connect,
}

/// Adds entries to the inspector.
#[derive(Clone)]
pub(crate) struct Recorder {
    pub(super) store: Arc<EntryStore>,
    pub(super) flag: Flag,
    /// Its tasks end with the inspector.
    pub(super) executor: TrackedExecutor,
}

impl Recorder {
    /// Relays between `client` and `target` until the connection has ended.
    pub(crate) async fn serve(
        &self,
        route: &Route,
        client: Box<dyn Socket>,
        target: Box<dyn Socket>,
    ) {
        if route.is_http {
            let address = target
                .peer_addr()
                .map_or_else(|| route.service.clone(), |address| address.to_string());
            return self.serve_http(route, address, client, target).await;
        }
        let recording = self.store.begin(route);
        if let Err(error) =
            forward::sockets(recorded::socket(client, recording.clone()), target).await
        {
            recording.update(|entry| entry.error = Some(error.to_string()));
        }
    }

    /// `address` is the host and port of `target` for the commands of the session.
    pub(super) async fn serve_http(
        &self,
        route: &Route,
        address: String,
        client: Box<dyn Socket>,
        target: Box<dyn Socket>,
    ) {
        let handler = RecordingHandler {
            recorder: self.clone(),
            route: route.clone(),
            address,
            upgrade: OnceLock::new(),
        };
        let leaving = Box::pin(std::future::pending());
        transparent::serve(client, Some(target), Box::new(handler), leaving).await;
    }

    /// Records a connection that did not reach its target.
    pub(crate) fn failed(&self, route: &Route, error: &str) {
        self.store
            .begin(route)
            .update(|entry| entry.error = Some(error.to_owned()));
    }
}

struct RecordingHandler {
    recorder: Recorder,
    route: Route,
    address: String,
    /// The exchange that upgraded the connection. It counts the remaining bytes.
    upgrade: OnceLock<Arc<Recording>>,
}

impl Handler for RecordingHandler {
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        (self.route.connect)()
    }

    fn exchange<'a>(
        &'a self,
        mut request: Request<RelayBody>,
        target: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            if self.route.direction == Direction::Outgoing && !outgoing::is_for_proxy(&request) {
                outgoing::add_flag(request.headers_mut(), self.recorder.flag.as_str());
            }
            let recording = self.recorder.store.begin(&self.route);
            let request = record_request(&recording, &self.address, request);
            let response = target
                .send(request, self)
                .await
                .inspect_err(|error| recording.fail(error))?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                let _ = self.upgrade.set(recording.clone());
            }
            Ok(record_response(&recording, response))
        })
    }

    fn raw(&self, client: Box<dyn Socket>, _is_upgrade: bool) -> Box<dyn Socket> {
        let upgrade = self.upgrade.get().cloned();
        recorded::socket(
            client,
            upgrade.unwrap_or_else(|| self.recorder.store.begin(&self.route)),
        )
    }
}

pub(super) fn record_request(
    recording: &Arc<Recording>,
    address: &str,
    request: Request<RelayBody>,
) -> Request<RelayBody> {
    let (uri, headers) = (request.uri(), request.headers());
    let authority = uri
        .authority()
        .map(Authority::as_str)
        .or_else(|| headers.get(HOST)?.to_str().ok())
        .filter(|authority| !authority.is_empty());
    recording.update(|entry| {
        entry.line = Some(RecordedLine {
            method: request.method().clone(),
            address: address.to_owned(),
            authority: authority.unwrap_or(&entry.route.service).to_owned(),
            path: uri
                .path_and_query()
                .map_or("/", PathAndQuery::as_str)
                .to_owned(),
        });
        entry.request = Message::new(request.version(), headers);
        entry.client_end = request.extensions().get().cloned();
        // The relay does not read the body of this response.
        entry.response.is_complete = request.method() == Method::HEAD;
    });
    request.map(|body| recorded::body(body, recording.clone(), |entry| &mut entry.request))
}

pub(super) fn record_response(
    recording: &Arc<Recording>,
    response: Response<RelayBody>,
) -> Response<RelayBody> {
    recording.update(|entry| {
        entry.wait = Some(recording.began.elapsed());
        entry.status = Some(response.status());
        entry.response.version = response.version();
        entry.response.headers = detached(response.headers());
    });
    response.map(|body| recorded::body(body, recording.clone(), |entry| &mut entry.response))
}
