//! Programs that follow `docs/reference/library.md` of the last release. The modules are copies of its examples, and the
//! functions here use the other names of that page.
//!
//! If this module fails, change the library, because the programs of users would fail in the same way. Change the
//! module only for a break that has a step under "Upgrading" in the changelog.

#![allow(dead_code, unused_mut, reason = "most of it only has to compile")]

mod client;
mod config_file;
mod dial;
mod grants_and_hooks;
mod server;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use mesh_tunnel::Dialer;
use mesh_tunnel::agent::Caller;
use mesh_tunnel::app::{self, Bound, Parts, Runtimes};
use mesh_tunnel::certs::Credentials;
use mesh_tunnel::config::{
    IngressConfig, IngressKind, NodeConfig, Settings, TransportSettings, WebSocketListen,
};
use mesh_tunnel::hooks::{Authorizer, DialInfo, HookError};
use mesh_tunnel::net::{BoxFuture, Network};
use mesh_tunnel::proto::principal::Principal;
use mesh_tunnel::random::Random;
use mesh_tunnel::user::forward::Forwarder;
use mesh_tunnel::user::{UserClient, UserConfig, UserDialer, UserParts};
use mesh_tunnel::{Agent, Connector, Proxy, admin_api, metrics};
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Handle;

#[test]
fn the_first_example_runs() {
    dial::main().unwrap();
}

#[test]
fn the_example_of_grants_and_hooks_runs() {
    grants_and_hooks::main().unwrap();
}

async fn http_and_grpc_clients(proxy: &Proxy, agent: &Agent) -> Result<()> {
    let _ = Connector::from(agent.dialer("a1")?).enforce_http(false);
    let connector = Connector::from(proxy.dialer("a1")?).target("service:api".parse()?);
    let endpoint = tonic::transport::Endpoint::from_static("http://api");
    endpoint.connect_with_connector(connector).await?;
    Ok(())
}

async fn serving_inside_the_agent(agent: &Agent) -> Result<Principal> {
    let (mut stream, caller): (_, Caller) = agent.listen("web")?.accept().await.unwrap();
    stream.shutdown().await?;
    Ok(caller.principal)
}

fn settings(settings: &mut Settings, listen: SocketAddr) -> Result<()> {
    let kind = IngressKind::Tcp {
        agent: "a1".parse()?,
        target: "service:web".parse()?,
    };
    settings.edit_config(|config| match config {
        NodeConfig::Proxy(proxy) => proxy.ingresses.push(IngressConfig::new(listen, kind)),
        NodeConfig::Agent(agent) => agent.proxies.clear(),
    });
    settings
        .deny("user:mallory")?
        .set_dial_needs_grant(true)
        .set_signer(Some("signer".parse()?))
        .set_websocket_listen(WebSocketListen::Off);
    Ok(())
}

fn reports(proxy: &Proxy) {
    let _: admin_api::Status = proxy.reports().status();
    let _: (SocketAddr, Vec<SocketAddr>) = (proxy.quic_addr(), proxy.ingress_addrs());
}

async fn runtimes_enrolment_and_metrics(
    settings: Settings,
    shards: Vec<Handle>,
    network: Arc<dyn Network>,
) -> Result<String> {
    let mut runtimes = Runtimes::current();
    runtimes.shards = shards;
    let parts = Parts {
        runtimes,
        network,
        random: Random::seeded(1),
        ..Parts::current()
    };
    let settings = app::enrol(settings, &parts).await?;
    let node: Bound = app::start(settings, parts).await?;
    Ok(metrics::encode(node.registry())?)
}

async fn opening_streams(dialer: Dialer, agent: &Agent) -> Result<bool> {
    let dialer = dialer.on_behalf_of("user:alice".parse()?);
    dialer.dial("service:web").await?.shutdown().await?;
    agent.connected().changed().await?;
    let dialled = agent.dialer("a1")?.dial("service:web").await;
    Ok(dialled.is_err())
}

fn as_a_user(
    credentials: Arc<Credentials>,
    renewed: &Credentials,
    transport: TransportSettings,
) -> Result<Forwarder> {
    let config = UserConfig::new(credentials, vec!["proxy.example.com:7443".to_owned()]);
    let parts = UserParts::default();
    let network = parts.network.clone();
    let client = UserClient::start_with_transport(config, transport, parts, Arc::new(|_| {}))?;
    let dialer: UserDialer = client.dialer();
    dialer.set_credentials(renewed)?;
    let forwards = ["8080:a1/service:web".parse()?];
    Ok(Forwarder::start(&client, &*network, &forwards, 100)?)
}

struct WaitingAuthorizer;

impl Authorizer for WaitingAuthorizer {
    fn authorize<'a>(&'a self, dial: &'a DialInfo) -> BoxFuture<'a, Result<(), HookError>> {
        Box::pin(async move { Err(HookError::denied(&dial.principal)) })
    }
}

/// The crate `node` has the same items.
fn through_node(node: node::app::Bound) -> Bound {
    node
}
