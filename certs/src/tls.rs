//! The TLS configurations of the mesh, for servers and for clients.
//!
//! Both use only TLS 1.3, certificates on both sides, and an explicit crypto provider instead of the process's
//! default. There is no resumption, and so no tickets and no session storage: a resumed session would reuse the cached
//! certificate without calling the verifier. There is no early data: it could be replayed, and would arrive before the
//! client is authenticated.

use std::sync::Arc;

use mesh_proto::name::{Cluster, NodeName};
use rustls::client::Resumption;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, VerifierBuilderError};
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls::{ClientConfig, ServerConfig};

use crate::credentials::Credentials;
use crate::foreign::{ForeignAuthority, TrustedClusters};
use crate::provider::provider;
use crate::signatures::{ServerCheck, Signatures, server_verifier};
use crate::verifier::{AgentVerifier, ClientVerifier, ExpiredAgents, ProxyVerifier};

/// The server configuration of a proxy, for all its ALPN protocols. It accepts all identities of its own cluster. The
/// caller must check that the kind of identity ([`crate::Identity::from_certificate`] on the peer's leaf) matches the
/// negotiated protocol before it sends anything.
///
/// # Errors
/// Returns [`TlsError`] if rustls rejects the configuration.
pub fn proxy_server_config(
    credentials: &Credentials,
    alpn: &[&[u8]],
    time: Arc<dyn TimeProvider>,
) -> Result<ServerConfig, TlsError> {
    proxy_server_config_trusting(credentials, Arc::new(()), alpn, time)
}

/// Like [`proxy_server_config`], but also accepts proxies of the clusters in `trusted`. Each is verified only with the
/// authority of its own cluster. The caller must check the kind and the protocol here, too.
///
/// # Errors
/// Returns [`TlsError`] if rustls rejects the configuration.
pub fn proxy_server_config_trusting(
    credentials: &Credentials,
    trusted: Arc<dyn TrustedClusters>,
    alpn: &[&[u8]],
    time: Arc<dyn TimeProvider>,
) -> Result<ServerConfig, TlsError> {
    server_config(
        credentials,
        ClientVerifier::new(credentials, trusted),
        alpn,
        time,
    )
}

/// Like [`proxy_server_config_trusting`], but also accepts enrolment certificates, and expired agents within their
/// grace. The caller must recognize both, and let them reach only the signer.
///
/// # Errors
/// Returns [`TlsError`] if rustls rejects the configuration.
#[doc(hidden)]
pub fn proxy_server_config_admitting(
    credentials: &Credentials,
    trusted: Arc<dyn TrustedClusters>,
    expired: Arc<dyn ExpiredAgents>,
    alpn: &[&[u8]],
    time: Arc<dyn TimeProvider>,
) -> Result<ServerConfig, TlsError> {
    let verifier = ClientVerifier::new(credentials, trusted).admitting(expired);
    server_config(credentials, verifier, alpn, time)
}

fn server_config(
    credentials: &Credentials,
    verifier: ClientVerifier,
    alpn: &[&[u8]],
    time: Arc<dyn TimeProvider>,
) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_details(provider(), time)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(resolver(credentials));
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config.send_half_rtt_data = false;
    Ok(config)
}

/// The client verifier of [`proxy_server_config`], for a listener that also accepts other clients and must recognize
/// those with an identity of this cluster.
///
/// # Errors
/// None at present: the authority was checked when the credentials were loaded.
pub fn client_verifier(credentials: &Credentials) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    Ok(Arc::new(ClientVerifier::new(credentials, Arc::new(()))))
}

/// The client configuration with which an agent, a user or a proxy dials a proxy of its own cluster. With `proxy`, for
/// a directed dial, the server must have that name. The server name must be [`crate::proxy_server_name`]; all others are
/// rejected.
///
/// # Errors
/// Returns [`TlsError`] if rustls rejects the configuration.
pub fn client_config(
    credentials: &Credentials,
    alpn: &[u8],
    proxy: Option<&NodeName>,
    time: Arc<dyn TimeProvider>,
) -> Result<ClientConfig, TlsError> {
    let cluster = &credentials.identity().cluster;
    let verifier = ProxyVerifier::new(cluster, proxy, credentials.anchors());
    build_client_config(credentials, Box::new(verifier), alpn, time)
}

/// The client configuration with which a proxy dials a proxy of another cluster. The server is verified only with that
/// cluster's authority. The server name must be that of the other cluster.
///
/// # Errors
/// Returns [`TlsError`] if the authority has expired, or if rustls rejects the configuration.
pub fn foreign_client_config(
    credentials: &Credentials,
    authority: &ForeignAuthority,
    alpn: &[u8],
    proxy: Option<&NodeName>,
    time: Arc<dyn TimeProvider>,
) -> Result<ClientConfig, TlsError> {
    if let Some(now) = time.current_time() {
        authority
            .check_time(now)
            .map_err(|_| TlsError::Expired(authority.cluster().clone()))?;
    }
    let verifier = ProxyVerifier::new(authority.cluster(), proxy, authority.anchors());
    build_client_config(credentials, Box::new(verifier), alpn, time)
}

/// The server configuration of an agent, for TLS inside a stream. It accepts all identities of its own cluster, so the
/// caller must check the client's.
///
/// # Errors
/// Returns [`TlsError`] if rustls rejects the configuration.
pub fn agent_server_config(
    credentials: &Credentials,
    alpn: &[u8],
    time: Arc<dyn TimeProvider>,
) -> Result<ServerConfig, TlsError> {
    proxy_server_config(credentials, &[alpn], time)
}

/// The client configuration for [`agent_server_config`]. It accepts only `agent` of the client's own cluster, and ignores
/// the server name.
///
/// # Errors
/// Returns [`TlsError`] if rustls rejects the configuration.
pub fn user_to_agent_config(
    credentials: &Credentials,
    alpn: &[u8],
    agent: &NodeName,
    time: Arc<dyn TimeProvider>,
) -> Result<ClientConfig, TlsError> {
    build_client_config(
        credentials,
        Box::new(AgentVerifier::new(credentials, agent)),
        alpn,
        time,
    )
}

fn build_client_config(
    credentials: &Credentials,
    verifier: Box<dyn ServerCheck>,
    alpn: &[u8],
    time: Arc<dyn TimeProvider>,
) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::builder_with_details(provider(), time)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        // rustls calls any custom verifier "dangerous". This one performs all standard checks and more.
        .dangerous()
        .with_custom_certificate_verifier(server_verifier(verifier, Signatures::Mesh))
        .with_client_cert_resolver(resolver(credentials));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// The system's clock, as a rustls time provider.
#[must_use]
pub fn system_time() -> Arc<dyn TimeProvider> {
    Arc::new(DefaultTimeProvider)
}

/// A TLS configuration could not be built.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The authority's certificates cannot be used for verification.
    #[error("the authority cannot be used to verify peers: {0}; check the file `ca`")]
    Authority(#[from] VerifierBuilderError),
    /// The authority of another cluster has expired.
    #[error("the authority of the cluster {0} has expired; get its new ca.pem")]
    Expired(Cluster),
    /// rustls rejected the configuration.
    #[error("TLS cannot be set up: {0}")]
    Rustls(#[from] rustls::Error),
}

fn resolver(credentials: &Credentials) -> Arc<SingleCertAndKey> {
    Arc::new(SingleCertAndKey::from(
        credentials.certified().as_ref().clone(),
    ))
}
