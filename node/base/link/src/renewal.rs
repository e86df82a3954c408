//! The renewal of certificates. The signer is in `mesh-signer`.
//!
//! | file | contents |
//! |---|---|
//! | `client.rs` | the request to the signer |
//! | `files.rs` | saves a renewed certificate |
//! | `task.rs` | renews the certificate of a running node |

mod client;
mod files;
mod task;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use certs::{BACKDATED_SECS, Credentials, Enrolment};
use mesh_config::{RenewalSettings, ReplacedCertificates};
use mesh_io::clock::WallClock;
use mesh_io::net::{BoxFuture, Socket};
use mesh_proto::principal::Principal;
use mesh_proto::renewal::Schedule;
use mesh_proto::target::Target;
use parking_lot::{Mutex, MutexGuard};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

pub use self::client::{AttemptError, post, renew, request_certificate};
pub use self::files::{prepare_state, save, state_text};
pub use self::task::{Renewer, RenewingNode};

const SERVICE: &str = "renew";

/// Precedes the serial number. No address of an ingress begins like this.
const ENROLMENT_PRINCIPAL: &str = "enrol-";

pub const PATH: &str = "/renew";

/// The largest request or answer, in bytes.
pub const BODY_BYTES_MAX: usize = 64 << 10;

/// The time limit for a request and its answer.
pub const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// A [`certs::RenewalRequest`], with the signature in base64.
#[derive(Serialize, Deserialize)]
pub struct RenewBody {
    pub request: String,
    pub certificate: String,
    pub signature: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// The certificate that an enrolment replaces, as base64 of its DER.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct RenewedBody {
    pub certificate: String,
    /// The intermediates. Nodes reject them in `certificate`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub chain: String,
}

/// A signer that runs in the process of a proxy, because the embedding program holds the key of the authority.
pub trait LocalSigner: Debug + Send + Sync {
    /// Serves one request of `principal` on `socket`.
    fn serve(
        self: Arc<Self>,
        host: Arc<dyn SignerHost>,
        principal: Principal,
        socket: Box<dyn Socket>,
    ) -> BoxFuture<'static, ()>;
}

/// What a signer needs of the node in which it runs, to renew a certificate.
pub trait SignerHost: Send + Sync {
    fn clock(&self) -> &WallClock;

    /// Checks a certificate against the node's deny list. An error is the reason.
    fn check_certificate(&self, certificate: &CertificateDer<'_>) -> Result<(), String>;

    /// Whether `principal` is the agent in which the signer runs.
    fn is_own(&self, principal: &Principal) -> bool;
}

/// The past renewals of a node. A renewal or a reload holds the lock while it replaces the credentials.
#[derive(Debug, Clone, Default)]
pub struct RenewalHistory(Arc<Mutex<ReplacedCertificates>>);

impl RenewalHistory {
    /// Begins with the enrolment of this start, if there was one.
    pub fn new(settings: &RenewalSettings) -> Self {
        let replaced = settings
            .enrolled
            .as_ref()
            .map(|enrolled| enrolled.replaced.clone());
        Self(Arc::new(Mutex::new(replaced.unwrap_or_default())))
    }

    pub fn lock(&self) -> MutexGuard<'_, ReplacedCertificates> {
        self.0.lock()
    }
}

/// `service:renew`.
#[expect(clippy::expect_used, reason = "the name is a constant")]
pub fn target() -> Target {
    Target::Service(SERVICE.parse().expect("a valid service name"))
}

pub fn is_target(target: &Target) -> bool {
    matches!(target, Target::Service(name) if name.as_str() == SERVICE)
}

/// The principal with which proxies dial the signer. Real ingresses are named by their address.
pub fn proxy_principal() -> Principal {
    Principal::Ingress("embedded".into())
}

pub fn is_proxy(principal: &Principal) -> bool {
    *principal == proxy_principal()
}

/// The principal with which the holders of an enrolment file dial the signer.
pub fn enrolment_principal(enrolment: &Enrolment) -> Principal {
    Principal::Ingress(format!(
        "{ENROLMENT_PRINCIPAL}{}",
        data_encoding::HEXLOWER.encode(&enrolment.serial)
    ))
}

pub fn is_enrolment(principal: &Principal) -> bool {
    matches!(principal, Principal::Ingress(name) if name.starts_with(ENROLMENT_PRINCIPAL))
}

/// Whether this is an agent, a user, a proxy or an enrolling machine of this cluster.
pub fn has_certificate(principal: &Principal) -> bool {
    matches!(principal, Principal::Agent(_) | Principal::User(_))
        || is_proxy(principal)
        || is_enrolment(principal)
}

/// When the renewal of a certificate is due, in Unix seconds.
pub fn due(credentials: &Credentials) -> i64 {
    schedule(credentials).due()
}

/// Whether a renewal at this time is due only because the certificate is 30 days old.
pub fn is_early(credentials: &Credentials, time: i64) -> bool {
    schedule(credentials).is_early(time)
}

/// Whether an early renewal would only shorten the time for which the holder can be away. A certificate from another
/// issuer is needed, because the CA is being rotated.
pub fn should_discard(current: &Credentials, new: &Credentials, now: i64) -> bool {
    is_early(current, now) && new.not_after() < current.not_after() && new.has_issuer_of(current)
}

fn schedule(credentials: &Credentials) -> Schedule {
    let (start, end) = (credentials.not_before(), credentials.not_after());
    // Even a certificate for a few hours must be due before the last quarter of its life, when warnings begin.
    let issued = start + BACKDATED_SECS.min((end - start) / 8);
    Schedule::with_early_renewal(&credentials.identity().name, issued, end)
}
