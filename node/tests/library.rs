//! The connector and the listener with hyper, tonic and axum. Each dial passes two proxies.

mod control;
mod delivery;
mod life_cycle;
mod mounted;
mod support;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use certs::{Authority, Credentials, Kind, Request, Validity};
use futures_util::FutureExt as _;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_tunnel::Dialer;
use mesh_tunnel::agent::Caller;
use mesh_tunnel::app::{self, Bound, Parts};
use mesh_tunnel::config::{AgentConfig, ProxyConfig, Settings, WebSocketListen};
use mesh_tunnel::hooks::DialInfo;
use mesh_tunnel::proto::Reason;
use mesh_tunnel::proto::grant::{Grant, Permission};
use mesh_tunnel::{Agent, Connector};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic_prost::ProstCodec;
use tower::ServiceExt as _;

const PATIENCE: Duration = Duration::from_secs(60);

struct Nodes {
    _proxies: Vec<Bound>,
    agent: Bound,
    settings: Settings,
    /// Of the proxy to which the agent has no connection.
    dialer: Dialer,
}

impl Nodes {
    async fn start() -> Result<Self> {
        let authority = Authority::create("example.com".parse()?, &Validity::days(1)?)?;
        let identity = |kind, name: &str| -> Result<_> {
            let issued = authority.issue(&Request::new(kind, name.parse()?, Validity::days(1)?))?;
            let pem = [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
            Ok(Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?))
        };
        let (mut proxies, mut addresses) = (Vec::new(), Vec::new());
        for name in ["p1", "p2"] {
            let mut config = ProxyConfig::new(identity(Kind::Proxy, name)?, "default".parse()?);
            config.common.quic.listen = "127.0.0.1:0".parse()?;
            config.peers = addresses.clone();
            config.agent_connection_count = Some(1);
            config.grants = vec![Grant {
                who: vec![
                    "agent:a1".parse()?,
                    "user:*".parse()?,
                    "ingress:embedded".parse()?,
                ],
                may: [Permission::Dial].into(),
                agents: None,
                targets: None,
            }];
            let mut settings = Settings::from(config);
            settings.set_websocket_listen(WebSocketListen::Off);
            let node = app::start(settings, Parts::current()).await?;
            addresses.push(node.proxy().unwrap().quic_addr().to_string());
            proxies.push(node);
        }
        let far = proxies[1].proxy().unwrap();
        assert!(far.wait_for("a1").now_or_never().is_none());
        let mut config = AgentConfig::new(identity(Kind::Agent, "a1")?, addresses[..1].to_vec());
        config.allow = ["127.0.0.1:1024-65535".parse()?].into_iter().collect();
        let (mut settings, mut parts) = (Settings::from(config), Parts::current());
        settings.set_end_revoked(true).set_rebalance(Some(false));
        parts.hooks.authorizer = Some(Arc::new(|dial: &DialInfo| {
            match &*dial.principal.to_string() {
                "user:guest" => Err("no guests".to_owned()),
                _ => Ok(()),
            }
        }));
        let agent = app::start(settings.clone(), parts).await?;
        timeout(PATIENCE, far.wait_for("a1")).await??;
        assert!(far.agent_connections().is_empty());
        Ok(Self {
            dialer: far.dialer("a1")?,
            _proxies: proxies,
            agent,
            settings,
        })
    }

    fn agent(&self) -> &Agent {
        self.agent.agent().unwrap()
    }

    fn dialer_of(&self, principal: &str) -> Dialer {
        self.dialer.clone().on_behalf_of(principal.parse().unwrap())
    }
}

async fn get(connector: Connector, uri: &str) -> Result<String> {
    let client = Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
    let body = Body::new(client.get(uri.parse()?).await?.into_body());
    Ok(String::from_utf8(to_bytes(body, 1024).await?.into())?)
}

async fn refusal(dialer: &Dialer) -> Reason {
    let dialled = dialer.dial_target("service:web".parse().unwrap()).await;
    dialled.unwrap_err().reason
}

#[tokio::test]
async fn axum_learns_the_principal_of_each_client() -> Result<()> {
    let (nodes, mut tasks) = (Nodes::start().await?, JoinSet::new());
    let routes =
        Router::new().fallback(async |caller: ConnectInfo<Caller>| caller.principal.to_string());
    let service = routes.into_make_service_with_connect_info::<Caller>();
    tasks.spawn(axum::serve(nodes.agent().listen("web")?, service).into_future());
    nodes.agent().connected().wait_for(|it| *it > 0).await?;
    for (connector, principal) in [
        (Connector::from(nodes.dialer_of("user:ops")), "user:ops"),
        (nodes.agent().dialer("a1")?.into(), "agent:a1"),
    ] {
        let connector = connector.target("service:web".parse()?);
        assert_eq!(get(connector, "http://any/").await?, principal);
    }
    Ok(())
}

#[tokio::test]
async fn the_uri_names_the_target() -> Result<()> {
    let (nodes, mut tasks) = (Nodes::start().await?, JoinSet::new());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let uri = format!("http://{}/", listener.local_addr()?);
    tasks.spawn(axum::serve(listener, Router::new().fallback("page")).into_future());
    let connector = Connector::from(nodes.dialer.clone());
    assert_eq!(get(connector.clone(), &uri).await?, "page");
    for (uri, enforces_http, expected) in [
        ("http://u:p@127.0.0.1/", true, "reach 127.0.0.1:80 "),
        ("http://[::1]:81/", true, "reach [::1]:81 "),
        ("https://[::1]/", false, "reach [::1]:443 "),
        ("https://127.0.0.1/", true, "does not begin with http://"),
        ("http://service:8080/", true, "`service` is reserved"),
        ("http://127.0.0.1:99999/", true, "is not valid"),
    ] {
        let connector = connector.clone().enforce_http(enforces_http);
        let error = connector.oneshot(uri.parse()?).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{uri}: {error}");
    }
    Ok(())
}

#[tokio::test]
async fn tonic_calls_a_service_in_the_agent() -> Result<()> {
    let (nodes, mut tasks) = (Nodes::start().await?, JoinSet::new());
    let codec = ProstCodec::<String, String>::default;
    let shout = tower::service_fn(async |text: tonic::Request<String>| {
        Ok(tonic::Response::new(text.get_ref().to_uppercase()))
    });
    let service = hyper::service::service_fn(move |request| async move {
        anyhow::Ok(
            tonic::server::Grpc::new(codec())
                .unary(shout, request)
                .await,
        )
    });
    let mut listener = nodes.agent().listen("api")?;
    tasks.spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(stream, service).await
    });
    let connector = Connector::from(nodes.dialer.clone()).target("service:api".parse()?);
    let endpoint = tonic::transport::Endpoint::from_static("http://api");
    let mut client = tonic::client::Grpc::new(endpoint.connect_with_connector(connector).await?);
    client.ready().await?;
    let request = tonic::Request::new("a".repeat(1 << 20));
    let response = client.unary(request, "/a/Shout".parse()?, codec()).await?;
    assert!(response.into_inner() == "A".repeat(1 << 20));
    Ok(())
}

#[tokio::test]
async fn a_listener_has_the_access_checks_of_other_services() -> Result<()> {
    let mut nodes = Nodes::start().await?;
    let mut listener = nodes.agent().listen("web")?;
    let _open = nodes.dialer_of("user:ops").dial("service:web").await?;
    let (mut served, _) = listener.accept().await.unwrap();
    nodes.settings.deny("user:ops")?;
    nodes.agent.apply(nodes.settings.clone())?;
    assert!(timeout(PATIENCE, served.read(&mut [0])).await?.is_err());
    for principal in ["user:ops", "user:guest", "agent:a2"] {
        assert_eq!(
            refusal(&nodes.dialer_of(principal)).await,
            Reason::NotAllowed
        );
    }
    assert!(listener.accept().now_or_never().is_none());
    Ok(())
}

#[tokio::test]
async fn only_accepted_connections_outlast_their_listener() -> Result<()> {
    let nodes = Nodes::start().await?;
    let mut listener = nodes.agent().listen("web")?;
    let error = nodes.agent().listen("web").unwrap_err();
    assert!(error.to_string().contains("already has a service"));
    let mut accepted = nodes.dialer.dial("service:web").await?;
    let mut waiting = nodes.dialer.dial("service:web").await?;
    let (mut served, _) = listener.accept().await.unwrap();
    drop(listener);
    nodes.agent.apply(nodes.settings.clone())?;
    assert!(waiting.read(&mut [0]).await.is_err());
    assert_eq!(refusal(&nodes.dialer).await, Reason::BadTarget);
    served.write_all(b"whole").await?;
    served.shutdown().await?;
    drop(served);
    let mut text = String::new();
    accepted.read_to_string(&mut text).await?;
    assert_eq!(text, "whole");

    let mut listener = nodes.agent().listen("web")?;
    let mut cut = nodes.dialer.dial("service:web").await?;
    listener.accept().await.unwrap().0.write_all(b"par").await?;
    assert!(cut.read_to_string(&mut text).await.is_err());
    drop(nodes);
    assert!(timeout(PATIENCE, listener.accept()).await?.is_none());
    Ok(())
}
