//! The connections of a site: which requests share one, and when one ends.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use mesh_harness::Result;
use mesh_harness::services::Service;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::support::{TOKEN_AUTH, Websites, site};

/// Returns each request's body, with the peer address of its connection in `X-Connection`.
pub(super) async fn connection_echo() -> Result<Service> {
    Service::start(|stream, _| async move {
        let peer = stream.peer_addr()?;
        let echo = service_fn(move |request: Request<Incoming>| async move {
            Response::builder()
                .header("x-connection", peer.to_string())
                .body(request.into_body())
        });
        let _ = auto::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), echo)
            .await;
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_login_stays_with_its_agent_and_its_site() -> Result {
    let service = connection_echo().await?;
    let sites = ["one", "two"].map(|name| site(name, service.addr, "").replace("'a1'", "'web-*'"));
    let mut mesh = Websites::serving(&sites)?;
    mesh.start_agent("web-1", "")?;
    mesh.start_agent("web-2", "")?;
    let io = TokioIo::new(TcpStream::connect(mesh.plain).await?);
    let (mut client, connection) = hyper::client::conn::http1::handshake(io).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let mut connection_of = async |name: &str, authorization: &str| {
        let request = Request::get(mesh.http(name, "/")).header("authorization", authorization);
        client.ready().await?;
        let (head, body) = client
            .send_request(request.body(Empty::<Bytes>::new())?)
            .await?
            .into_parts();
        body.collect().await?;
        anyhow::Ok(head.headers["x-connection"].clone())
    };
    let logged_in = connection_of("one", "NTLM alice").await?;
    for _ in 0..20 {
        assert_eq!(connection_of("one", "").await?, logged_in);
        assert_ne!(connection_of("two", "").await?, logged_in);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_whose_target_closes_connections_is_paused() -> Result {
    let service = Service::start(|_, _| async { Ok(()) }).await?;
    let mut mesh = Websites::serving(&[site("shop", service.addr, "").replace("'a1'", "'web-*'")])?;
    mesh.start_agent("web-1", "")?;
    mesh.curl(&mesh.http("shop", "/"), &[])?.expect(502);
    mesh.nodes[0].wait_for_logs("pausing an agent that failed", 1)
}

#[tokio::test]
async fn a_connection_survives_ambiguous_urls_but_not_the_wrong_client_ca() -> Result {
    let service = connection_echo().await?;
    let mesh = Websites::serving(&[
        site("shop", service.addr, ""),
        site(
            "shop",
            service.addr,
            &format!("path = '/admin'\n{TOKEN_AUTH}"),
        ),
        site("staff", service.addr, "auth = { client_ca = 'ca.pem' }"),
    ])?;
    let mut client = TcpStream::connect(mesh.plain).await?;
    let requests = [
        ("//x/admin", "shop", ""),
        ("/", "shop", ".."),
        ("/", "staff", ""),
        ("/", "shop", ""),
    ]
    .map(|(path, name, dots)| {
        format!("GET {path} HTTP/1.1\r\nHost: {name}.example.localhost{dots}\r\n\r\n")
    });
    client.write_all(requests.concat().as_bytes()).await?;
    let mut responses = String::new();
    client.read_to_string(&mut responses).await?;
    let statuses: Vec<_> = responses
        .split("HTTP/1.1 ")
        .filter_map(|response| response.get(..3))
        .collect();
    assert_eq!(statuses, ["400", "400", "421"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misplaced_http_url_gets_a_remedy() -> Result {
    let service = connection_echo().await?;
    let mut mesh = Websites::serving(&[site("shop", service.addr, "")])?;
    let url = mesh.https("shop", "/").replace("https:", "http:");
    assert_eq!(
        mesh.curl(&url, &[])?.expect(400).body,
        "this port requires TLS: use https://\n"
    );
    assert_eq!(service.accepted(), 0);

    let wrong = site("blog", service.addr, "").replace("target = '", "target = 'http://");
    mesh.write("conf.d/blog.toml", &wrong)?;
    mesh.nodes[0].wait_for_log("it is a URL; write host:port")
}

/// With real sockets, because simulated ones report a reset only to a read or a write.
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_ends_a_blocked_upload() -> Result {
    let target = TcpListener::bind("127.0.0.1:0").await?;
    let mut mesh = Websites::serving(&[site("hung", target.local_addr()?, "")])?;
    let mut upload = TcpStream::connect(mesh.plain).await?;
    let head =
        "PUT / HTTP/1.1\r\nContent-Length: 999999999\r\nHost: hung.example.localhost\r\n\r\n";
    upload.write_all(head.as_bytes()).await?;
    let _unread = target.accept().await?;
    // A pause that only looks like a full path makes the case easier, and cannot fail the test.
    let piece = vec![0; 1 << 16];
    while let Ok(written) = timeout(Duration::from_secs(1), upload.write_all(&piece)).await {
        written?;
    }
    upload.set_zero_linger()?;
    drop(upload);
    mesh.nodes[0].wait_for_log("method=PUT")
}
