//! The challenge TLS-ALPN-01 (RFC 8737), and self-signed certificates.

use std::io;
use std::sync::Arc;

use anyhow::Result;
use mesh_io::net::Socket;
use rcgen::{CertificateParams, CustomExtension, DnType, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsAcceptor;

use crate::context::web_tls::HANDSHAKE_TIMEOUT;

/// The protocol that an authority offers when it validates a name.
pub(crate) const ALPN: &[u8] = b"acme-tls/1";

/// The proof that this proxy serves a name.
#[derive(Debug, Clone)]
pub(crate) struct Challenge {
    tls: Arc<ServerConfig>,
    pub(super) digest: [u8; 32],
}

impl Challenge {
    /// `digest` is the SHA-256 of the key authorization.
    pub(super) fn new(name: &str, digest: &[u8]) -> Result<Self> {
        let mut params = CertificateParams::new([name.to_owned()])?;
        params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
        // `with_single_cert` would reject the critical extension.
        let mut tls = ServerConfig::builder_with_provider(certs::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(self_signed(&params)?)));
        tls.alpn_protocols = vec![ALPN.to_vec()];
        tls.send_tls13_tickets = 0;
        Ok(Self {
            tls: Arc::new(tls),
            digest: digest.try_into()?,
        })
    }

    /// Performs the handshake and closes the connection. It must carry no request, because `client_ca` was not checked.
    pub(crate) async fn answer(self, socket: Box<dyn Socket>) -> io::Result<()> {
        socket.set_reset_on_close(false);
        let answer = async {
            let mut stream = TlsAcceptor::from(self.tls).accept(socket).await?;
            // The authority may have closed the connection already.
            let _ = stream.shutdown().await;
            io::Result::Ok(())
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, answer).await?
    }
}

/// Returns a certificate for all names that have none. Nodes need one to open their WebSockets, and do not verify it.
pub(crate) fn placeholder() -> Result<CertifiedKey> {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "no ACME certificate for this name");
    self_signed(&params)
}

fn self_signed(params: &CertificateParams) -> Result<CertifiedKey> {
    let key = KeyPair::generate()?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    Ok(CertifiedKey::new(
        chain,
        certs::provider()
            .key_provider
            .load_private_key(key.into())?,
    ))
}
