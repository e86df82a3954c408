//! An OpenID provider on loopback, and the behaviour that a test chooses for it.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use node::clock::WallClock;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::certificate::WebCertificate;
use super::endpoints::Endpoints;
use super::keys::{Key, Signature};
use super::{wait, wait_for};
use crate::Result;
use crate::services::Service;

/// The client of `mesh login`.
pub const CLIENT_ID: &str = "mesh";

/// The client for sites. It may use every HTTPS redirect address with the path of the callback.
pub const WEB_CLIENT_ID: &str = "mesh-web";

/// The default of [`Behaviour::web_secret`].
pub const WEB_SECRET: &str = "web-secret";

/// Whether the provider answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// It answers.
    Up,
    /// It closes each connection at once.
    Down,
    /// It reads each request, and never answers.
    Hanging,
}

/// What the provider does. A *patch* is an object whose members replace those of a document; `null` removes one.
#[derive(Debug, Clone)]
pub struct Behaviour {
    /// The claims of the person who logs in.
    pub person: Value,
    /// The secret that the client must send.
    pub secret: Option<String>,
    /// The secret that the client for sites must send.
    pub web_secret: String,
    /// Whether a secret in the form gets `unauthorized_client`, although discovery lists that method.
    pub needs_basic: bool,
    /// Whether any client can redeem a code, with any redirect address. The token still names the code's client.
    pub shares_codes: bool,
    /// The scopes that the client may request.
    pub scopes: Vec<&'static str>,
    /// Whether the claim `groups` needs the scope of that name.
    pub groups_need_scope: bool,
    /// The claims that only `userinfo` has.
    pub only_in_userinfo: Vec<&'static str>,
    /// The end of the issuer's URL.
    pub issuer_path: &'static str,
    /// Whether discovery and the keys need a credential, which no client has.
    pub hides_keys: bool,
    /// A patch of the discovery document.
    pub discovery: Value,
    /// A patch of the claims of ID tokens.
    pub claims: Value,
    /// A patch of the header of all tokens.
    pub header: Value,
    /// A patch of the answer of `userinfo`.
    pub userinfo: Value,
    /// A patch of the answer that begins a device's login.
    pub device: Value,
    /// Whether a device's login needs PKCE. Otherwise the provider rejects it.
    pub device_needs_pkce: bool,
    /// The errors for the next polls of a device, such as `slow_down`.
    pub poll_errors: Vec<&'static str>,
    /// The HTTP status of the errors of polls.
    pub poll_status: u16,
    /// How tokens are signed.
    pub signature: Signature,
    /// The keys in the key set.
    pub published: Vec<Key>,
    /// Whether the browser returns with `access_denied`.
    pub refuses: bool,
    /// How many of the next browsers return with `temporarily_unavailable`.
    pub postponed_logins: usize,
    /// Whether requests for tokens get 429.
    pub limits_requests: bool,
    /// Whether it answers.
    pub health: Health,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self {
            person: json!({
                "sub": "u-1", "email": "alice@example.com", "email_verified": true, "groups": ["platform-ops"],
            }),
            secret: None,
            web_secret: WEB_SECRET.into(),
            needs_basic: false,
            shares_codes: false,
            scopes: vec!["openid", "email", "profile"],
            groups_need_scope: false,
            only_in_userinfo: Vec::new(),
            issuer_path: "",
            hides_keys: false,
            discovery: Value::Null,
            claims: Value::Null,
            header: Value::Null,
            userinfo: Value::Null,
            device: Value::Null,
            device_needs_pkce: false,
            poll_errors: Vec::new(),
            poll_status: 400,
            signature: Signature::Valid(Key::Rsa),
            published: vec![Key::Rsa, Key::Ec],
            refuses: false,
            postponed_logins: 0,
            limits_requests: false,
            health: Health::Up,
        }
    }
}

impl Behaviour {
    /// Applies a patch to the claims of the person.
    pub fn change_person(&mut self, patch: &Value) {
        self.person = patched(self.person.take(), patch);
    }
}

/// A running provider. It stops when this is dropped.
pub struct Provider {
    endpoints: Arc<Mutex<Endpoints>>,
    ca_pem: String,
    _service: Service,
}

impl Provider {
    /// Starts a provider at `http://127.0.0.1:PORT`.
    pub fn start() -> Result<Self> {
        Self::serve("http://127.0.0.1", None, String::new())
    }

    /// Starts a provider at `https://localhost:PORT`, with an authority of its own.
    pub fn start_https() -> Result<Self> {
        let certificate = WebCertificate::new()?;
        let tls = certificate.acceptor()?;
        Self::serve("https://localhost", Some(tls), certificate.ca_pem)
    }

    fn serve(host: &str, tls: Option<TlsAcceptor>, ca_pem: String) -> Result<Self> {
        let endpoints = Arc::new(Mutex::new(Endpoints::new()?));
        let shared = endpoints.clone();
        let service = wait(Box::pin(Service::start(move |stream, _| {
            connection(shared.clone(), tls.clone(), stream)
        })))?;
        endpoints.lock().origin = format!("{host}:{}", service.addr.port());
        Ok(Self {
            endpoints,
            ca_pem,
            _service: service,
        })
    }

    /// The authority of its HTTPS certificate; empty without HTTPS.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// The value of `sso.issuer`.
    #[must_use]
    pub fn issuer(&self) -> String {
        self.endpoints.lock().issuer()
    }

    /// Permits a redirect address. The whole text must match, including the port.
    pub fn register(&self, redirect_address: &str) {
        let mut endpoints = self.endpoints.lock();
        endpoints.redirects.push(redirect_address.to_owned());
    }

    /// Changes the behaviour.
    pub fn set(&self, change: impl FnOnce(&mut Behaviour)) {
        change(&mut self.endpoints.lock().behaviour);
    }

    /// Restores the default behaviour.
    pub fn reset(&self) {
        self.set(|behaviour| *behaviour = Behaviour::default());
    }

    /// Waits for a device's login, and answers it as the person.
    pub fn confirm_device(&self, allows: bool) -> Result {
        wait_for("a device's login", || {
            self.endpoints.lock().confirm_device(allows)
        })
    }

    /// Returns a token with `iss` and times, and this patch.
    pub fn token(&self, claims: &Value) -> Result<String> {
        self.endpoints.lock().token(claims)
    }

    /// Returns the published keys, as for `jwks_file`.
    #[must_use]
    pub fn key_set(&self) -> String {
        self.endpoints.lock().key_set().to_string()
    }

    /// Returns the number of requests so far whose path ends with `path`.
    #[must_use]
    pub fn requests(&self, path: &str) -> usize {
        let paths = &self.endpoints.lock().paths;
        paths.iter().filter(|it| it.ends_with(path)).count()
    }

    /// Returns all codes, verifiers, client credentials and tokens so far.
    #[must_use]
    pub fn secrets(&self) -> Vec<String> {
        self.endpoints.lock().secrets.clone()
    }
}

/// The time, as in tokens.
#[must_use]
pub fn unix_seconds() -> u64 {
    WallClock::system().unix_seconds()
}

pub(super) fn patched(mut document: Value, patch: &Value) -> Value {
    if let (Some(members), Some(patch)) = (document.as_object_mut(), patch.as_object()) {
        for (name, value) in patch {
            if value.is_null() {
                members.remove(name);
            } else {
                members.insert(name.clone(), value.clone());
            }
        }
    }
    document
}

async fn connection(
    endpoints: Arc<Mutex<Endpoints>>,
    tls: Option<TlsAcceptor>,
    stream: TcpStream,
) -> io::Result<()> {
    if endpoints.lock().behaviour.health == Health::Down {
        return Ok(());
    }
    let service = service_fn(move |request| respond(endpoints.clone(), request));
    let options = http1::Builder::new();
    let served = match tls {
        Some(tls) => {
            let stream = TokioIo::new(tls.accept(stream).await?);
            options.serve_connection(stream, service).await
        }
        None => {
            let stream = TokioIo::new(stream);
            options.serve_connection(stream, service).await
        }
    };
    served.map_err(io::Error::other)
}

async fn respond(
    endpoints: Arc<Mutex<Endpoints>>,
    request: Request<Incoming>,
) -> std::result::Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let response = {
        let mut endpoints = endpoints.lock();
        endpoints.paths.push(head.uri.path().to_owned());
        (endpoints.behaviour.health != Health::Hanging).then(|| endpoints.respond(&head, &body))
    };
    match response {
        Some(response) => Ok(response),
        None => std::future::pending().await,
    }
}
