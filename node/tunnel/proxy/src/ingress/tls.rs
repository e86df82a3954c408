//! TLS between users and an ingress.

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use mesh_config::{Authorities, IngressAuth, IngressConfig, ProxySpec};
use mesh_io::live::Live;
use mesh_io::net::Socket;
use mesh_proto::actor::Actor;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use tokio_rustls::{TlsAcceptor, TlsStream};

use super::IngressContext;
use super::certificates::CertificateResolver;
use super::tickets::Tickets;
use super::tls_context::ServerContext;
use crate::context::settings::ProxySettings;

/// The time from the accepted connection to the end of the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason for which `auth.users` refuses a client.
pub const ONLY_USERS: &str = "this ingress admits only users of its cluster: present a certificate of `mesh certs bundle user NAME`";

/// Whether a handshake failed only because the client closed or reset its connection, as health checks do.
pub fn has_client_left(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe
    )
}

/// The result of a client's handshake. The default is that of a client without a certificate, or without TLS.
#[derive(Debug, Clone, Default)]
pub struct ClientTls {
    /// Set if the client's certificate is one of a user of this proxy's cluster.
    pub identity: Option<Actor>,
    /// The client's own certificate, and the intermediate ones that it has sent.
    chain: Box<[CertificateDer<'static>]>,
    /// When its own certificate expires, in Unix seconds.
    pub not_after: Option<i64>,
    /// The authorities against which the client was verified.
    pub client_ca: Option<Authorities>,
    /// The context that has determined `identity`.
    verified_by: Weak<ServerContext>,
    verified_at: Option<UnixTime>,
}

impl ClientTls {
    /// Returns the client's own certificate.
    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.chain.first()
    }
}

/// Accepts TLS connections.
#[derive(Debug)]
pub struct Acceptor {
    context: Arc<ServerContext>,
    settings: Arc<ProxySettings>,
    certificates: ServerCertificates,
    alpn: &'static [&'static [u8]],
    /// No other ingress knows their keys.
    tickets: Arc<Tickets>,
    /// Requests no client certificate. Created on first use, because it reserves memory for sessions.
    anonymous: OnceLock<Arc<ServerConfig>>,
}

#[derive(Debug)]
enum ServerCertificates {
    Configured(Arc<CertificateResolver>),
    /// The certificate of the proxy, which a renewal replaces without a reload.
    Own(Arc<Live<ProxySpec>>),
}

impl Acceptor {
    /// Accepts the tickets of the ingress's `previous` acceptor.
    ///
    /// # Errors
    /// If a certificate or a key cannot be used.
    pub(super) fn new(
        config: &IngressConfig,
        alpn: &'static [&'static [u8]],
        context: &Arc<ServerContext>,
        proxy: &IngressContext,
        previous: Option<&Self>,
    ) -> Result<Self, String> {
        let certificates = if config.has_proxy_certificate {
            ServerCertificates::Own(proxy.settings.config.clone())
        } else {
            let resolver = CertificateResolver::new(config, &proxy.certificates)
                .map_err(|error| format!("the certificate and the key cannot be used: {error}"))?;
            ServerCertificates::Configured(Arc::new(resolver))
        };
        let tickets = match previous {
            Some(previous) => previous.tickets.clone(),
            None => Arc::new(Tickets::new(context.time.clone())?),
        };
        Ok(Self {
            context: context.clone(),
            settings: proxy.settings.clone(),
            certificates,
            alpn,
            tickets,
            anonymous: OnceLock::new(),
        })
    }

    /// Performs the handshake, for at most [`HANDSHAKE_TIMEOUT`]. `auth` is that of the ingress or of one of its sites.
    ///
    /// # Errors
    /// If the handshake fails or times out.
    pub async fn accept(
        &self,
        socket: Box<dyn Socket>,
        auth: &IngressAuth,
    ) -> io::Result<(Box<dyn Socket>, ClientTls)> {
        let resolver = self.resolver()?;
        let (client_ca, config) = match auth {
            // Other identities of the cluster complete the handshake, so that they receive the reason for their refusal.
            IngressAuth::Users => (
                None,
                self.config(self.context.user_verifier.clone(), resolver),
            ),
            IngressAuth::ClientCa(authorities) => {
                let verifier = self
                    .context
                    .verifier(authorities)
                    .ok_or_else(|| io::Error::other("auth.client_ca has no authority"))?;
                // Not stored, because that would take one for each pair of an ingress and a `client_ca`.
                (
                    Some(authorities.clone()),
                    self.config(verifier.clone(), resolver),
                )
            }
            IngressAuth::Open
            | IngressAuth::Tokens(_)
            | IngressAuth::Login(_)
            | IngressAuth::Sso(_) => {
                let create = || self.config(WebPkiClientVerifier::no_client_auth(), resolver);
                match self.certificates {
                    ServerCertificates::Configured(_) => {
                        (None, self.anonymous.get_or_init(create).clone())
                    }
                    ServerCertificates::Own(_) => (None, create()),
                }
            }
        };
        // A reset could discard the alert that reports the cause.
        socket.set_reset_on_close(false);
        let handshake = TlsAcceptor::from(config).accept(socket);
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake);
        let stream = handshake.await.map_err(|_| {
            let why = format!("the TLS handshake was not complete within {HANDSHAKE_TIMEOUT:?}");
            io::Error::new(io::ErrorKind::TimedOut, why)
        })??;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let leaf = chain
            .first()
            .and_then(|leaf| certs::Inspection::from_der(leaf).ok());
        let client = ClientTls {
            identity: self.context.user(chain, None),
            chain: chain.into(),
            not_after: leaf.map(|leaf| leaf.not_after),
            client_ca,
            verified_by: Arc::downgrade(&self.context),
            verified_at: self.context.time.current_time(),
        };
        let has_denials = &self.settings.has_peer_denials;
        if client.certificate().is_some() && !has_denials.is_cancelled() {
            let learned = Box::pin(tokio::time::timeout(
                HANDSHAKE_TIMEOUT,
                has_denials.cancelled(),
            ));
            let why = "the proxy still waits for the deny lists of its peers";
            learned
                .await
                .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, why))?;
        }
        Ok((Box::new(TlsStream::from(stream)), client))
    }

    /// Whether a new handshake with these authorities would accept the client's certificate.
    pub fn verifies(&self, client: &ClientTls, authorities: &Authorities) -> bool {
        self.context.verifies(authorities, &client.chain, None)
    }

    /// Returns the client's principal, if the current authorities confirm it as a user of this cluster.
    pub fn user(&self, client: &ClientTls) -> Option<Actor> {
        if client.verified_by.as_ptr() == Arc::as_ptr(&self.context) {
            client.identity.clone()
        } else {
            self.context.user(&client.chain, None)
        }
    }

    /// Like [`Self::verifies`], for an open stream, which outlasts the expiry of its certificate.
    pub(super) fn verifies_open(&self, client: &ClientTls, authorities: &Authorities) -> bool {
        client.client_ca.as_ref() == Some(authorities)
            || self
                .context
                .verifies(authorities, &client.chain, client.verified_at)
    }

    /// Like [`Self::user`], for an open stream.
    pub(super) fn user_of_open(&self, client: &ClientTls) -> Option<Actor> {
        self.user(client)
            .or_else(|| self.context.user(&client.chain, client.verified_at))
    }

    fn resolver(&self) -> io::Result<Arc<dyn ResolvesServerCert>> {
        match &self.certificates {
            ServerCertificates::Configured(resolver) => Ok(resolver.clone()),
            ServerCertificates::Own(config) => {
                let (config, time) = (config.now(), self.context.time.clone());
                let own = certs::proxy_server_config(&config.common.credentials, &[], time);
                Ok(own.map_err(io::Error::other)?.cert_resolver)
            }
        }
    }

    fn config(
        &self,
        verifier: Arc<dyn ClientCertVerifier>,
        resolver: Arc<dyn ResolvesServerCert>,
    ) -> Arc<ServerConfig> {
        let verifies_clients = verifier.offer_client_auth();
        let mut server = self
            .context
            .builder
            .clone()
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(resolver);
        server.alpn_protocols = self.alpn.iter().map(|protocol| protocol.to_vec()).collect();
        // Early data can be replayed.
        server.max_early_data_size = 0;
        if verifies_clients {
            // A resumed session would use the cached certificate without verifying it again.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
        } else {
            server.ticketer = self.tickets.clone();
        }
        Arc::new(server)
    }
}
