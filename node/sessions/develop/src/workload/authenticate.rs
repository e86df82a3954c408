//! The TLS handshake inside a stream to the workload API, which proves the user's identity.

use std::io;
use std::sync::Arc;

use certs::{Identity, IdentityError, Kind, TlsError};
use mesh_api::workload::ALPN;
use mesh_config::AgentSpec;
use mesh_io::clock::WallClock;
use mesh_io::net::Socket;
use mesh_link::quic::identity;
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use rustls_pki_types::CertificateDer;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use super::http2;

/// Why a user of the workload API was not authenticated.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthenticationError {
    /// The agent's own credentials cannot be used.
    #[error(transparent)]
    Credentials(#[from] TlsError),
    #[error(transparent)]
    Handshake(#[from] io::Error),
    #[error("the TLS handshake timed out")]
    Timeout,
    #[error("no certificate")]
    NoCertificate,
    #[error(transparent)]
    InvalidIdentity(#[from] IdentityError),
    /// The certificate is not that of the user whom the proxy has named.
    #[error("the certificate is that of {0}")]
    OtherIdentity(Identity),
}

/// A connection after its handshake.
pub(super) struct UserConnection {
    pub(super) socket: Box<dyn Socket>,
    /// Otherwise it carries one request of HTTP/1.1.
    pub(super) is_http2: bool,
}

/// Performs the handshake with `user`, for at most `quic.handshake_timeout`. Also returns the user's certificate, and
/// the user with the groups in it: those that a proxy has stated are not used here.
pub(super) async fn authenticate(
    config: Arc<AgentSpec>,
    clock: &WallClock,
    user: &Principal,
    stream: Box<dyn Socket>,
) -> Result<(UserConnection, CertificateDer<'static>, Actor), AuthenticationError> {
    let mut tls = certs::agent_server_config(&config.common.credentials, ALPN, clock.provider())?;
    tls.alpn_protocols.insert(0, http2::ALPN.into());
    let handshake = TlsAcceptor::from(Arc::new(tls)).accept(stream);
    let stream = timeout(config.common.quic.handshake_timeout, handshake)
        .await
        .map_err(|_| AuthenticationError::Timeout)??;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let leaf = chain
        .first()
        .ok_or(AuthenticationError::NoCertificate)?
        .clone();
    let identity = Identity::from_certificate(&leaf)?;
    if identity.kind != Kind::User || *user != Principal::User(identity.name.clone()) {
        return Err(AuthenticationError::OtherIdentity(identity));
    }
    let actor = identity::user(identity.name, &leaf);
    let connection = UserConnection {
        is_http2: stream.get_ref().1.alpn_protocol() == Some(http2::ALPN),
        socket: Box::new(TlsStream::Server(stream)),
    };
    Ok((connection, leaf, actor))
}
