//! `server JOIN_FILE QUIC_ADDRESS HTTP_PORT [PEER]`: `GET /AGENT` returns the page of that agent, also through a peer.

use std::sync::Arc;

use axum::{Router, body::Body, extract::Path, http::StatusCode, routing::get};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use mesh_tunnel::app::{self, Bound, Parts};
use mesh_tunnel::{Connector, config, hooks::DialInfo};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args());
    let [_, join, quic, port, peers @ ..] = &args[..] else {
        return Err("usage: server JOIN_FILE QUIC_ADDRESS HTTP_PORT [PEER]".into());
    };
    let mut sources = config::Sources::default();
    let mut set = |key: &str, value: &str| sources.set.push((key.into(), value.into()));
    set("join", join);
    set("quic.listen", quic);
    set("proxy.peers", &format!("{peers:?}"));
    let mut parts = Parts::current();
    parts.hooks.authorizer = Some(Arc::new(authorize));
    let node = Arc::new(app::start(config::load(&sources)?.into_settings(), parts).await?);

    let relay = async move |Path(agent): Path<String>| {
        let page = fetch(&node, &agent).await;
        page.map_err(|error| (StatusCode::BAD_GATEWAY, format!("{error:?}")))
    };
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port.parse()?)).await?;
    Ok(axum::serve(listener, Router::new().route("/{agent}", get(relay))).await?)
}

fn authorize(dial: &DialInfo) -> std::result::Result<(), String> {
    if dial.agent.to_string().starts_with("private-") {
        return Err(format!("{} is private", dial.agent));
    }
    Ok(())
}

async fn fetch(node: &Bound, agent: &str) -> Result<axum::response::Response> {
    let dialer = node.proxy().ok_or("not a proxy")?.dialer(agent)?;
    let connector = Connector::from(dialer).target("service:web".parse()?);
    let client = Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
    Ok(client.get("http://web/".parse()?).await?.map(Body::new))
}
