//! Targets on the hosts of agents, and users.

use std::convert::Infallible;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::sim::{Datagrams, HostId, NodeId, World};
use node::net::{Listener, Socket};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::agents::support::{MS, SECOND, to_count};
use crate::users::{User, addresses};
use crate::websocket::support::ECHO;

/// The paths of the POST requests that have reached a target.
pub(super) type PostLog = Arc<Mutex<Vec<String>>>;

/// Starts a user with a forward to an agent's echo service, and waits until it is connected.
pub(super) async fn start_user(world: &World, proxies: &[NodeId], agent: &str) -> Result<User> {
    start_user_on(world, world.net().add_host("user"), proxies, agent).await
}

pub(super) async fn start_user_on(
    world: &World,
    host: HostId,
    proxies: &[NodeId],
    agent: &str,
) -> Result<User> {
    let forward = format!("0:{agent}/{ECHO}");
    let user = User::start(world, host, addresses(world, proxies), &forward)?;
    timeout(10 * SECOND, user.client.connected()).await??;
    Ok(user)
}

/// Returns the node with the most open streams.
pub(super) fn busiest(world: &World, nodes: &[NodeId]) -> NodeId {
    let streams = |node: &NodeId| to_count(world.metrics(*node).unwrap().sum("mesh_streams_open"));
    nodes.iter().copied().max_by_key(streams).unwrap()
}

pub(super) async fn serve_udp_echo(socket: Datagrams) {
    while let Ok((packet, sender)) = socket.recv_from().await {
        socket.send_to(&packet, sender);
    }
}

/// Delays each response by more than the interval of the load, so that some requests are in flight at any time.
pub(super) async fn serve_http(listener: Box<dyn Listener>, posts: PostLog) {
    let mut connections = JoinSet::new();
    while let Ok(socket) = listener.accept().await {
        connections.spawn(serve_connection(socket, posts.clone()));
    }
}

async fn serve_connection(socket: Box<dyn Socket>, posts: PostLog) {
    let respond = move |request: Request<Incoming>| {
        if request.method() == Method::POST {
            posts.lock().push(request.uri().path().to_owned());
        }
        async move {
            let _ = request.into_body().collect().await;
            sleep(300 * MS).await;
            Ok::<_, Infallible>(Response::new(String::new()))
        }
    };
    // The client checks the result.
    let _ = http1::Builder::new()
        .serve_connection(TokioIo::new(socket), service_fn(respond))
        .await;
}
