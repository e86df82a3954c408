//! TLS between users and an ingress.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use certs::{Identity, Kind};
use mesh_proto::name::Cluster;
use mesh_proto::principal::Principal;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::clock::WallClock;
use crate::config::{CommonConfig, IngressAuth, IngressConfig};
use crate::net::Socket;

/// The time from the accepted connection to the end of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Accepts TLS connections.
#[derive(Clone)]
pub(super) struct Acceptor {
    acceptor: TlsAcceptor,
    /// Identifies users of this cluster by their certificates; `None` without `client_ca`.
    users: Option<Arc<Users>>,
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor")
            .field("client_ca", &self.users.is_some())
            .finish_non_exhaustive()
    }
}

/// Returns the TLS acceptor of an ingress; `None` for an ingress without TLS. `common` is the
/// proxy's config.
///
/// # Errors
/// If the certificate, the key or the authorities cannot be used.
pub(super) fn acceptor(
    config: &IngressConfig,
    alpn: &[&[u8]],
    common: &CommonConfig,
    clock: &WallClock,
) -> Result<Option<Acceptor>, String> {
    let Some(tls) = &config.tls else {
        return Ok(None);
    };
    let time = clock.provider();
    let builder = ServerConfig::builder_with_details(certs::provider(), time.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let (builder, users) = match &config.auth {
        IngressAuth::ClientCa(authorities) => {
            let verifier = client_verifier(authorities)?;
            let users = Users {
                cluster: common.cluster.clone(),
                verifier: certs::client_verifier(&common.credentials)
                    .map_err(|error| error.to_string())?,
                time,
            };
            (
                builder.with_client_cert_verifier(verifier),
                Some(Arc::new(users)),
            )
        }
        IngressAuth::Open | IngressAuth::Tokens(_) => (builder.with_no_client_auth(), None),
    };
    let mut server = builder
        .with_single_cert(tls.chain.clone(), tls.key.clone_key())
        .map_err(|error| format!("the certificate and the key cannot be used: {error}"))?;
    server.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    // Early data can be replayed.
    server.max_early_data_size = 0;
    if users.is_some() {
        // A resumed session would use the cached certificate without verifying it again.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
    }
    Ok(Some(Acceptor {
        acceptor: TlsAcceptor::from(Arc::new(server)),
        users,
    }))
}

/// Returns a verifier that requires a certificate from one of these authorities.
fn client_verifier(
    authorities: &[CertificateDer<'static>],
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone()).map_err(|error| {
            format!("auth.client_ca has a certificate that cannot be used: {error}")
        })?;
    }
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), certs::provider())
        .build()
        .map_err(|error| format!("auth.client_ca cannot be used: {error}"))
}

impl Acceptor {
    /// Performs the handshake, for at most [`HANDSHAKE_TIMEOUT`]. Returns the principal if the
    /// client's certificate is one of a user of this proxy's cluster.
    ///
    /// # Errors
    /// If the handshake fails or times out.
    pub(super) async fn accept(
        &self,
        socket: Box<dyn Socket>,
    ) -> Result<(Box<dyn Socket>, Option<Principal>), io::Error> {
        // A reset could discard the alert that reports the cause.
        socket.set_reset_on_close(false);
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.acceptor.accept(socket));
        let stream = handshake.await.map_err(|_| {
            let why = format!("the TLS handshake was not complete within {HANDSHAKE_TIMEOUT:?}");
            io::Error::new(io::ErrorKind::TimedOut, why)
        })??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let principal = self.users.as_ref().and_then(|users| users.principal(chain));
        Ok((Box::new(TlsStream::from(stream)), principal))
    }
}

/// Distinguishes users of this cluster from other clients with a certificate of `client_ca`.
struct Users {
    cluster: Cluster,
    /// Verifies against the cluster's own authority, because another one can issue certificates
    /// with any name.
    verifier: Arc<dyn ClientCertVerifier>,
    time: Arc<dyn TimeProvider>,
}

impl Users {
    fn principal(&self, chain: &[CertificateDer<'_>]) -> Option<Principal> {
        let (leaf, intermediates) = chain.split_first()?;
        let identity = Identity::from_certificate(leaf).ok()?;
        if identity.kind != Kind::User || identity.cluster != self.cluster {
            return None;
        }
        let now = self.time.current_time()?;
        self.verifier
            .verify_client_cert(leaf, intermediates, now)
            .ok()?;
        Some(Principal::User(identity.name))
    }
}
