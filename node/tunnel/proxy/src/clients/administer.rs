//! Serves the admin API to users, on streams of their connections.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use mesh_proto::actor::Actor;
use mesh_proto::refusal::Reason;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce};

use crate::log_target;
use crate::router::InboundStream;

/// The client of an admin request. An extension of each request.
#[derive(Debug, Clone)]
pub enum Caller {
    /// A client of the admin listener, or the holder of the CA key. It has all permissions. The text is for the log.
    Operator(String),
    /// A user that connected by QUIC with a certificate. Grants decide its permissions.
    Remote(Actor),
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operator(connection) => f.write_str(connection),
            Self::Remote(user) => user.fmt(f),
        }
    }
}

/// The limit from the first byte of the request to the last one of the answer. Operations of the store take less.
const REQUEST_DEADLINE: Duration = Duration::from_secs(60);

/// The limit for receiving the head of a request.
const HEAD_DEADLINE: Duration = Duration::from_secs(10);

/// The size of the read buffer in bytes, which also limits the head.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum number of concurrent requests. An answer stays in memory until it is read, and its size can grow with the mesh.
const REQUESTS_MAX: usize = 32;

/// The maximum number of concurrent requests of one connection.
const CONNECTION_REQUESTS_MAX: usize = 4;

/// The routes of the admin API, and the limit of all requests.
#[derive(Debug)]
pub(crate) struct AdminApi {
    /// They are set after the proxy has begun to accept connections, because they need its observer.
    routes: SetOnce<Router>,
    requests: Arc<Semaphore>,
}

impl AdminApi {
    pub(crate) fn new() -> Self {
        Self {
            routes: SetOnce::new(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    pub(crate) fn set_routes(&self, routes: Router) {
        // The first routes stay.
        let _ = self.routes.set(routes);
    }

    /// Waits for the routes.
    async fn routes(&self) -> Router {
        self.routes.wait().await.clone()
    }
}

/// The open requests of one connection.
#[derive(Debug)]
pub(crate) struct AdminRequests(Arc<Semaphore>);

impl Default for AdminRequests {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONNECTION_REQUESTS_MAX)))
    }
}

impl AdminRequests {
    /// Counts one more request while the permits are held.
    fn begin(&self, admin_api: &AdminApi) -> Result<[OwnedSemaphorePermit; 2], String> {
        let per_connection = self.0.clone().try_acquire_owned().map_err(|_| {
            format!(
                "this connection has {CONNECTION_REQUESTS_MAX} requests to the admin API open, which is the maximum: read their answers first"
            )
        })?;
        let total = admin_api.requests.clone().try_acquire_owned().map_err(|_| {
            format!(
                "this proxy answers {REQUESTS_MAX} requests of users to its admin API already, which is the maximum: try again later"
            )
        })?;
        Ok([per_connection, total])
    }
}

/// Serves one request. The routes check the user's permission.
pub(crate) async fn serve(
    admin_api: &AdminApi,
    caller: Caller,
    requests: &AdminRequests,
    inbound: InboundStream<'_>,
) {
    let user = caller.to_string();
    let routes = admin_api.routes().await;
    let _permits = match requests.begin(admin_api) {
        Ok(permits) => permits,
        Err(why) => {
            tracing::debug!(target: log_target::PROXY, %user, %why, "a request to the admin API was refused");
            inbound.refuse(Reason::Overloaded, &why).await;
            return;
        }
    };
    let Some((send, recv)) = inbound.opened().await else {
        return;
    };
    let service = TowerToHyperService::new(routes.layer(Extension(caller)));
    // The client detects a truncated answer by its length, however the stream ends.
    let io = TokioIo::new(tokio::io::join(recv, send));
    let served = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_DEADLINE)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(io, service);
    match tokio::time::timeout(REQUEST_DEADLINE, served).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::debug!(target: log_target::PROXY, %user, %error, "a request to the admin API failed");
        }
        Err(_) => {
            tracing::debug!(target: log_target::PROXY, %user, "a request to the admin API took too long");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_request_during_the_start_waits_for_the_routes() {
        let admin_api = AdminApi::new();
        let mut request = pin!(admin_api.routes().map(drop));
        assert_eq!((&mut request).now_or_never(), None);
        admin_api.set_routes(Router::new());
        assert_eq!(request.now_or_never(), Some(()));
    }
}
