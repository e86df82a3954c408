//! `/discovery` of a proxy's metrics listener.
//!
//! Anyone who reaches the listener can request the list, and its cost grows with the fleet. All clients therefore share
//! one list, which is built at most once in [`REUSE_TIME`].

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use mesh_proxy::{DiscoveryError, ProxyReporter};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Node, Readiness, health};

const REUSE_TIME: Duration = Duration::from_secs(5);

type Built = Result<Bytes, DiscoveryError>;

/// A list that is complete or being built. If its first client leaves, the next one continues the work.
type SharedList = Shared<BoxFuture<'static, Built>>;

struct Discovery {
    proxy: ProxyReporter,
    readiness: Readiness,
    cache: ListCache,
}

/// The latest list, and when it was first requested.
#[derive(Default)]
struct ListCache(Mutex<Option<(Instant, SharedList)>>);

/// Returns the route of a proxy. An agent has none.
pub(super) fn routes(node: &Node, readiness: &Readiness) -> Router {
    let Node::Proxy(proxy) = node else {
        return Router::new();
    };
    let discovery = Discovery {
        proxy: proxy.clone(),
        readiness: readiness.clone(),
        cache: ListCache::default(),
    };
    Router::new()
        .route("/discovery", get(targets))
        .with_state(Arc::new(discovery))
}

async fn targets(State(discovery): State<Arc<Discovery>>) -> Response {
    if !discovery.proxy.serves_discovery() {
        let message = "discovery is off: set metrics.discovery = true at this proxy\n";
        return (StatusCode::NOT_FOUND, message).into_response();
    }
    if let unready @ Err(_) = discovery.readiness.check_for_users() {
        return health(unready);
    }
    let proxy = discovery.proxy.clone();
    let build = async move { proxy.discovery().await.map(Bytes::from) };
    match discovery.cache.get_or(build.boxed()).await {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}

impl ListCache {
    /// Returns the latest list if it is recent or a client still waits for it. Otherwise `build` replaces it.
    fn get_or(&self, build: BoxFuture<'static, Built>) -> SharedList {
        let mut latest = self.0.lock();
        if let Some((since, list)) = &*latest
            && (since.elapsed() < REUSE_TIME || list.strong_count() > Some(1))
        {
            return list.clone();
        }
        let list = build.shared();
        *latest = Some((Instant::now(), list.clone()));
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clients_share_one_list_and_never_build_two_at_once() {
        let cache = ListCache::default();
        let request = |text: &'static str| cache.get_or(async move { Ok(text.into()) }.boxed());
        drop(request("first"));
        assert_eq!(request("second").await.unwrap(), "first");

        tokio::time::sleep(REUSE_TIME).await;
        let _slow = request("third");
        tokio::time::sleep(REUSE_TIME).await;
        assert_eq!(request("fourth").await.unwrap(), "third");
    }
}
