//! QUIC clients and servers with any certificate or none, which do not verify their peers.

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

use anyhow::Context as _;
use certs::Credentials;
use node::net::{Network, SystemNetwork};
use quinn::{Connection, ConnectionError, Endpoint, EndpointConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::task::JoinSet;

use crate::Result;
use crate::probe::PATIENCE;
use crate::quic::client_config;

/// A connection that the server rejected.
pub struct Refused {
    /// The error on this side.
    pub error: ConnectionError,
    /// The local address, which the server logs.
    pub local: SocketAddr,
    _endpoint: Endpoint,
}

/// Returns a new loopback address for each client. The system may reuse a port, and then the log lines of two clients
/// could not be distinguished.
fn own_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    (Ipv4Addr::new(127, 77, high, low), 0).into()
}

/// Connects, and waits until the server rejects the connection. With TLS 1.3, a proxy verifies the certificate of a
/// client after the handshake is complete for the client.
///
/// # Errors
/// If the server does not reject the connection.
pub async fn refused(
    remote: SocketAddr,
    tls: rustls::ClientConfig,
    server_name: &str,
) -> Result<Refused> {
    let endpoint = Endpoint::client(own_address())?;
    let local = endpoint.local_addr()?;
    let connecting = endpoint.connect_with(client_config(tls)?, remote, server_name)?;
    let refusal = async {
        match connecting.await {
            Ok(connection) => connection.closed().await,
            Err(error) => error,
        }
    };
    let error = tokio::time::timeout(PATIENCE, refusal)
        .await
        .context("the server did not reject the connection")?;
    Ok(Refused {
        error,
        local,
        _endpoint: endpoint,
    })
}

/// Returns the TLS config of a client that accepts any server, and uses session resumption and early data if the
/// server offers them.
///
/// # Errors
/// Only if the harness has a defect.
pub fn careless_tls(
    identity: Option<Arc<dyn ResolvesClientCert>>,
    alpn: &[&[u8]],
) -> Result<(rustls::ClientConfig, Arc<Careless>)> {
    let verifier = Arc::new(Careless::default());
    let builder = rustls::ClientConfig::builder_with_provider(certs::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone());
    let mut tls = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    };
    tls.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    tls.resumption = Resumption::in_memory_sessions(16);
    tls.enable_early_data = true;
    Ok((tls, verifier))
}

/// Returns the identity of credentials, for [`careless_tls`].
///
/// # Errors
/// Only if the harness has a defect.
pub fn identity(credentials: &Credentials) -> Result<Arc<dyn ResolvesClientCert>> {
    let tls = certs::client_config(credentials, b"", None, certs::system_time())?;
    Ok(tls.client_auth_cert_resolver)
}

/// Accepts any server certificate, and counts the verifications. A resumed session needs none.
#[derive(Debug, Default)]
pub struct Careless(AtomicUsize);

impl Careless {
    /// Returns the number of full handshakes so far.
    #[must_use]
    pub fn asked(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl ServerCertVerifier for Careless {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        certs::provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// A QUIC server in place of a proxy. It stops when this is dropped.
pub struct Server {
    /// The address of the server.
    pub addr: SocketAddr,
    accepted: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Server {
    /// Starts a server that runs `serve` for each connection whose handshake succeeds.
    ///
    /// # Errors
    /// If the TLS config cannot be used for QUIC.
    pub fn start<F, Fut>(tls: rustls::ServerConfig, serve: F) -> Result<Self>
    where
        F: Fn(Connection) -> Fut + Send + 'static,
        Fut: Future<Output = Result> + Send + 'static,
    {
        Self::start_on(&SystemNetwork, "127.0.0.1:0".parse()?, tls, serve)
    }

    /// As [`Server::start`], on this network and address.
    ///
    /// # Errors
    /// If the TLS config cannot be used for QUIC, or the address is in use.
    pub fn start_on<F, Fut>(
        network: &dyn Network,
        address: SocketAddr,
        tls: rustls::ServerConfig,
        serve: F,
    ) -> Result<Self>
    where
        F: Fn(Connection) -> Fut + Send + 'static,
        Fut: Future<Output = Result> + Send + 'static,
    {
        let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(tls)?;
        let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        let endpoint = Endpoint::new_with_abstract_socket(
            EndpointConfig::default(),
            Some(config),
            network.bind_udp(address, 1)?.socket,
            network.quic_runtime(),
        )?;
        let addr = endpoint.local_addr()?;
        let accepted = Arc::new(AtomicUsize::new(0));
        let counter = accepted.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Some(incoming) = endpoint.accept().await {
                match incoming.await {
                    Ok(connection) => {
                        counter.fetch_add(1, Ordering::SeqCst);
                        // The test checks the result on the other side of the connection.
                        let served = serve(connection);
                        connections.spawn(async move { drop(served.await) });
                    }
                    // The client rejected this server.
                    Err(_) => while connections.try_join_next().is_some() {},
                }
            }
        });
        Ok(Self {
            addr,
            accepted,
            _tasks: tasks,
        })
    }

    /// Returns the number of successful handshakes so far.
    #[must_use]
    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }
}
