//! TLS between users and an ingress.

use std::collections::HashMap;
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

use super::IngressContext;
use super::certificates::CertificateResolver;
use crate::config::{CommonConfig, IngressAuth, IngressSpec};
use crate::net::Socket;

/// The time from the accepted connection to the end of the handshake.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a client's handshake. The default is that of a client without a certificate, or without TLS.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientTls {
    /// Set if the client's certificate is one of a user of this proxy's cluster.
    pub(super) identity: Option<Principal>,
    /// The client's own certificate.
    pub(super) certificate: Option<CertificateDer<'static>>,
    /// When that certificate expires, in Unix seconds.
    pub(super) not_after: Option<i64>,
    /// The authorities against which the client was verified.
    pub(super) client_ca: Option<Arc<[CertificateDer<'static>]>>,
}

/// Accepts TLS connections.
pub(super) struct Acceptor {
    /// Requests no client certificate.
    anonymous: TlsAcceptor,
    /// One for each distinct `client_ca` of the ingress and its sites.
    by_client_ca: HashMap<Arc<[CertificateDer<'static>]>, TlsAcceptor>,
    users: Users,
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acceptor")
            .field("client_cas", &self.by_client_ca.len())
            .finish_non_exhaustive()
    }
}

/// Returns the TLS acceptor of an ingress; `None` for an ingress without TLS. `common` is the
/// proxy's config.
///
/// # Errors
/// If the certificate, the key or the authorities cannot be used.
pub(super) fn acceptor<'a>(
    config: &'a IngressSpec,
    site_auths: impl Iterator<Item = &'a IngressAuth>,
    alpn: &[&[u8]],
    common: &CommonConfig,
    context: &IngressContext,
) -> Result<Option<Acceptor>, String> {
    if !config.has_tls() {
        return Ok(None);
    }
    let time = context.env.clock.provider();
    let builder = ServerConfig::builder_with_details(certs::provider(), time.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let acme = config.acme.as_ref().map(|_| context.acme.clone());
    let resolver = CertificateResolver::new(&config.certificates, acme)
        .map(Arc::new)
        .map_err(|error| format!("the certificate and the key cannot be used: {error}"))?;
    let with_verifier = |verifier: Arc<dyn ClientCertVerifier>| {
        let verifies_clients = verifier.offer_client_auth();
        let mut server = builder
            .clone()
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(resolver.clone());
        server.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        // Early data can be replayed.
        server.max_early_data_size = 0;
        if verifies_clients {
            // A resumed session would use the cached certificate without verifying it again.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
        }
        TlsAcceptor::from(Arc::new(server))
    };
    let mut acceptor = Acceptor {
        anonymous: with_verifier(WebPkiClientVerifier::no_client_auth()),
        by_client_ca: HashMap::new(),
        users: Users {
            cluster: common.cluster.clone(),
            verifier: certs::client_verifier(&common.credentials)
                .map_err(|error| error.to_string())?,
            time,
        },
    };
    for auth in site_auths.chain([&config.auth]) {
        if let IngressAuth::ClientCa(authorities) = auth
            && !authorities.is_empty()
            && !acceptor.by_client_ca.contains_key(&authorities[..])
        {
            let verifying = with_verifier(client_verifier(authorities)?);
            acceptor
                .by_client_ca
                .insert(authorities[..].into(), verifying);
        }
    }
    Ok(Some(acceptor))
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
    /// Performs the handshake, for at most [`HANDSHAKE_TIMEOUT`]. `auth` is that of the ingress or of one of its sites.
    ///
    /// # Errors
    /// If the handshake fails or times out.
    pub(super) async fn accept(
        &self,
        socket: Box<dyn Socket>,
        auth: &IngressAuth,
    ) -> io::Result<(Box<dyn Socket>, ClientTls)> {
        let (client_ca, acceptor) = match auth {
            IngressAuth::ClientCa(authorities) => self
                .by_client_ca
                .get_key_value(&authorities[..])
                .map(|(client_ca, acceptor)| (Some(client_ca.clone()), acceptor))
                .ok_or_else(|| io::Error::other("auth.client_ca has no authority"))?,
            IngressAuth::Open | IngressAuth::Tokens(_) => (None, &self.anonymous),
        };
        // A reset could discard the alert that reports the cause.
        socket.set_reset_on_close(false);
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket));
        let stream = handshake.await.map_err(|_| {
            let why = format!("the TLS handshake was not complete within {HANDSHAKE_TIMEOUT:?}");
            io::Error::new(io::ErrorKind::TimedOut, why)
        })??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let identity = self.users.principal(chain);
        let certificate = chain.first().cloned();
        let leaf = chain
            .first()
            .and_then(|leaf| certs::Inspection::from_der(leaf).ok());
        Ok((
            Box::new(TlsStream::from(stream)),
            ClientTls {
                identity,
                certificate,
                not_after: leaf.map(|leaf| leaf.not_after),
                client_ca,
            },
        ))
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
