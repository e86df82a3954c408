//! Serves the workload API to developer sessions. TLS inside the stream hides secrets from proxies, and proves the
//! user's identity to the agent.

mod authenticate;
mod document;
mod env_file;
mod http2;
mod intercept_api;
mod intercept_rights;
mod pod_port;
mod resolve;
mod volume;

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, Request, State};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Json, Router, middleware};
use bytes::Bytes;
use futures_util::future::{Either, maybe_done, select};
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper_util::rt::TokioTimer;
use mesh_agent::extension::RequestError;
use mesh_api::workload::{
    EVENTS_DURATION, FILE_BYTES_MAX, SERVICE, Workload, WorkloadList, WorkloadName, sha256,
};
use mesh_config::{WorkloadConfig, writable_volumes};
use mesh_io::net::{Socket, pipe};
use mesh_link::paths::{PathResolver, run_blocking};
use mesh_link::quic::TunnelStream;
use mesh_link::{denied, final_end};
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::authenticate::{UserConnection, authenticate};
use self::document::Document;
pub(crate) use self::intercept_api::supervise_intercepts;
use self::pod_port::PortStream;
use self::volume::VolumeStream;
pub use self::volume::serve_pod_volume;
pub(crate) use self::volume::{VolumeMounts, supervise_volumes};
use super::DevelopContext;
use super::intercepts::ReverseConnection;
use super::kubernetes::{self, DiscoveredWorkload};
use super::remedy::Remedy;
use crate::log_target;

/// The longest time for the requests of a connection and their responses.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the agent waits for a session to close its end of an unused reverse connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the last bytes of a failed connection to a pod may take to reach the proxy.
const TRUNCATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which the sources of a workload are read while a session follows it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether `target` is the workload API of this agent.
pub(crate) fn is_target(agent: &DevelopContext, target: &Target) -> bool {
    matches!(target, Target::Service(name) if name.as_str() == SERVICE)
        && !agent.config().sessions.workloads.is_empty()
}

/// Serves a stream that a proxy has dialled on behalf of `user`. After `idle_end`, an idle stream closes.
pub(crate) async fn serve(
    agent: Arc<DevelopContext>,
    user: Principal,
    stream: TunnelStream,
    permit: Option<SemaphorePermit<'_>>,
    idle_end: CancellationToken,
) {
    let idle_end = IdleEnd {
        is_late: idle_end.is_cancelled(),
        token: idle_end,
    };
    let (socket, forwarding) = pipe::from_tunnel(stream);
    let mut forwarding = Box::pin(maybe_done(forwarding));
    let handshake = Box::pin(authenticate(agent.config(), &agent.clock, &user, socket));
    let (connection, certificate, actor) = match beside(&mut forwarding, handshake).await {
        Ok(accepted) => accepted,
        Err(error) => {
            let why = error.to_string();
            tracing::info!(target: "audit", who = %user, action = %"workload-connect", why, "refused");
            return;
        }
    };
    let version = agent.config.version();
    let check = || denied::check_certificate(&agent.config(), &certificate);
    // A certificate that is denied already gets a response with the reason.
    let denial = check().err();
    let denied_later = agent.config.first_error(|| {
        if agent.config.version() == version {
            Ok(())
        } else {
            check()
        }
    });
    let developer = Developer {
        agent: agent.clone(),
        user: actor,
    };
    let served = Box::pin(serve_requests(
        developer, denial, connection, forwarding, permit, idle_end,
    ));
    let why = tokio::select! {
        biased;
        why = denied_later => why,
        why = final_end::passed(&certificate, &agent.clock) => why,
        () = served => return,
    };
    tracing::info!(target: "audit", who = %user, action = %"workload-connect", why, "ended");
}

/// Serves the requests of an authenticated user, and the stream after an upgrade.
async fn serve_requests(
    developer: Developer,
    denial: Option<String>,
    connection: UserConnection,
    mut forwarding: impl Future<Output = ()> + Unpin,
    permit: Option<SemaphorePermit<'_>>,
    idle_end: IdleEnd,
) {
    let mut socket = connection.socket;
    let exchange = Box::pin(timeout(REQUEST_TIMEOUT, async {
        if !connection.is_http2 {
            return respond(developer, denial, &mut socket, idle_end.clone()).await;
        }
        let agent = developer.agent.clone();
        let routes = for_developer(plain_routes(), developer, denial);
        let shared = &agent.workload_requests;
        let head_timeout = agent.config().common.quic.handshake_timeout;
        http2::serve(routes, &mut socket, shared, head_timeout, idle_end.clone()).await?;
        Ok(None)
    }));
    let responded = beside(&mut forwarding, exchange).await;
    let mut reverse = match responded.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(Some(Upgrade::Reverse(reverse))) => reverse,
        Ok(Some(Upgrade::Volume(volume))) => {
            drop(permit);
            return Box::pin(volume.serve(socket, forwarding, &idle_end)).await;
        }
        Ok(Some(Upgrade::Port(port))) => {
            drop(permit);
            if beside(&mut forwarding, Box::pin(port.serve(&mut socket))).await {
                return close(socket, forwarding, REQUEST_TIMEOUT).await;
            }
            return truncate(socket, forwarding).await;
        }
        Ok(None) => return close(socket, forwarding, REQUEST_TIMEOUT).await,
        Err(error) => {
            tracing::debug!(target: log_target::WORKLOAD, %error, "a request of a developer session failed");
            return;
        }
    };
    drop(permit);
    let unused = beside(&mut forwarding, reverse.serve(socket, &idle_end.token)).await;
    if let Some(socket) = unused {
        return close(socket, forwarding, CLOSE_TIMEOUT).await;
    }
    select(pin!(reverse.cut()), forwarding).await;
}

/// Runs `work` to its end, and meanwhile the forwarding of its socket.
async fn beside<T>(forwarding: impl Future + Unpin, work: impl Future<Output = T>) -> T {
    match select(pin!(work), forwarding).await {
        Either::Left((output, _)) => output,
        Either::Right((_, work)) => work.await,
    }
}

/// Closes in order. Dropping the stream before the session has ended its direction would make the proxy discard the
/// response.
async fn close(mut socket: Box<dyn Socket>, forwarding: impl Future, limit: Duration) {
    let finish = async {
        let _ = socket.shutdown().await;
        let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
    };
    let _ = timeout(limit, futures_util::future::join(finish, forwarding)).await;
}

/// Ends the stream in order, but without the end of its TLS. The session reads all data, and then resets its client.
///
/// A reset of the stream would arrive late if the client has closed its direction: the proxy could then not learn that
/// the session has read the data, and would wait for that.
async fn truncate(socket: Box<dyn Socket>, forwarding: impl Future) {
    socket.set_reset_on_close(false);
    drop(socket);
    let _ = timeout(TRUNCATE_TIMEOUT, forwarding).await;
}

/// When a stream must close as soon as it is idle.
#[derive(Clone)]
struct IdleEnd {
    token: CancellationToken,
    /// The stream has arrived on a connection that the agent had left already.
    is_late: bool,
}

/// The use of a stream after the status 101.
enum Upgrade {
    Reverse(ReverseConnection),
    Volume(VolumeStream),
    Port(PortStream),
}

/// Returns the routes without an upgrade, which both versions of HTTP serve.
fn plain_routes() -> Router<Developer> {
    Router::new()
        .route("/v1/workloads", get(list))
        .route("/v1/workloads/{name}", get(show))
        .route("/v1/workloads/{name}/events", get(events))
        .route("/v1/workloads/{name}/file", get(file))
        .route("/v1/workloads/{name}/resolve", get(resolve::answer))
}

/// Completes `routes`. They respond with 403 if there is a `denial`.
fn for_developer(
    routes: Router<Developer>,
    developer: Developer,
    denial: Option<String>,
) -> Router {
    routes
        .layer(middleware::map_request(move |request: Request| {
            std::future::ready(match &denial {
                Some(why) => Err(RequestError(StatusCode::FORBIDDEN, why.clone())),
                None => Ok(request),
            })
        }))
        .with_state(developer)
}

/// Responds to one request of HTTP/1.1.
async fn respond(
    developer: Developer,
    denial: Option<String>,
    socket: &mut Box<dyn Socket>,
    idle_end: IdleEnd,
) -> io::Result<Option<Upgrade>> {
    let head_timeout = developer.agent.config().common.quic.handshake_timeout;
    let (sender, mut upgraded) = mpsc::channel::<ReverseConnection>(1);
    let (volume_sender, mut volumes) = mpsc::channel::<VolumeStream>(1);
    let (port_sender, mut ports) = mpsc::channel::<PortStream>(1);
    let routes = plain_routes()
        .route("/v1/workloads/{name}/ports/{port}", get(pod_port::open))
        .route("/v1/workloads/{name}/volumes/{volume}", get(volume::open))
        .route(
            "/v1/services/{name}/reverse-connection",
            get(intercept_api::open).delete(intercept_api::end),
        );
    let routes = for_developer(routes, developer, denial)
        .layer(middleware::map_response(close_unless_upgraded));
    let mut extensions = http::Extensions::new();
    extensions.insert(idle_end);
    extensions.insert(sender);
    extensions.insert(volume_sender);
    extensions.insert(port_sender);
    let mut options = hyper::server::conn::http1::Builder::new();
    options
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout);
    mesh_io::http::serve::connection(&options, socket, routes, extensions, None)
        .await
        .map_err(io::Error::other)?;
    let reverse = upgraded.try_recv().map(Upgrade::Reverse);
    let upgrade = reverse.or(volumes.try_recv().map(Upgrade::Volume));
    let upgrade = upgrade.or(ports.try_recv().map(Upgrade::Port)).ok();
    if upgrade.is_some() {
        socket.flush().await?;
    }
    Ok(upgrade)
}

/// hyper's `keep_alive(false)` would also replace `Connection: upgrade`.
async fn close_unless_upgraded(mut response: Response) -> Response {
    response
        .headers_mut()
        .entry(header::CONNECTION)
        .or_insert(HeaderValue::from_static("close"));
    response
}

/// An authenticated user of the API.
#[derive(Clone)]
struct Developer {
    agent: Arc<DevelopContext>,
    user: Actor,
}

impl Developer {
    /// Returns the workloads that the current config permits.
    fn workloads(&self) -> Result<Vec<WorkloadConfig>, RequestError> {
        let config = self.agent.config();
        denied::check_principal(&config, &self.user.principal)
            .map_err(|why| RequestError(StatusCode::FORBIDDEN, why))?;
        let all = config.sessions.workloads.iter();
        Ok(all
            .filter(|workload| self.user.is_in(&workload.who))
            .cloned()
            .collect())
    }

    /// Returns the table of a workload with the container of `name`, if the current config permits both.
    fn table(&self, name: &WorkloadName) -> Result<Option<WorkloadConfig>, RequestError> {
        let permitted = self.workloads()?;
        let config = self.agent.config();
        let table = config.sessions.workload(name);
        let mut table = table.filter(|table| permitted.contains(table)).cloned();
        if let Some((table, wanted)) = table.as_mut().zip(name.container.as_ref()) {
            let mut others = table.other_containers.iter();
            if table.container.as_ref() != Some(wanted)
                && !others.any(|it| it.name().is_none_or(|it| it == wanted))
            {
                let (setting, agent) = (Remedy::Containers.name_in(table), &self.agent.name);
                let message = format!("--container {wanted} needs {setting} at {agent}");
                return Err(RequestError(StatusCode::FORBIDDEN, message));
            }
            table.container = Some(wanted.clone());
        }
        Ok(table)
    }

    fn resolved(&self, name: WorkloadName) -> WorkloadName {
        name.resolved(&self.agent.config().sessions.kubernetes.namespaces)
    }

    fn workload(&self, name: &str) -> Result<(WorkloadName, WorkloadConfig), RequestError> {
        let found = match name.parse().map(|name| self.resolved(name)) {
            Ok(name) => self.table(&name)?.map(|table| (name, table)),
            Err(_) => None,
        };
        found.ok_or_else(|| {
            let (agent, user) = (&self.agent.name, &self.user);
            tracing::info!(target: "audit", who = %user, action = %"workload-env", workload = name, "refused");
            let user = user.describe();
            let setting = self.setting_that_offers(name);
            let message = format!("{agent} offers no workload {name:?} to {user}: check the name, and {setting} at {agent}");
            RequestError(StatusCode::NOT_FOUND, message)
        })
    }

    fn setting_that_offers(&self, name: &str) -> String {
        // Other users must not learn the namespaces and the tables.
        if self.workloads().unwrap_or_default().is_empty() {
            return Remedy::Who.name().into();
        }
        let config = self.agent.config();
        let (sessions, name) = (&config.sessions, name.parse::<WorkloadName>().ok());
        let namespace = name.as_ref().and_then(|name| name.namespace.as_ref());
        if namespace.is_some_and(|it| !sessions.kubernetes.namespaces.contains(it)) {
            return Remedy::Namespaces.name().into();
        }
        let table = name.and_then(|name| sessions.workload(&name));
        table.map_or_else(|| Remedy::Who.name().into(), |it| Remedy::Who.name_in(it))
    }

    /// Returns the table of a workload, and its part in Kubernetes.
    async fn discover(
        &self,
        name: &str,
        afresh: bool,
    ) -> Result<(WorkloadConfig, DiscoveredWorkload), RequestError> {
        let (parsed, table) = self.workload(name)?;
        let discovered =
            kubernetes::workload(&self.agent.kubernetes, &parsed, &table, afresh).await;
        let discovered = discovered.map_err(|why| {
            let mut message = format!("{} cannot read from Kubernetes: {why}", self.agent.name);
            if let Some((_, last)) = name.rsplit_once('.').filter(|_| parsed.name == name) {
                message += &format!(
                    "; if {last} is a namespace, add it to {}",
                    Remedy::Namespaces.name()
                );
            }
            RequestError(StatusCode::INTERNAL_SERVER_ERROR, message)
        })?;
        // A reload may have changed the rights meanwhile.
        Ok((self.workload(name)?.1, discovered))
    }

    async fn document(&self, name: &str, afresh: bool) -> Result<Document, RequestError> {
        let (workload, discovered) = self.discover(name, afresh).await?;
        let (config, user) = (self.agent.config(), self.user.clone());
        let read = move || document::read(&config, &config.sessions, &workload, &user, discovered);
        let mut document = self.read_files(name, read).await?;
        let intercepts = self.agent.intercepts.all();
        document.workload.intercepts = intercepts
            .iter()
            .map(|intercept| intercept.report())
            .collect();
        Ok(document)
    }

    fn paths(&self) -> PathResolver {
        PathResolver::new(writable_volumes(&self.agent.config().sessions.workloads))
    }

    async fn read_files<T: Send + 'static>(
        &self,
        subject: impl AsRef<std::path::Path>,
        read: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, RequestError> {
        run_blocking(subject.as_ref(), read)
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(|why| {
                let message = format!(
                    "{} cannot read a source of the workload: {why}",
                    self.agent.name
                );
                RequestError(StatusCode::INTERNAL_SERVER_ERROR, message)
            })
    }

    fn audit(&self, name: &str, document: &Document) {
        let (variables, secrets) = (document.workload.variables.len(), document.secrets);
        tracing::info!(target: "audit", who = %self.user, action = %"workload-env", workload = %name, variables, secrets, "sent the variables of a workload");
    }

    /// Waits for a document whose id is not `last_id`; returns its event and id. Returns `None` after an error,
    /// which the next request reports.
    async fn next_event(
        self,
        name: String,
        last_id: String,
    ) -> Option<(Result<Event, Infallible>, String)> {
        let mut reloads = self.agent.config.changes();
        let mut intercepts = self.agent.intercepts.changes();
        let mut services = self.agent.kubernetes.services.changes();
        loop {
            let document = self.document(&name, false).await.ok()?;
            let json = serde_json::to_string(&document.workload).ok()?;
            let id = sha256(json.as_bytes());
            if id != last_id {
                self.audit(&name, &document);
                return Some((Ok(Event::default().id(&id).data(json)), id));
            }
            tokio::select! {
                biased;
                () = reloads.changed() => {}
                () = intercepts.changed() => {}
                () = services.changed() => {}
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
        }
    }
}

async fn list(State(developer): State<Developer>) -> Result<Json<WorkloadList>, RequestError> {
    let workloads = developer
        .workloads()?
        .into_iter()
        .filter_map(|table| table.name.name().cloned())
        .filter(|workload| workload.namespace.is_none())
        .filter_map(|workload| workload.name.parse().ok())
        .collect();
    Ok(Json(WorkloadList { workloads }))
}

async fn show(
    State(developer): State<Developer>,
    Path(name): Path<String>,
) -> Result<Json<Workload>, RequestError> {
    let document = developer.document(&name, true).await?;
    developer.audit(&name, &document);
    Ok(Json(document.workload))
}

async fn events(
    State(developer): State<Developer>,
    Extension(idle_end): Extension<IdleEnd>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, RequestError> {
    let last_id = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok())
        .unwrap_or_default();
    developer.document(&name, last_id.is_empty()).await?;
    let end = timeout(EVENTS_DURATION, idle_end.token.cancelled_owned());
    let events = stream::unfold(last_id.to_owned(), move |id| {
        developer.clone().next_event(name.clone(), id)
    });
    Ok(Sse::new(events.take_until(end)).into_response())
}

#[derive(Deserialize)]
struct FileQuery {
    path: PathBuf,
}

async fn file(
    State(developer): State<Developer>,
    Path(name): Path<String>,
    Query(query): Query<FileQuery>,
) -> Result<Bytes, RequestError> {
    let (_, table) = developer.workload(&name)?;
    let content = if let Some(path) = table.files.into_iter().find(|path| *path == query.path) {
        let mut paths = developer.paths();
        let read = move || {
            document::read_bytes(&mut paths, &path, FILE_BYTES_MAX)
                .map_err(|why| format!("{}: {why}", path.display()))
        };
        developer.read_files(&query.path, read).await?.into()
    } else {
        let (table, discovered) = developer.discover(&name, false).await?;
        let file = discovered.pod.files.get(&query.path);
        let file = file.filter(|file| document::may_read(&table, &developer.user, file));
        file.map(|file| file.content.clone()).ok_or_else(|| {
            let message =
                "the path is not in workload.files, nor a file of the pod that this user may read";
            RequestError(StatusCode::NOT_FOUND, message.into())
        })?
    };
    tracing::info!(target: "audit", who = %developer.user, action = %"workload-file", workload = %name, path = ?query.path, "sent a file of a workload");
    Ok(content)
}
