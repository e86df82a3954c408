//! `service:renew`: signs the certificates of nodes and users that have one, or an enrolment file.

use std::sync::Arc;

use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use certs::{
    Applicant, Authority, Kind, RenewalError, RenewalRequest, Signed, Terms, Validity, format_utc,
};
use data_encoding::BASE64;
use http::Extensions;
use http::StatusCode;
use mesh_agent::extension::{Accepted, RequestError, Service, StreamServer};
use mesh_api::admin_api::{DenyRequest, Person, PersonQuery};
use mesh_api::sso::{PERSON_PATH, web};
use mesh_config::{Lifetimes, LifetimesFile, RenewalSettings};
use mesh_io::http::serve;
use mesh_io::net::{BoxFuture, Socket};
use mesh_link::denied;
use mesh_link::quic::TunnelStream;
use mesh_link::renewal::{self, LocalSigner, RenewBody, RenewedBody, SignerHost};
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use mesh_proto::wire::{Dial, Refused};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::SemaphorePermit;

use crate::SignerContext;
use crate::limits::{Group, RateLimits};
use crate::log_target;
use crate::sso::{self, SsoService};

/// The line that ends a certificate in PEM.
const PEM_END: &str = "-----END CERTIFICATE-----\n";

/// The key of the authority, and the terms on which it signs. They are fixed when the agent starts.
#[derive(Debug)]
pub(crate) struct Signer {
    authority: Arc<Authority>,
    days: u32,
    lifetimes: Option<Arc<LifetimesFile>>,
    grace_secs: u32,
    limits: RateLimits,
    pub(crate) sso: Arc<SsoService>,
}

impl Signer {
    /// Returns `None` unless the settings make this agent a signer.
    pub(crate) fn new(settings: &RenewalSettings) -> Option<Arc<Self>> {
        let (authority, days) = settings.serves.clone()?;
        Some(Arc::new(Self {
            sso: SsoService::new(authority.clone()),
            authority,
            days,
            lifetimes: settings.lifetimes.clone(),
            grace_secs: settings.grace_secs,
            limits: RateLimits::new(),
        }))
    }
}

/// `service:renew`, as the agent sees it.
#[derive(Debug)]
pub(crate) struct RenewService {
    pub(crate) agent: Arc<SignerContext>,
    pub(crate) signer: Arc<Signer>,
}

impl Service for RenewService {
    fn offers(&self, target: &Target) -> bool {
        renewal::is_target(target)
    }

    fn accept(&self, _: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        Ok(Some(Accepted::Stream(self, None)))
    }

    fn checks_deny_list(&self) -> bool {
        true
    }
}

impl StreamServer for RenewService {
    fn serve<'a>(
        &'a self,
        dial: &Dial,
        _: &ProxyConnectionHandle,
        stream: TunnelStream,
        _: Option<SemaphorePermit<'a>>,
    ) -> BoxFuture<'a, ()> {
        let caller = Caller {
            agent: self.agent.clone(),
            signer: self.signer.clone(),
            principal: dial.principal.clone(),
        };
        let renewal = renewal_route(
            self.agent.clone(),
            self.signer.clone(),
            dial.principal.clone(),
        );
        let routes = Router::new()
            .route(denied::SIGNER_PATH, post(deny))
            .route(PERSON_PATH, post(person))
            .route(web::START_PATH, post(sso::web::start))
            .route(web::REDEEM_PATH, post(sso::web::redeem))
            .with_state(caller)
            .merge(renewal);
        Box::pin(serve(routes, stream))
    }
}

/// In a proxy, the signer only renews and enrols. Single sign-on needs the config of an agent.
impl LocalSigner for Signer {
    fn serve(
        self: Arc<Self>,
        host: Arc<dyn SignerHost>,
        principal: Principal,
        socket: Box<dyn Socket>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(serve(renewal_route(host, self, principal), socket))
    }
}

fn renewal_route(host: Arc<dyn SignerHost>, signer: Arc<Signer>, principal: Principal) -> Router {
    let caller = RenewingCaller {
        host,
        signer,
        principal,
    };
    Router::new()
        .route(renewal::PATH, post(renew))
        .with_state(caller)
}

/// Serves one request.
async fn serve(routes: Router, mut stream: impl AsyncRead + AsyncWrite + Send + Unpin) {
    let routes = routes.layer(DefaultBodyLimit::max(renewal::BODY_BYTES_MAX));
    let exchange = async {
        let mut options = hyper::server::conn::http1::Builder::new();
        options
            .keep_alive(false)
            .half_close(true)
            .max_buf_size(renewal::BODY_BYTES_MAX);
        match serve::connection(&options, &mut stream, routes, Extensions::new(), None).await {
            // Waits for the client's end, so that the stream does not count as cut.
            Ok(()) => drop(stream.read_u8().await),
            Err(error) => {
                tracing::debug!(target: log_target::SIGNER, %error, "a request to the signer failed");
            }
        }
    };
    let _ = tokio::time::timeout(renewal::EXCHANGE_TIMEOUT, exchange).await;
}

/// The state of the handlers of one request.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) agent: Arc<SignerContext>,
    pub(crate) signer: Arc<Signer>,
    pub(crate) principal: Principal,
}

/// Like [`Caller`], for a renewal, which a proxy can serve too.
#[derive(Clone)]
struct RenewingCaller {
    host: Arc<dyn SignerHost>,
    signer: Arc<Signer>,
    principal: Principal,
}

async fn renew(
    State(caller): State<RenewingCaller>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<RenewedBody>, RequestError> {
    let who = &caller.principal;
    // Before the rate limit, so that clients of an ingress cannot use it up.
    if !renewal::has_certificate(who) {
        return Err(RequestError(
            StatusCode::FORBIDDEN,
            format!("{who} has no certificate of this cluster to renew"),
        ));
    }
    let admitted = caller.signer.limits.admit(Group::Caller(who.clone()));
    admitted.map_err(|why| RequestError(StatusCode::TOO_MANY_REQUESTS, why))?;
    let action = if renewal::is_enrolment(who) {
        "enrol"
    } else {
        "renew"
    };
    let lifetimes = match &caller.signer.lifetimes {
        Some(file) => file.current().await,
        None => None,
    };
    let signed = body
        .map_err(|error| RequestError(error.status(), error.body_text()))
        .and_then(|body| sign(&caller, &body, lifetimes))
        .inspect_err(|RequestError(status, why)| {
            if *status != StatusCode::TOO_MANY_REQUESTS {
                tracing::info!(target: "audit", %who, %action, why, "refused");
            }
        })?;
    let inspected = certs::inspect_pem(signed.cert_pem.as_bytes()).unwrap_or_default();
    tracing::info!(
        target: "audit", %who, %action, identity = %signed.identity,
        serial = inspected.first().map(|leaf| leaf.serial.as_str()),
        until = %format_utc(signed.validity.not_after()), "issued a certificate"
    );
    let mut blocks = signed.cert_pem.split_inclusive(PEM_END);
    Ok(Json(RenewedBody {
        certificate: blocks.next().unwrap_or_default().to_owned(),
        chain: blocks.collect(),
    }))
}

fn sign(
    caller: &RenewingCaller,
    body: &[u8],
    lifetimes: Option<Lifetimes>,
) -> Result<Signed, RequestError> {
    let RenewingCaller {
        host,
        signer,
        principal,
    } = caller;
    let (request, previous) = parse(body).ok_or_else(|| {
        let why = "expected JSON with request and certificate in PEM, and signature in base64";
        RequestError(StatusCode::BAD_REQUEST, why.into())
    })?;
    let now = host.clock().tls_time();
    // No signer could renew this one after its expiry.
    let is_own = host.is_own(principal);
    let grace_secs = if is_own { 0 } else { signer.grace_secs };
    let mut refused = StatusCode::FORBIDDEN;
    let signed =
        signer
            .authority
            .renew_or_enrol_for(&request, now, grace_secs, |applicant, leaf| {
                check_principal(applicant, principal)?;
                host.check_certificate(leaf)?;
                // The certificate that a machine had before it enrols again needs no proof, because it can only cause a
                // refusal of its sender.
                if let Some(previous) = previous.as_deref() {
                    host.check_certificate(&previous.into())
                        .inspect_err(|_| refused = StatusCode::CONFLICT)?;
                }
                if let Applicant::Identity(_) = applicant {
                    let admitted = signer
                        .limits
                        .admit(Group::Renewals(Terms::of(leaf).enrolled_by));
                    admitted.inspect_err(|_| refused = StatusCode::TOO_MANY_REQUESTS)?;
                }
                let days = lifetimes.map_or(signer.days, |lifetimes| {
                    lifetimes.renewal_days(applicant, leaf)
                });
                Validity::starting(now, days).map_err(|error| {
                    refused = StatusCode::INTERNAL_SERVER_ERROR;
                    error.to_string()
                })
            });
    signed.map_err(|error| {
        let status = match error {
            RenewalError::Request(_) => StatusCode::BAD_REQUEST,
            RenewalError::Refused(_) => refused,
            RenewalError::Authority(_) | RenewalError::Answer(_) | _ => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        RequestError(status, error.to_string())
    })
}

/// Also returns the certificate that an enrolment replaces.
fn parse(body: &[u8]) -> Option<(RenewalRequest, Option<Vec<u8>>)> {
    let body: RenewBody = serde_json::from_slice(body).ok()?;
    let signature = BASE64.decode(body.signature.as_bytes()).ok()?;
    let mut request = RenewalRequest::new(body.request, body.certificate, signature);
    request.is_temporary = body.temporary;
    let previous = body.previous.map(|text| BASE64.decode(text.as_bytes()));
    Some((request, previous.transpose().ok()?))
}

/// Checks that the certificate in a request is the one with which its sender has connected.
fn check_principal(applicant: &Applicant, principal: &Principal) -> Result<(), String> {
    let (expected, subject) = match applicant {
        Applicant::Enrolment(enrolment) => (
            renewal::enrolment_principal(enrolment),
            "an enrolment file".into(),
        ),
        Applicant::Identity(identity) => {
            let expected = match identity.kind {
                Kind::Proxy => renewal::proxy_principal(),
                Kind::Agent => Principal::Agent(identity.name.clone()),
                Kind::User => Principal::User(identity.name.clone()),
            };
            (expected, identity.to_string())
        }
    };
    if *principal != expected {
        return Err(format!(
            "{principal} may renew only its own certificate, not that of {subject}"
        ));
    }
    Ok(())
}

/// Adds an entry to the deny list for a proxy of version 0.6.0, which has checked that its user has the right `admin`.
async fn deny(
    State(caller): State<Caller>,
    Json(request): Json<DenyRequest>,
) -> Result<StatusCode, RequestError> {
    if !renewal::is_proxy(&caller.principal) {
        let why = "only proxies may add entries: use `mesh certs deny`";
        return Err(RequestError(StatusCode::FORBIDDEN, why.into()));
    }
    let pool = &caller.agent.pool;
    let entries = [request.entry];
    let origin = format!("a proxy of version 0.6.0, at {}", pool.name);
    let nonce = u64::from_be_bytes(pool.random.bytes());
    let added = pool
        .denials
        .add(&entries, Vec::new(), "a proxy", &origin, nonce)
        .await;
    added.map_err(|error| RequestError(error.status(), error.to_string()))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the name that a login with an address gets.
async fn person(
    State(caller): State<Caller>,
    Json(query): Json<PersonQuery>,
) -> Result<Json<Person>, RequestError> {
    if !renewal::is_proxy(&caller.principal) {
        return Err(RequestError(
            StatusCode::FORBIDDEN,
            "only proxies may request names".into(),
        ));
    }
    let name = sso::name_of_address(&caller.agent.config().keys.sso, &query.address);
    let name = name.map_err(|why| RequestError(StatusCode::BAD_REQUEST, why))?;
    Ok(Json(Person { name }))
}
