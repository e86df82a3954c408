//! A connection ends exactly if a new one would be refused for lack of a right.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use certs::Kind;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::pki::Pki;
use mesh_harness::ports::{free_port, free_range};
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::ways::{Auth, Connection, Listener, TOKEN, Way, read_head};
use super::{EchoConnection, Reloading, Revocation, logged, port};

const ENDED: &str = "ended a stream that is no longer allowed";

#[tokio::test]
async fn a_replaced_token_ends_its_connections() -> Result {
    let mut mesh = Mesh::start(|way| way.auth == Auth::Token).await?;
    mesh.enter().await?;
    mesh.proxy
        .replace_file("tokens", "bob:another-token-of-bob-012345\n")?;
    mesh.expect_ended().await?;
    logged(&mesh.proxy, ENDED).await?;
    ensure!(!mesh.proxy.process.log().contains(TOKEN));
    Ok(())
}

#[tokio::test]
async fn another_target_and_a_further_authority_end_nothing() -> Result {
    let mut mesh = Mesh::start(|_| true).await?;
    mesh.enter().await?;

    let other = Pki::new("other.test")?;
    let both = [&other, &mesh.fleet.pki].map(|pki| pki.authority().ca_pem());
    mesh.proxy.replace_file("more.pem", &both.concat())?;
    mesh.config = mesh.config.replace("clients.pem", "more.pem");
    let target = mesh.fleet.target.tcp.addr.to_string();
    mesh.edit(&target, &free_port()?.to_string())?;
    mesh.expect_open().await
}

/// `mesh setup` writes such grants.
#[tokio::test]
async fn a_grant_may_move_with_the_target_of_its_site_or_port() -> Result {
    let mut mesh = Mesh::start(has_fixed_target).await?;
    let target = mesh.fleet.target.tcp.addr.to_string();
    let narrow = format!("[[grant]]\nagents = ['a1']\ntargets = ['{target}']");
    mesh.edit("[[grant]]", &narrow)?;
    mesh.enter().await?;
    mesh.edit(&target, &free_port()?.to_string())?;
    mesh.edit("'a1'", "'a2'")?;
    mesh.expect_open().await?;
    // No such agent is connected.
    mesh.edit("'a2'", "'web-*'")?;
    mesh.expect_open().await?;
    mesh.edit("['web-*']", "['a3']")?;
    mesh.expect_ended().await
}

#[tokio::test]
async fn a_renamed_token_and_a_site_that_becomes_public_end_nothing() -> Result {
    let mut mesh = Mesh::start(|way| way.auth == Auth::Token).await?;
    mesh.enter().await?;
    mesh.proxy
        .replace_file("renamed", &format!("robert:{TOKEN}\n"))?;
    mesh.config = mesh.config.replace("token:bob", "token:robert");
    mesh.edit("'tokens'", "'renamed'")?;
    mesh.expect_open().await?;
    mesh.config = mesh.config.replace("'token:robert',", "");
    mesh.edit("auth.tokens_file = 'renamed'", "")?;
    mesh.expect_open().await
}

#[tokio::test]
async fn a_wildcard_replaces_a_removed_site_only_with_the_same_target() -> Result {
    let mut mesh =
        Mesh::start(|way| (way.listener, way.auth) == (Listener::Site, Auth::Token)).await?;
    mesh.enter().await?;
    let name = format!("s{}.localhost", mesh.fleet.ways[0].address.port());
    mesh.edit(&name, "*.localhost")?;
    mesh.expect_open().await?;
    mesh.edit("agent = 'a1'", "agent = 'a2'")?;
    mesh.expect_ended().await
}

#[tokio::test]
async fn a_narrowed_allow_list_of_the_proxy_ends_its_own_connections() -> Result {
    let mut mesh = Mesh::start(has_fixed_target).await?;
    mesh.config = mesh
        .config
        .replace("agent = 'a1'", "agent = 'test.example.com'")
        .replace("target = '127.0.0.1", "target = 'localhost");
    mesh.edit("[proxy]", "[proxy]\nallow = ['localhost:*']")?;
    mesh.enter().await?;
    mesh.edit("localhost:*", "127.0.0.1:*")?;
    mesh.expect_open().await?;
    mesh.edit("127.0.0.1:*", "127.0.0.2:*")?;
    mesh.expect_ended().await
}

#[tokio::test]
async fn a_target_that_has_moved_to_a_name_still_needs_the_allow_list() -> Result {
    let mut mesh = Mesh::start(has_fixed_target).await?;
    mesh.config = mesh
        .config
        .replace("agent = 'a1'", "agent = 'test.example.com'");
    mesh.edit("[proxy]", "[proxy]\nallow = ['127.0.0.1:*']")?;
    mesh.enter().await?;
    mesh.edit("target = '127.0.0.1", "target = 'localhost")?;
    mesh.expect_open().await?;
    mesh.edit("'127.0.0.1:*'", "")?;
    mesh.expect_ended().await
}

#[tokio::test]
async fn a_port_keeps_its_connections_when_its_range_changes() -> Result {
    let mut mesh = Mesh::start(|_| false).await?;
    let first = free_range(2)?;
    let listen = format!("127.0.44.2:{first}");
    let target = mesh.fleet.target.tcp.addr;
    let single = port(listen.parse()?, target);
    mesh.edit("[[grant]]", &format!("{single}[[grant]]"))?;
    let mut connection = EchoConnection::connect(listen.parse()?).await?;
    let range = single
        .replace(&listen, &format!("{listen}-{}", first + 1))
        .replace(
            &target.to_string(),
            &format!("{target}-{}", target.port() + 1),
        );
    mesh.edit(&single, &range)?;
    connection.check().await?;
    mesh.edit(&range, &format!("{range}allow_from = []\n"))?;
    connection.expect_reset().await
}

#[tokio::test]
async fn a_connection_lasts_while_listen_includes_its_address() -> Result {
    let mut mesh = Mesh::start(|_| true).await?;
    mesh.enter().await?;
    let quic = format!("[quic]\nlisten = '{}'", mesh.fleet.quic);
    let (head, mut tables) = {
        let (head, tables) = mesh.config.split_once(&quic).context("no [quic]")?;
        (format!("{head}{quic}"), tables.to_owned())
    };
    // Other hosts need `auth` or `open`.
    for way in mesh.fleet.ways.iter().filter(|way| way.auth == Auth::Open) {
        let listen = format!("listen = '{}'\n", way.address);
        tables = tables.replace(&listen, &format!("{listen}open = true\n"));
    }
    let addresses: Vec<_> = mesh.fleet.ways.iter().map(|way| way.address).collect();
    let listening_at = |ip: &str| {
        let mut tables = tables.clone();
        for address in &addresses {
            let new = format!("'{ip}:{}'", address.port());
            tables = tables.replace(&format!("'{address}'"), &new);
        }
        format!("{head}{tables}")
    };
    let own = addresses[0].ip().to_string();
    for ip in ["0.0.0.0", &own, "0.0.0.0"] {
        reload(&mesh.proxy, &listening_at(ip))?;
        mesh.enter().await?;
        mesh.expect_open().await?;
    }
    reload(&mesh.proxy, &listening_at("127.0.44.3"))?;
    for address in &addresses {
        ensure!(TcpStream::connect(address).await.is_err(), "{address}");
    }
    mesh.expect_ended().await
}

#[tokio::test]
async fn a_tunnel_lasts_while_its_ingress_leads_to_its_agent() -> Result {
    let mut mesh =
        Mesh::start(|way| matches!(way.listener, Listener::Connect | Listener::Socks5)).await?;
    mesh.enter().await?;
    mesh.edit("agent = 'a1'", "agent = 'a*'")?;
    mesh.expect_open().await?;
    mesh.edit("agent = 'a*'", "agent = 'a2'")?;
    mesh.expect_ended().await
}

#[tokio::test]
async fn a_service_may_move_but_its_removal_ends_its_streams() -> Result {
    let mut mesh = Mesh::start(|way| way.listener == Listener::Tcp).await?;
    let (quic, target) = (mesh.fleet.quic, mesh.fleet.target.tcp.addr);
    let config = |name: &str, address| {
        format!(
            "[agent]\nproxies = ['{quic}']\nend_revoked = true\n[[service]]\nname = '{name}'\naddress = '{address}'\n"
        )
    };
    reload(&mesh.agent, &config("db", target))?;
    mesh.edit(&target.to_string(), "service:db")?;
    mesh.enter().await?;
    reload(&mesh.agent, &config("db", free_port()?))?;
    mesh.expect_open().await?;
    reload(&mesh.agent, &config("other", target))?;
    mesh.expect_ended().await?;
    logged(&mesh.agent, ENDED).await
}

/// Neither client reads, so the proxy does not poll their bodies.
#[tokio::test]
async fn only_the_revoked_download_of_an_http2_connection_ends() -> Result {
    const OTHER: &str = "the-token-of-ann-0123456789";
    let endless = Service::start(|mut stream, _| async move {
        read_head(&mut stream).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        tokio::io::copy(&mut tokio::io::repeat(0), &mut stream)
            .await
            .map(drop)
    })
    .await?;
    let mut mesh =
        Mesh::start(|way| (way.listener, way.auth) == (Listener::Http, Auth::Token)).await?;
    let rule = format!("allow = ['{}', ", endless.addr);
    reload(
        &mesh.agent,
        &mesh
            .fleet
            .config(Kind::Agent, None)
            .replace("allow = [", &rule),
    )?;
    mesh.proxy
        .replace_file("both", &format!("ann:{OTHER}\nbob:{TOKEN}\n"))?;
    mesh.config = mesh.config.replace("token:bob", "token:*");
    mesh.edit("'tokens'", "'both'")?;

    let socket = TokioIo::new(TcpStream::connect(mesh.fleet.ways[0].address).await?);
    let (mut sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(64 << 10)
        .handshake(socket)
        .await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let request = |token| {
        Request::get(format!("http://localhost/client/a1/http/{}/", endless.addr))
            .header("x-mesh-token", token)
            .body(Empty::<Bytes>::new())
    };
    let mut of_ann = sender.send_request(request(OTHER)?).await?;
    let of_bob = sender.send_request(request(TOKEN)?).await?;
    mesh.proxy.wait_for_metric("mesh_dials_open", 2.0).await?;
    mesh.proxy.replace_file("both", &format!("ann:{OTHER}\n"))?;
    mesh.proxy.wait_for_metric("mesh_dials_open", 1.0).await?;
    ensure!(of_bob.collect().await.is_err(), "a cut body looks complete");
    for _ in 0..100 {
        of_ann.frame().await.expect("the download has ended")?;
    }
    Ok(())
}

/// A proxy and its agent.
struct Mesh {
    fleet: Revocation,
    proxy: Reloading,
    agent: Reloading,
    /// That of the proxy.
    config: String,
    open: Vec<(Way, Connection)>,
}

impl Mesh {
    /// Starts the TCP ingresses that `select` accepts.
    async fn start(select: fn(&Way) -> bool) -> Result<Self> {
        use Listener::{Admin, Forward, Udp};
        let mut fleet = Revocation::new(Auth::Open, "0s").await?;
        fleet
            .ways
            .retain(|way| select(way) && !matches!(way.listener, Admin | Forward | Udp));
        let proxy = fleet.start(Kind::Proxy, "p1").await?;
        let agent = fleet.start(Kind::Agent, "a1").await?;
        logged(&agent, "connected to a proxy").await?;
        Ok(Self {
            config: fleet.config(Kind::Proxy, None),
            open: Vec::new(),
            fleet,
            proxy,
            agent,
        })
    }

    fn edit(&mut self, old: &str, new: &str) -> Result {
        ensure!(self.config.contains(old), "{old}");
        self.config = self.config.replace(old, new);
        reload(&self.proxy, &self.config)
    }

    async fn enter(&mut self) -> Result {
        let bob = self.fleet.pki.issue(Kind::User, "bob")?;
        for &way in &self.fleet.ways {
            let enter = || way.enter(&self.fleet.target, &bob);
            let connection = probe::eventually(&format!("{way:?}"), enter).await?;
            self.open.push((way, connection));
        }
        Ok(())
    }

    async fn expect_open(&mut self) -> Result {
        for (way, connection) in &mut self.open {
            let checked = connection.check().await;
            ensure!(checked.is_ok(), "{way:?}: {}", self.proxy.process.log());
        }
        Ok(())
    }

    async fn expect_ended(&mut self) -> Result {
        for (way, connection) in &mut self.open {
            ensure!(connection.is_reset().await, "{way:?}");
        }
        Ok(())
    }
}

fn has_fixed_target(way: &Way) -> bool {
    matches!(
        way.listener,
        Listener::Site | Listener::Passthrough | Listener::Tcp
    )
}

fn reload(node: &Reloading, config: &str) -> Result {
    node.process.reloads_after(|| node.configure(config))
}
