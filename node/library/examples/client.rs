//! `client`: an agent that reads its identity from standard input, and serves a page without opening a port.

use std::sync::Arc;

use axum::{Router, extract::ConnectInfo};
use mesh_tunnel::certs::Credentials;
use mesh_tunnel::config::{AgentConfig, JoinFile};
use mesh_tunnel::{agent::Caller, app};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let text = std::io::read_to_string(std::io::stdin())?;
    let join = JoinFile::parse(&text).map_err(|why| format!("the join file on stdin {why}"))?;
    let pem = [&join.ca, &join.cert, &join.key].map(String::as_bytes);
    let credentials = Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?);
    let parts = app::Parts::current();
    let listener = parts.listen("web")?;
    let node = app::start(AgentConfig::new(credentials, join.proxies).into(), parts).await?;

    let greet = async |caller: ConnectInfo<Caller>| format!("hello, {}\n", caller.principal);
    let routes = Router::new().fallback(greet);
    let service = routes.into_make_service_with_connect_info::<Caller>();
    let stop = async { tokio::signal::ctrl_c().await.unwrap_or_default() };
    let server = axum::serve(listener, service);
    server.with_graceful_shutdown(stop).await?;
    node.shutdown().await;
    Ok(())
}
