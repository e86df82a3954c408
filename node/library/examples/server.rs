//! `server ADDRESS TOKEN`: gives the identity `a1` for the token, and answers `GET /AGENT` with that agent's page.

use std::{net::SocketAddr, sync::Arc};

use axum::{Router, body::Body, extract::Path, http::StatusCode, response::Response, routing};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use mesh_tunnel::certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_tunnel::config::{JoinFile, ProxyConfig, Settings};
use mesh_tunnel::{Connector, Proxy, app};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let (address, token) = args.next().zip(args.next()).ok_or("pass ADDRESS TOKEN")?;
    let validity = Validity::days(1)?;
    let authority = Authority::create("example.com".parse()?, &validity)?;
    let own = authority.issue(&Request::new(Kind::Proxy, "server".parse()?, validity))?;
    let pem = [authority.ca_pem(), &own.cert_pem, &own.key_pem].map(str::as_bytes);
    let credentials = Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?);
    let mut settings = Settings::from(ProxyConfig::new(credentials, "default".parse()?));
    settings.set_udp_listen(false);
    let node = app::start(settings, app::Parts::current()).await?;
    let proxy = node.proxy().ok_or("not a proxy")?.clone();

    let a1 = authority.issue(&Request::new(Kind::Agent, "a1".parse()?, validity))?;
    let proxies = vec![format!("http://{address}/connect")];
    let join = JoinFile::new(proxies, authority.ca_pem().into(), a1.cert_pem, a1.key_pem);
    let join = join.to_text("")?;
    let register = async move |sent: String| match sent == token {
        true => Ok(join),
        false => Err(StatusCode::FORBIDDEN),
    };
    let routes = Router::new().nest_service("/connect", proxy.service());
    let relay = async move |Path(agent): Path<String>| {
        let page = fetch(&proxy, &agent).await;
        page.map_err(|error| (StatusCode::BAD_GATEWAY, format!("{error:?}\n")))
    };
    let service = routes
        .route("/", routing::post(register))
        .route("/{agent}", routing::get(relay))
        .into_make_service_with_connect_info::<SocketAddr>();
    Ok(axum::serve(tokio::net::TcpListener::bind(address).await?, service).await?)
}

async fn fetch(proxy: &Proxy, agent: &str) -> Result<Response, axum::BoxError> {
    let connector = Connector::from(proxy.dialer(agent)?).target("service:web".parse()?);
    let client = Client::builder(TokioExecutor::new()).build::<_, Body>(connector);
    Ok(client.get("http://web/".parse()?).await?.map(Body::new))
}
