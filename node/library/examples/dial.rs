//! A proxy, an agent, and an HTTP request through them.

#![allow(clippy::print_stdout, reason = "the output is the result")]

use std::error::Error;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mesh_tunnel::Connector;
use mesh_tunnel::app::{self, Parts};
use mesh_tunnel::certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_tunnel::config::{AgentConfig, ProxyConfig};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let authority = Authority::create("example.com".parse()?, &Validity::days(1)?)?;
    let identity = |kind, name: &str| -> Result<Arc<Credentials>, Box<dyn Error>> {
        let issued = authority.issue(&Request::new(kind, name.parse()?, Validity::days(1)?))?;
        let pem = [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
        Ok(Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?))
    };
    let mut config = ProxyConfig::new(identity(Kind::Proxy, "proxy-1")?, "default".parse()?);
    config.common.quic.listen = "127.0.0.1:0".parse()?;
    let proxy_node = app::start(config.into(), Parts::current()).await?;
    let proxy = proxy_node.proxy().ok_or("not a proxy")?;

    let proxies = vec![proxy.quic_addr().to_string()];
    let config = AgentConfig::new(identity(Kind::Agent, "a1")?, proxies);
    let agent_node = app::start(config.into(), Parts::current()).await?;
    let listener = agent_node.agent().ok_or("not an agent")?.listen("web")?;
    let routes = Router::new().fallback(async || "hello from behind the agent");
    let server = tokio::spawn(axum::serve(listener, routes).into_future());

    proxy.wait_for("a1").await?;
    let connector = Connector::from(proxy.dialer("a1")?).target("service:web".parse()?);
    let client = Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
    let response = client.get("http://web/".parse()?).await?;
    let body = to_bytes(Body::new(response.into_body()), 1024).await?;
    println!("{}", str::from_utf8(&body)?);
    drop(client);
    server.abort();
    agent_node.shutdown().await;
    proxy_node.shutdown().await;
    Ok(())
}
