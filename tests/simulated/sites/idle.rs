//! Targets that close idle connections without announcing it, in virtual time.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::sim::{self, Link};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::support::one_site;

const TARGET: &str = "127.0.0.1:8000";

#[test]
fn no_post_meets_the_close_of_an_idle_connection() -> Result {
    // The target's limit and the round trip in milliseconds, and whether the proxy has to see a close first.
    for (limit, round_trip, learns) in [
        (1000, 40, false),
        (2000, 40, false),
        (1000, 400, false),
        (400, 40, true),
    ] {
        let [limit, round_trip] = [limit, round_trip].map(Duration::from_millis);
        sim::run(
            "no_post_meets_the_close_of_an_idle_connection",
            async |world| {
                world.net().set_default_link(Link::latency(round_trip / 2));
                let (proxy, listener) = one_site(world, TARGET).await?;
                let mut tasks = JoinSet::<Result>::new();
                tasks.spawn(async move {
                let mut connections = JoinSet::<Result>::new();
                for number in 0.. {
                    let mut socket = listener.accept().await?;
                    connections.spawn(async move {
                        let mut request = [0; 1024];
                        while timeout(limit, socket.read(&mut request)).await.is_ok_and(|read| matches!(read, Ok(1..))) {
                            let response = format!("HTTP/1.1 200 OK\r\nConnection-Number: {number}\r\nContent-Length: 0\r\n\r\n");
                            socket.write_all(response.as_bytes()).await?;
                        }
                        Ok(socket.shutdown().await?)
                    });
                }
                Ok(())
            });
                let user = world.net().add_host("user");
                let socket = world
                    .connect(user, SocketAddr::new(world.net().ip(proxy), 80))
                    .await?;
                let (mut client, connection) =
                    hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
                tasks.spawn(async { Ok(connection.await?) });
                let mut post = async |pause| {
                    tokio::time::sleep(pause).await;
                    let request = Request::post("/")
                        .header("host", "api.test")
                        .body(Full::<Bytes>::default())?;
                    let (head, body) = client.send_request(request).await?.into_parts();
                    let body = body.collect().await?.to_bytes();
                    assert_eq!(
                        head.status, 200,
                        "{limit:?} {round_trip:?} {pause:?}: {body:?}"
                    );
                    anyhow::Ok(head.headers["connection-number"].clone())
                };
                post(Duration::ZERO).await?;
                if learns {
                    post(4 * limit).await?;
                }
                // The user is one round trip from the proxy, and the target two.
                for step in 0..24 {
                    post(limit.saturating_sub(round_trip * step / 8)).await?;
                }
                if round_trip < limit / 4 {
                    assert_eq!(
                        post(Duration::ZERO).await?,
                        post(limit / 4).await?,
                        "connections are reused"
                    );
                }
                Ok(())
            },
        )?;
    }
    Ok(())
}
