//! `ADMIN_TOKEN=… control_plane DIRECTORY WEB_ADDRESS OWN_ADDRESS [PEER_URL…]`: one replica of a control plane.
//!
//! All replicas share the directory, in place of a database, and the web address, in place of a load balancer.
//! They reach each other at `http://OWN_ADDRESS/connect`.
//!
//! | request | bearer token | result |
//! |---|---|---|
//! | `PUT /clusters/NAME` | the admin's | a token with which the cluster can register once |
//! | `POST /register/NAME` | none; that token is the body | its join file, for the example `client` or `mesh --join` |
//! | `GET /clusters` | the admin's | the clusters that are online |
//! | `GET /clusters/NAME/PATH` | the admin's | that page of the cluster's `service:web` |
//! | `DELETE /clusters/NAME` | the admin's | disconnects the cluster for good |

#![allow(clippy::print_stdout, reason = "the program has no log")]

use std::time::{Duration, UNIX_EPOCH};
use std::{error::Error, io, net::SocketAddr, path::PathBuf, sync::Arc};

use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Router, body::Body, http::StatusCode, http::Uri, middleware, middleware::Next};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use mesh_tunnel::certs::{self, Authority, Credentials, Kind, Validity};
use mesh_tunnel::config::{JoinFile, ProxyConfig, Settings};
use mesh_tunnel::hooks::{AgentInfo, HookError};
use mesh_tunnel::{Connector, DialError, Proxy, app, proto::NodeName, random::Random};
use tokio::{fs, net::TcpListener, net::TcpSocket};

/// In `directory`, `NAME.token` has the token of a cluster that may register, and then becomes `NAME`.
struct Plane {
    directory: PathBuf,
    authority: Arc<Authority>,
    proxy: Proxy,
    url: String,
}

type Shared = State<Arc<Plane>>;
type Reply<T> = Result<T, Failure>;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Vec::from_iter(std::env::args());
    let [_, directory, web, own, peers @ ..] = &args[..] else {
        return Err("pass DIRECTORY WEB_ADDRESS OWN_ADDRESS [PEER_URL…]".into());
    };
    let admin = std::env::var("ADMIN_TOKEN").or(Err("set ADMIN_TOKEN"))?;
    let directory = PathBuf::from(directory);
    // This saves nothing if an earlier start has created the authority.
    let _ = Authority::create("example.com".parse()?, &Validity::days(3650)?)?.save(&directory);
    let authority = Arc::new(Authority::load(&directory)?);
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(web.parse()?)?;
    let web = socket.listen(1024)?;
    let own = TcpListener::bind(own).await?;

    let name = own.local_addr()?.to_string().replace(['.', ':'], "-");
    let request = certs::Request::new(
        Kind::Proxy,
        format!("p{name}").parse()?,
        Validity::days(30)?,
    );
    let issued = authority.issue(&request)?;
    let pem = [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
    let credentials = Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?);
    let mut settings = Settings::from(ProxyConfig::new(credentials, "default".parse()?));
    settings.set_udp_listen(false).set_peers(peers.to_vec());
    settings.serve_renewals(authority.clone(), 30);
    let mut parts = app::Parts::current();
    let database = directory.clone();
    parts.hooks.admit(|agent| admit(database, agent));
    let node = app::start(settings, parts).await?;

    let plane = Plane {
        directory,
        authority,
        proxy: node.proxy().ok_or("not a proxy")?.clone(),
        url: format!("http://{}/connect", web.local_addr()?),
    };
    let service = Router::new()
        .route("/clusters", get(list))
        .route("/clusters/{name}", put(create).delete(remove))
        .route("/clusters/{name}/{*path}", get(relay))
        .route_layer(middleware::from_fn_with_state(admin, require_admin))
        .route("/register/{name}", post(register))
        .nest_service("/connect", plane.proxy.service())
        .with_state(Arc::new(plane))
        .into_make_service_with_connect_info::<SocketAddr>();
    println!("web {} own {}", web.local_addr()?, own.local_addr()?);
    tokio::try_join!(axum::serve(web, service.clone()), axum::serve(own, service))?;
    node.shutdown().await;
    Ok(())
}

/// Admits a registered cluster, but not an earlier one of the same name.
async fn admit(directory: PathBuf, agent: AgentInfo) -> Result<(), HookError> {
    let created = match fs::metadata(directory.join(agent.name.as_str())).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => u64::MAX,
        found => found?.modified()?.duration_since(UNIX_EPOCH)?.as_secs(),
    };
    match u64::try_from(agent.issued_at)? > created {
        true => Ok(()),
        false => Err(HookError::denied("this cluster is not registered")),
    }
}

async fn create(plane: Shared, Path(name): Path<NodeName>) -> Reply<String> {
    if fs::try_exists(plane.directory.join(name.as_str())).await? {
        return Err(Failure(409, "delete the cluster first".to_owned()));
    }
    let token = u128::from_be_bytes(Random::system().bytes()).to_string();
    fs::write(plane.directory.join(format!("{name}.token")), &token).await?;
    Ok(token)
}

async fn register(plane: Shared, Path(name): Path<NodeName>, sent: String) -> Reply<String> {
    // Certificates count in whole seconds, and `admit` refuses those from the second in which the token was created.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let waiting = plane.directory.join(format!("{name}.token"));
    if sent.is_empty() || fs::read_to_string(&waiting).await.ok() != Some(sent) {
        return Err(Failure(403, "unknown token".to_owned()));
    }
    // Only one request can rename the file, so a token works once.
    fs::rename(waiting, plane.directory.join(name.as_str())).await?;
    let request = certs::Request::new(Kind::Agent, name, Validity::days(30)?);
    let issued = plane.authority.issue(&request)?;
    let ca = plane.authority.ca_pem().to_owned();
    let join = JoinFile::new(vec![plane.url.clone()], ca, issued.cert_pem, issued.key_pem);
    Ok(join.to_text("")?)
}

async fn list(plane: Shared) -> String {
    let online = plane.proxy.agents();
    online.iter().map(|name| format!("{name}\n")).collect()
}

async fn relay(plane: Shared, uri: Uri) -> Reply<Response> {
    // The extractor `Path` would decode the path, and leave out the query.
    let raw = uri.path_and_query().map_or("", |raw| raw.as_str());
    let rest = raw.strip_prefix("/clusters/").unwrap_or_default();
    let (name, path) = rest.split_once('/').unwrap_or_default();
    let connector = Connector::from(plane.proxy.dialer(name)?).target("service:web".parse()?);
    let client = Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
    let page = client.get(format!("http://web/{path}").parse()?).await?;
    Ok(page.map(Body::new))
}

async fn remove(plane: Shared, Path(name): Path<NodeName>) -> Reply<()> {
    // First, so that `admit` refuses the agent when it connects again.
    for file in [format!("{name}.token"), name.to_string()] {
        match fs::remove_file(plane.directory.join(file)).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    Ok(plane.proxy.disconnect(name.as_str()).await?)
}

async fn require_admin(State(admin): State<String>, request: Request, next: Next) -> Response {
    match request.headers().get("authorization") {
        Some(sent) if *sent == format!("Bearer {admin}") => next.run(request).await,
        _ => StatusCode::UNAUTHORIZED.into_response(),
    }
}

/// The status and the text of an error. That of a dial has a status for its reason.
struct Failure(u16, String);

impl<E: Error + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        match DialError::find_in(&error) {
            Some(dial) => Self(dial.reason.http_status(), dial.to_string()),
            None => Self(500, error.to_string()),
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (StatusCode::from_u16(self.0).unwrap_or_default(), self.1).into_response()
    }
}
