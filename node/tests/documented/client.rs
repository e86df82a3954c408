//! `client JOIN_FILE`: an agent that serves a page to the example `server`, and opens no TCP port.

use std::sync::Arc;

use axum::Router;
use axum::extract::ConnectInfo;
use mesh_tunnel::agent::Caller;
use mesh_tunnel::app::{self, Parts};
use mesh_tunnel::config::{self, Sources};
use mesh_tunnel::hooks::DialInfo;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let join = std::env::args().nth(1).ok_or("usage: client JOIN_FILE")?;
    let sources = Sources {
        join: Some(join.into()),
        ..Sources::default()
    };
    let mut parts = Parts::current();
    parts.hooks.authorizer = Some(Arc::new(authorize));
    let node = app::start(config::load(&sources)?.into_settings(), parts).await?;

    let listener = node.agent().ok_or("not an agent")?.listen("web")?;
    let routes = Router::new().fallback(greet);
    let service = routes.into_make_service_with_connect_info::<Caller>();
    Ok(axum::serve(listener, service).await?)
}

fn authorize(dial: &DialInfo) -> Result<(), String> {
    match dial.principal.to_string().as_str() {
        "ingress:embedded" => Ok(()),
        other => Err(format!("{other} is not the server")),
    }
}

async fn greet(ConnectInfo(caller): ConnectInfo<Caller>) -> String {
    format!("hello, {}\n", caller.principal)
}
