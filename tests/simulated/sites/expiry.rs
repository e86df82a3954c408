//! What the expiry of a ticket or a certificate does to the requests that it has admitted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use certs::{Kind, Validity};
use mesh_harness::Result;
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::sim::{Fleet, Service, World, run, settings};
use mesh_harness::sso::ticket;
use node::net::{Listener, Network as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const SECOND: Duration = Duration::from_secs(1);

/// The lifetime of the ticket and of the certificate, in seconds.
const LIFETIME_SECS: u32 = 600;

const UPGRADE: &str = "GET /socket HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket";
const EVENTS: &str = "GET /events HTTP/1.1";

fn validity(world: &World) -> Result<Validity> {
    let now = world.unix_time();
    Ok(Validity::between(now - 60, now + i64::from(LIFETIME_SECS))?)
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8(head)?)
}

/// Echoes after an upgrade, and otherwise begins a response that stays idle.
async fn serve(listener: Box<dyn Listener>) -> Result {
    let mut connections = JoinSet::<Result>::new();
    loop {
        let mut socket = listener.accept().await?;
        connections.spawn(async move {
            let response = if read_head(&mut socket).await?.starts_with("GET /socket") {
                "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
            } else {
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
            };
            socket.write_all(response.as_bytes()).await?;
            let (mut reader, mut writer) = tokio::io::split(socket);
            tokio::io::copy(&mut reader, &mut writer).await?;
            Ok(())
        });
    }
}

async fn echoes(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result {
    stream.write_u8(7).await?;
    stream.flush().await?;
    ensure!(stream.read_u8().await? == 7);
    Ok(())
}

async fn start(world: &mut World, config: &str) -> Result<Fleet> {
    let config = settings(world, Kind::Proxy, config)?;
    Fleet::builder(1, 1)
        .proxy_settings(config)
        .allow("127.0.0.1:*")
        .connected(1)
        .start(world)
        .await
}

#[test]
fn the_expiry_of_a_ticket_ends_its_open_requests() -> Result {
    run(
        "the_expiry_of_a_ticket_ends_its_open_requests",
        async |world| {
            let config = "role = 'proxy'\n\
            [[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\ntrusted_proxies = ['10.0.0.0/8']\n\
            [[site]]\nname = 'live.test'\nagent = 'a-1'\ntarget = '127.0.0.1:80'\nauth.sso = ['group:ops']\n\
            [[site]]\nname = 'login.test'\npath = '/.well-known/mesh'\nlogin_url = 'https://login.test'\n\
            agent = 'signer'\ntarget = 'service:sso'";
            let fleet = start(world, config).await?;
            let network = world.net().network(fleet.agents[0].into());
            let mut target = JoinSet::new();
            target.spawn(serve(network.listen("127.0.0.1:80".parse()?)?));
            let content = ticket::content("sso-carol", &["ops"], "live.test")?;
            let cookie =
                ticket::cookie_field(&content.sign(world.pki().authority(), &validity(world)?)?)?;
            let send = async |start: &str, status: u16| {
                let mut socket = world
                    .connect(fleet.client, fleet.address(world, 0, 80))
                    .await?;
                let request = format!(
                    "{start}\r\nHost: live.test\r\nX-Forwarded-Proto: https\r\n{cookie}\r\n\r\n"
                );
                socket.write_all(request.as_bytes()).await?;
                let head = read_head(&mut socket).await?;
                ensure!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
                Ok(socket)
            };
            let mut socket = send(UPGRADE, 101).await?;
            let mut events = send(EVENTS, 200).await?;

            let before_the_end = (LIFETIME_SECS - 2) * SECOND;
            let early = timeout(before_the_end, events.read_u8()).await;
            ensure!(early.is_err(), "the response has ended early: {early:?}");
            echoes(&mut socket).await?;

            world.run_for(6 * SECOND).await;
            for mut connection in [socket, events] {
                let mut rest = Vec::new();
                let end = timeout(SECOND, connection.read_to_end(&mut rest)).await;
                ensure!(end.is_ok(), "the request is still open");
                ensure!(rest.is_empty(), "the response looks complete");
            }
            send(EVENTS, 401).await?;
            Ok(())
        },
    )
}

/// Each reload checks all open connections, and must not take an expiry for a removed right.
#[test]
fn the_expiry_of_a_certificate_ends_no_connection_at_a_reload() -> Result {
    run(
        "the_expiry_of_a_certificate_ends_no_connection_at_a_reload",
        async |world| {
            let config = |keys: &str| {
                let keys = format!(
                    "allow_from = ['10.0.0.0/8']\ntls = {{ cert = 'n.pem', key = 'n.key' }}\nauth.client_ca = 'ca.pem'\n{keys}"
                );
                format!(
                    "role = 'proxy'\n\
                 [[ingress]]\nkind = 'tcp'\nlisten = '0.0.0.0:7'\nagent = 'a-1'\ntarget = '127.0.0.1:7'\n{keys}\n\
                 [[ingress]]\nkind = 'http'\nlisten = '0.0.0.0:443'\n{keys}\n\
                 [[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:444'\n{keys}\n\
                 [[site]]\nname = 'live.test'\nagent = 'a-1'\ntarget = '127.0.0.1:80'"
                )
            };
            let fleet = start(world, &config("")).await?;
            let _echo = world.serve_loopback(fleet.agents[0], 7, Service::Echo)?;
            let network = world.net().network(fleet.agents[0].into());
            let mut target = JoinSet::new();
            target.spawn(serve(network.listen("127.0.0.1:80".parse()?)?));
            let bob = world
                .pki()
                .issue_for(Kind::User, "bob", &validity(world)?)?;
            let enter = async |world: &World, port: u16, request: &str| {
                let tls = careless_tls(Some(hostile::identity(&bob)?), &[])?.0;
                let socket = world
                    .connect(fleet.client, fleet.address(world, 0, port))
                    .await?;
                let connector = TlsConnector::from(Arc::new(tls));
                let mut stream = connector.connect("live.test".try_into()?, socket).await?;
                stream
                    .write_all(format!("{request}\r\nHost: live.test\r\n\r\n").as_bytes())
                    .await?;
                read_head(&mut stream).await?;
                echoes(&mut stream).await?;
                anyhow::Ok(stream)
            };
            let by_path = UPGRADE.replace("/socket", "/client/a-1/http/127.0.0.1:80/socket");
            let ways = [(7, UPGRADE), (443, &by_path), (444, UPGRADE)];
            let mut open = Vec::new();
            for (port, request) in ways {
                open.push(enter(world, port, request).await?);
            }

            world.run_for(2 * LIFETIME_SECS * SECOND).await;
            let proxy = fleet.proxies[0];
            let file = settings(world, Kind::Proxy, &config("connections_max = 100"))?;
            world.load(proxy, &file);
            world.reload(proxy)?;
            world.run_for(10 * SECOND).await;
            for (stream, (port, request)) in open.iter_mut().zip(ways) {
                ensure!(enter(world, port, request).await.is_err(), "{port}");
                echoes(stream).await?;
            }
            Ok(())
        },
    )
}
