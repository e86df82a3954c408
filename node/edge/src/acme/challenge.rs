//! The challenges TLS-ALPN-01 (RFC 8737) and HTTP-01 (RFC 8555, section 8.3), and self-signed certificates.

use std::io;
use std::sync::Arc;

use anyhow::{Result, ensure};
use instant_acme::{ChallengeHandle, ChallengeType};
use mesh_io::net::Socket;
use mesh_proxy::edge::HANDSHAKE_TIMEOUT;
use rcgen::{CertificateParams, CustomExtension, DnType, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsAcceptor;

/// The protocol that an authority offers when it validates a name.
pub(crate) const ALPN: &[u8] = b"acme-tls/1";

const HTTP_PREFIX: &str = "/.well-known/acme-challenge/";

/// With this length, the most challenges of a report still fit into its frame.
const TOKEN_BYTES_MAX: usize = 256;

/// The proof that this proxy serves a name.
#[derive(Debug, Clone)]
pub(crate) struct Challenge {
    tls: Arc<ServerConfig>,
    pub(super) digest: [u8; 32],
    /// The key authorization, if the challenge is HTTP-01.
    pub(super) http_answer: Option<String>,
}

impl Challenge {
    pub(super) fn of(name: &str, offered: &ChallengeHandle<'_>) -> Result<Self> {
        let authorization = offered.key_authorization();
        let mut challenge = Self::new(name, authorization.digest().as_ref())?;
        if offered.r#type == ChallengeType::Http01 {
            ensure!(
                is_token(&offered.token),
                "the authority's token for HTTP-01 is malformed"
            );
            challenge.http_answer = Some(authorization.as_str().to_owned());
        }
        Ok(challenge)
    }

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
            http_answer: None,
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

/// Returns the token if a path can be that of an HTTP-01 challenge.
pub(crate) fn http_token(path: &str) -> Option<&str> {
    path.strip_prefix(HTTP_PREFIX).filter(|it| is_token(it))
}

/// Whether `answer` is a key authorization for `token`. A peer cannot make this proxy serve any other text.
pub(super) fn is_answer_to(answer: &str, token: &str) -> bool {
    let parts = answer.split_once('.');
    parts.is_some_and(|(first, thumbprint)| first == token && is_token(thumbprint))
}

fn is_token(text: &str) -> bool {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || b"-_=".contains(&byte);
    (1..=TOKEN_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_base64url)
}

/// Returns a certificate for all names that have none. Nodes need one to open their WebSockets, and do not verify it.
pub(super) fn placeholder() -> Result<CertifiedKey> {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "no ACME certificate for this name");
    self_signed(&params)
}

fn self_signed(params: &CertificateParams) -> Result<CertifiedKey> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    Ok(CertifiedKey::new(
        chain,
        certs::provider()
            .key_provider
            .load_private_key(key.into())?,
    ))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    acme_http_answer,
    [
        "/.well-known/acme-challenge/a-_9 a-_9.key",
        "/.well-known/acme-challenge/a a.<p>"
    ],
    |text: &str| {
        let (path, answer) = text.split_once(' ').unwrap_or((text, ""));
        if http_token(path).is_some_and(|token| is_answer_to(answer, token)) {
            assert!(answer.len() <= 2 * TOKEN_BYTES_MAX + 1);
            assert!(answer.bytes().all(|byte| byte.is_ascii_graphic()));
            assert!(!answer.contains(['<', '/', '%']));
        }
    }
);
