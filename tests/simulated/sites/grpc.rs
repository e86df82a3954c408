//! gRPC calls, which can last much longer than other requests.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream;
use http::{Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::{Result, sim};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::support::one_site;

const TARGET: &str = "127.0.0.1:50051";

#[test]
fn a_connection_carries_at_most_100_grpc_calls() -> Result {
    sim::run(
        "a_connection_carries_at_most_100_grpc_calls",
        async |world| {
            let (proxy, listener) = one_site(world, TARGET).await?;
            let mut tasks = JoinSet::<Result>::new();
            tasks.spawn(async move {
                let mut connections = JoinSet::new();
                loop {
                    let socket = TokioIo::new(listener.accept().await?);
                    let number = connections.len();
                    let echo = service_fn(move |request: Request<Incoming>| async move {
                        Response::builder()
                            .header("x-connection", number)
                            .body(request.into_body())
                    });
                    let server = server::conn::http2::Builder::new(TokioExecutor::new());
                    connections.spawn(server.serve_connection(socket, echo));
                }
            });

            let user = world.net().add_host("user");
            let socket = world
                .connect(user, SocketAddr::new(world.net().ip(proxy), 80))
                .await?;
            let (mut client, connection) =
                client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
            tasks.spawn(async { Ok(connection.await?) });
            let mut calls = Vec::new();
            for _ in 0..230 {
                let endless = stream::pending::<Result<Frame<Bytes>>>();
                let request = Request::post("http://api.test/Test/Chat")
                    .header("content-type", "application/grpc")
                    .body(StreamBody::new(endless))?;
                calls.push(client.send_request(request));
            }
            let mut counts = [0; 3];
            for response in try_join_all(calls).await? {
                let number: usize = response.headers()["x-connection"].to_str()?.parse()?;
                counts[number] += 1;
            }
            counts.sort_unstable();
            assert_eq!(counts, [30, 100, 100]);
            Ok(())
        },
    )
}

/// The call is idle twice: before the head of the response, which servers send with their first message, and after it.
#[test]
fn a_grpc_stream_survives_an_idle_hour() -> Result {
    const HOUR: Duration = Duration::from_secs(3600);
    const MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x02hi");
    sim::run("a_grpc_stream_survives_an_idle_hour", async |world| {
        let (proxy, listener) = one_site(world, TARGET).await?;
        let mut tasks = JoinSet::<Result>::new();
        tasks.spawn(async move {
            let echo = service_fn(|request: Request<Incoming>| async {
                tokio::time::sleep(HOUR).await;
                Ok::<_, Infallible>(Response::new(request.into_body()))
            });
            let socket = TokioIo::new(listener.accept().await?);
            Ok(server::conn::http2::Builder::new(TokioExecutor::new())
                .serve_connection(socket, echo)
                .await?)
        });

        let user = world.net().add_host("user");
        let socket = world
            .connect(user, SocketAddr::new(world.net().ip(proxy), 80))
            .await?;
        let (mut client, connection) =
            client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket)).await?;
        tasks.spawn(async { Ok(connection.await?) });
        let (sender, mut frames) = mpsc::channel::<Result<Frame<Bytes>>>(1);
        let request = Request::post("http://api.test/Test/Chat")
            .header("content-type", "application/grpc")
            .body(StreamBody::new(stream::poll_fn(move |cx| {
                frames.poll_recv(cx)
            })))?;
        let mut response = client.send_request(request).await?;
        assert!(
            !response.headers().contains_key("grpc-status"),
            "{response:?}"
        );
        for idle in [Duration::ZERO, HOUR] {
            world.run_for(idle).await;
            sender.send(Ok(Frame::data(MESSAGE))).await?;
            let frame = response.frame().await.context("the stream has ended")??;
            assert_eq!(frame.into_data().ok(), Some(MESSAGE));
        }
        drop(sender);
        response.collect().await?;
        Ok(())
    })
}
