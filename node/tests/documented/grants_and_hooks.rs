//! Grants, hooks, typed refusals, an agent that dials, and an orderly end.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use mesh_tunnel::app::{self, Parts};
use mesh_tunnel::certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_tunnel::config::{AgentConfig, ProxyConfig, Settings, WebSocketListen};
use mesh_tunnel::hooks::{Connected, DialInfo, Hooks};
use mesh_tunnel::proto::grant::{Grant, Permission};
use mesh_tunnel::proto::refusal::Reason;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Throwaway identities. Otherwise: `Credentials::load(ca, cert, key)`, with files of `mesh certs`.
fn identity(authority: &Authority, kind: Kind, name: &str) -> Result<Arc<Credentials>> {
    let issued = authority.issue(&Request::new(kind, name.parse()?, Validity::days(1)?))?;
    let (ca, cert, key) = (authority.ca_pem(), &issued.cert_pem, &issued.key_pem);
    Ok(Arc::new(Credentials::from_pem(
        ca.as_bytes(),
        cert.as_bytes(),
        key.as_bytes(),
    )?))
}

#[tokio::main(flavor = "current_thread")]
pub(super) async fn main() -> Result {
    let authority = Authority::create("example.com".parse()?, &Validity::days(1)?)?;

    // A proxy. `new` sets the defaults of docs/reference/config.md. All listeners are bound when `start` returns.
    let credentials = identity(&authority, Kind::Proxy, "proxy-1")?;
    let mut config = ProxyConfig::new(credentials, "default".parse()?);
    config.common.quic.listen = (Ipv4Addr::LOCALHOST, 0).into();
    config.drain_notice = Duration::ZERO;
    // Agents and users need a grant. This one permits a2 and all users to dial the targets of a1.
    config.grants = vec![Grant {
        who: vec!["agent:a2".parse()?, "user:*".parse()?],
        may: [Permission::Dial].into(),
        agents: Some(vec!["a1".parse()?]),
        targets: None,
    }];
    // `Settings` has setters for the keys that the config structs lack.
    let mut settings = Settings::from(config);
    settings.set_websocket_listen(WebSocketListen::Off);
    let proxy_node = app::start(settings, Parts::current()).await?;
    let proxy = proxy_node.proxy().ok_or("not a proxy")?;

    // A service that returns the bytes that it receives.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let service = listener.local_addr()?.to_string();
    let echo = tokio::spawn(async move {
        for _ in 0..2 {
            let (mut socket, _) = listener.accept().await?;
            let (mut from, mut to) = socket.split();
            tokio::io::copy(&mut from, &mut to).await?;
        }
        Ok::<(), std::io::Error>(())
    });

    // An agent. `allow` lists its targets. `authorizer` can refuse further dials, and `on_connect` is
    // called for each connection to a proxy.
    let (sender, mut connections) = tokio::sync::mpsc::channel(16);
    let hooks = Hooks {
        authorizer: Some(Arc::new(|dial: &DialInfo| {
            match dial.principal.to_string().as_str() {
                "user:mallory" => Err(format!("mallory may not reach {}", dial.target)),
                _ => Ok(()),
            }
        })),
        on_connect: Some(Arc::new(move |connected: &Connected| {
            // Called on the node's own task, so it must not block.
            let _ = sender.try_send(connected.clone());
        })),
        ..Hooks::default()
    };
    let credentials = identity(&authority, Kind::Agent, "a1")?;
    let mut config = AgentConfig::new(credentials, vec![proxy.quic_addr().to_string()]);
    config.allow = [service.parse()?].into_iter().collect();
    let parts = Parts {
        hooks,
        ..Parts::current()
    };
    let first_node = app::start(config.into(), parts).await?;
    let connected = connections.recv().await.ok_or("the agent has ended")?;
    assert_eq!(connected.proxy.as_str(), "proxy-1");

    // A dial. It returns a connected stream, which implements AsyncRead and AsyncWrite.
    let dialer = proxy.dialer("a1")?;
    let mut stream = dialer.dial(&service).await?;
    stream.write_all(b"through the mesh").await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    assert_eq!(answer, b"through the mesh");
    drop(stream); // A stream is open until it is dropped, and `shutdown` waits for open streams.

    // An agent dials targets of another one through its proxy, which checks the grants.
    let credentials = identity(&authority, Kind::Agent, "a2")?;
    let config = AgentConfig::new(credentials, vec![proxy.quic_addr().to_string()]);
    let second_node = app::start(config.into(), Parts::current()).await?;
    let second = second_node.agent().ok_or("not an agent")?;
    second
        .connected()
        .wait_for(|connections| *connections > 0)
        .await?;
    let mut stream = second.dialer("a1")?.dial(&service).await?;
    stream.write_all(b"from agent to agent").await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    assert_eq!(answer, b"from agent to agent");
    drop(stream);
    echo.await??;
    match second.dialer("a2")?.dial(&service).await {
        Err(refused) => {
            assert_eq!(refused.reason, Reason::NotAllowed);
            // The message contains the missing grant.
            assert!(
                refused
                    .message
                    .contains("who = [\"agent:a2\"], may = [\"dial\"], agents = [\"a2\"]")
            );
        }
        other => return Err(format!("not refused: {other:?}").into()),
    }

    // A refused dial has a reason of a closed set.
    let mallory = dialer.on_behalf_of("user:mallory".parse()?);
    match mallory.dial(&service).await {
        Err(error) => {
            assert_eq!(error.reason, Reason::NotAllowed);
            assert!(error.message.starts_with("mallory may not reach"));
        }
        other => return Err(format!("not refused: {other:?}").into()),
    }

    // Waits for open streams until the drain deadline, and joins all tasks.
    second_node.shutdown().await;
    first_node.shutdown().await;
    proxy_node.shutdown().await;
    Ok(())
}
