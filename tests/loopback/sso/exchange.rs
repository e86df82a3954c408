//! A client of the signer that sends any request. Each connection has another address, so no limit delays a table.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context as _, bail, ensure};
use certs::sso::SignerTrust;
use certs::{Csr, Identity, KeyKind, Kind};
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::sso::{SsoFleet, browser, wait};
use mesh_io::net::ByteStream;
use mesh_io::net::websocket::{Role, byte_stream};
use node::clock::WallClock;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

/// The example of RFC 7636, appendix B.
const VERIFIER: &str = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
const CHALLENGE: &str = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";

const NONCE: &str = "n-1";

/// An answer of the signer.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) body: Value,
}

impl Answer {
    /// Returns the name in the certificate.
    pub(super) fn user(&self) -> Result<String> {
        let pem = self.body["certificate"].as_str();
        let pem = pem.with_context(|| format!("no certificate: {self:?}"))?;
        let leaf = certs::inspect_pem(pem.as_bytes())?.remove(0);
        Ok(leaf.uris[0].rsplit('/').next().unwrap().to_owned())
    }

    pub(super) fn is_refusal(&self, reason: &str) -> Result {
        self.is_error(403, reason)
    }

    pub(super) fn is_error(&self, status: u16, reason: &str) -> Result {
        let error = self.body["error"].as_str().unwrap_or_default();
        ensure!(
            self.status == status && error.contains(reason),
            "expected {status} and `{reason}`: {self:?}"
        );
        Ok(())
    }
}

/// Returns an address of loopback that no recent connection had.
pub(super) fn fresh_address() -> Ipv4Addr {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    Ipv4Addr::new(127, high, low, 2)
}

/// Returns a connection on which the signer expects TLS, or the status of the refusal.
pub(super) async fn upgrade(
    site: SocketAddr,
    from: Ipv4Addr,
) -> Result<std::result::Result<Box<dyn ByteStream>, StatusCode>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let request = Request::get("/.well-known/mesh")
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header("sec-websocket-version", "13")
        // The example of RFC 6455, section 1.3.
        .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==");
    let (response, _connection) = send(socket.connect(site).await?, request, String::new()).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(Err(response.status()));
    }
    ensure!(response.headers()["sec-websocket-accept"] == "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    let socket = Box::new(TokioIo::new(hyper::upgrade::on(response).await?));
    Ok(Ok(byte_stream(socket, Role::Client).await))
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: http::request::Builder,
    body: String,
) -> Result<(Response<Incoming>, JoinSet<hyper::Result<()>>)> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection.with_upgrades());
    let body = Full::<bytes::Bytes>::from(body);
    let request = request.header(HOST, "localhost").body(body)?;
    Ok((sender.send_request(request).await?, tasks))
}

/// Returns the client's side of the TLS inside an upgraded connection.
pub(super) fn connector(sso: &SsoFleet) -> Result<TlsConnector> {
    let authority = sso.fleet.pki.authority();
    let trust = SignerTrust::new(authority.cluster().clone(), authority.ca_pem(), None)?;
    Ok(Arc::new(trust.client_config(WallClock::system().provider())?).into())
}

pub(super) fn post(sso: &SsoFleet, path: &'static str, body: &Value) -> Result<Answer> {
    let (site, tls, body) = (sso.fleet.proxies[0].http, connector(sso)?, body.to_string());
    wait(Box::pin(async move {
        let stream = match upgrade(site, fresh_address()).await? {
            Ok(stream) => tls.connect("signer".try_into()?, stream).await?,
            Err(status) => bail!("the site answered with {status}"),
        };
        let (response, _connection) = send(stream, Request::post(path), body).await?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await?.to_bytes();
        let body = serde_json::from_slice(&body).unwrap_or_default();
        Ok(Answer { status, body })
    }))
}

/// Sends a proof with a request for the certificate of another cluster's proxy, which the signer must ignore.
pub(super) fn finish(sso: &SsoFleet, proof: &Value) -> Result<Answer> {
    let identity = Identity {
        cluster: "other.test".parse()?,
        kind: Kind::Proxy,
        name: "alice".parse()?,
    };
    let request = Csr::generate(identity, &[], &[], KeyKind::default())?;
    let body = json!({"request": request.csr_pem(), "proof": proof});
    post(sso, "/finish", &body)
}

/// Logs in at the provider, and returns the proof.
pub(super) fn code(sso: &SsoFleet) -> Result<Value> {
    let Answer { status, body } = post(sso, "/start", &json!({"device": false}))?;
    ensure!(status == 200, "{body}");
    authorize(sso, &body, &sso.redirect_address())
}

/// As [`code`], with this answer to `/start`.
pub(super) fn authorize(sso: &SsoFleet, start: &Value, redirect: &str) -> Result<Value> {
    let text = |name: &str| start[name].as_str().unwrap();
    let mut url = text("authorization_endpoint").to_owned();
    for (name, value) in [
        ("response_type", "code"),
        ("client_id", text("client_id")),
        ("scope", text("scope")),
        ("redirect_uri", redirect),
        ("state", "s-1"),
        ("nonce", NONCE),
        ("code_challenge", CHALLENGE),
        ("code_challenge_method", "S256"),
    ] {
        url = browser::with_parameter(&url, name, value)?;
    }
    let page = browser::get_trusting(&url, sso.provider.ca_pem())?;
    let back = page.location.context(page.text)?;
    let code = browser::parameter(&back, "code").context(back)?;
    let port = sso.redirect.port();
    Ok(json!({"code": {"code": code, "verifier": VERIFIER, "nonce": NONCE, "port": port}}))
}

/// A whole login of the provider's person.
pub(super) fn login(sso: &SsoFleet) -> Result<Answer> {
    finish(sso, &code(sso)?)
}

/// A whole login of a job with these claims.
pub(super) fn job(sso: &SsoFleet, claims: &Value) -> Result<Answer> {
    finish(sso, &json!({"token": sso.provider.token(claims)?}))
}
