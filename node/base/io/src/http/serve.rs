//! Serves a listener with limits. Idle clients must not use up the file descriptors that users and targets need.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::ConnectInfo;
use axum::serve::Listener;
use http::{Extensions, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::log_target;
use crate::net::{BoxFuture, ByteStream};
use crate::tasks::{Tasks, or_pending};

/// The maximum number of concurrent connections. Further clients wait until a connection is closed.
const CONNECTIONS_MAX: usize = 256;

/// The time for the head of a request, from the start of the connection or from the previous response.
const HEAD_DEADLINE: Duration = Duration::from_secs(30);

/// The time for open requests to complete after the node has stopped.
pub const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// Serves until `stop` is cancelled. Open requests then have [`CLOSE_GRACE`] to complete. Each request has the client's
/// address as a [`ConnectInfo`].
pub async fn serve<L>(mut listener: L, routes: Router, stop: CancellationToken)
where
    L: Listener<Addr: Clone + Sync + 'static>,
{
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = Tasks::new("connection of an admin listener");
    loop {
        let accepted = async {
            let slot = slots.clone().acquire_owned().await;
            (slot, listener.accept().await)
        };
        let (slot, (mut socket, client)) = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            () = connections.reap() => continue,
            accepted = accepted => accepted,
        };
        let mut extensions = Extensions::new();
        extensions.insert(ConnectInfo(client));
        let (routes, stop) = (routes.clone(), stop.clone());
        connections.spawn(async move {
            let _slot = slot;
            let mut options = http1::Builder::new();
            // Scripts with `nc` or `socat` close their sending side after the request.
            options
                .half_close(true)
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_DEADLINE);
            let result = connection(&options, &mut socket, routes, extensions, Some(stop)).await;
            if let Err(error) = result {
                tracing::debug!(target: log_target::ADMIN, %error, "a connection to an admin listener failed");
            }
        });
    }
    drop(listener);
    connections.shutdown(CLOSE_GRACE).await;
}

/// Serves `routes` on one connection, and adds `extensions` to each request. After `stop`, only the open request is
/// completed.
pub fn connection<'a>(
    options: &http1::Builder,
    stream: &'a mut dyn ByteStream,
    routes: Router,
    extensions: Extensions,
    stop: Option<CancellationToken>,
) -> BoxFuture<'a, hyper::Result<()>> {
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().extend(extensions.clone());
        routes.call(request)
    });
    let mut connection = Box::pin(options.serve_connection(TokioIo::new(stream), service));
    Box::pin(async move {
        tokio::select! {
            biased;
            result = connection.as_mut() => result,
            () = or_pending(stop.map(CancellationToken::cancelled_owned)) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::sync::mpsc;

    use super::*;

    /// Accepts the connections that a test sends.
    struct TestListener(mpsc::Receiver<DuplexStream>);

    impl Listener for TestListener {
        type Io = DuplexStream;
        type Addr = ();

        async fn accept(&mut self) -> (DuplexStream, ()) {
            match self.0.recv().await {
                Some(socket) => (socket, ()),
                None => std::future::pending().await,
            }
        }

        fn local_addr(&self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_client_that_has_finished_sending_gets_its_response() {
        let (connect, accepted) = mpsc::channel(1);
        let stop = CancellationToken::new();
        let delayed = async || {
            tokio::task::yield_now().await;
            "here"
        };
        let routes = Router::new().route("/", get(delayed));
        let mut serving = Tasks::new("a listener");
        serving.spawn(serve(TestListener(accepted), routes, stop.clone()));

        let (mut client, server) = duplex(1024);
        let request = b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n";
        client.write_all(request).await.unwrap();
        client.shutdown().await.unwrap();
        connect.try_send(server).unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("here"), "{response}");
        stop.cancel();
        serving.join_all().await;
    }

    /// A further client waits while there are [`CONNECTIONS_MAX`] idle connections. They are closed after
    /// [`HEAD_DEADLINE`].
    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed() {
        let (connect, accepted) = mpsc::channel(CONNECTIONS_MAX + 1);
        let stop = CancellationToken::new();
        let routes = Router::new().route("/", get(async || "here"));
        let mut serving = Tasks::new("a listener");
        serving.spawn(serve(TestListener(accepted), routes, stop.clone()));

        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            let (client, server) = duplex(1024);
            connect.try_send(server).unwrap();
            idle.push(client);
        }
        let (mut client, server) = duplex(1024);
        connect.try_send(server).unwrap();
        let request = b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        client.write_all(request).await.unwrap();
        let mut response = String::new();
        let early = tokio::time::timeout(HEAD_DEADLINE / 2, client.read_to_string(&mut response));
        assert!(early.await.is_err(), "{response}");
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("here"), "{response}");
        for mut client in idle {
            let mut received = String::new();
            client.read_to_string(&mut received).await.unwrap();
        }
        stop.cancel();
        serving.join_all().await;
    }
}
