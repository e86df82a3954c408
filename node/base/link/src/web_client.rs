//! Requests to web servers that an operator or a user has named: ACME authorities, identity providers, and the site of
//! single sign-on. Each request has a connection of its own, and no redirect is followed.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body_util::Full;
use hyper::body::Incoming;
use mesh_config::{Authorities, HttpProxy};
use mesh_io::clock::WallClock;
use mesh_io::http::fetch;
use mesh_io::http::web::is_loopback_name;
use mesh_io::net::connector::{self, ConnectorError};
use mesh_io::net::{BoxFuture, Network};
use mesh_io::tasks::Tasks;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use tokio_rustls::TlsConnector;

use super::connect::through_http_proxy;
use crate::log_target;

/// ACME requires this header (RFC 8555, section 6.1), and so do many firewalls.
const USER_AGENT: &str = concat!("mesh-node/", env!("CARGO_PKG_VERSION"));

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum WebError {
    /// The TLS handshake, so the remedy may be another authority.
    #[error(transparent)]
    Tls(io::Error),
    #[error(transparent)]
    Other(#[from] io::Error),
}

impl From<ConnectorError> for WebError {
    fn from(error: ConnectorError) -> Self {
        match error {
            ConnectorError::Handshake(error) => Self::Tls(error),
            other @ (ConnectorError::Tcp(_) | ConnectorError::ServerName(_)) => {
                Self::Other(other.into())
            }
        }
    }
}

/// Sends requests with an `http` or `https` URL. The caller must limit their time.
#[derive(Debug, Clone)]
pub struct WebClient {
    pub network: Arc<dyn Network>,
    pub tls: Arc<ClientConfig>,
    /// Plain HTTP to loopback does not use it.
    pub http_proxy: Option<HttpProxy>,
}

impl WebClient {
    /// Returns a response whose body can be read, or which can be upgraded, until the task is dropped.
    pub fn send(
        &self,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<(Response<Incoming>, Tasks), WebError>> {
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            let url = head.uri.clone();
            let no_host = || io::Error::other("the URL has no host");
            let authority = url.authority().ok_or_else(no_host)?;
            let path = url.path_and_query().map_or("/", |path| path.as_str());
            head.uri = path.parse().map_err(io::Error::other)?;
            let host = authority.as_str().parse().map_err(io::Error::other)?;
            head.headers.insert(header::HOST, host);
            head.headers
                .insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));

            let is_plain = url.scheme_str() == Some("http");
            let port = authority
                .port_u16()
                .unwrap_or(if is_plain { 80 } else { 443 });
            let address = format!("{}:{port}", authority.host());
            let is_local = is_plain && is_loopback_name(authority.host());
            let proxy = self.http_proxy.as_ref();
            let mut socket = match proxy.filter(|it| !is_local && it.applies_to(&address)) {
                Some(proxy) => through_http_proxy(&*self.network, proxy, &address, port)
                    .await
                    .map_err(io::Error::other)?,
                None => connector::connect(&*self.network, &address, None).await?,
            };
            if !is_plain {
                let tls = TlsConnector::from(self.tls.clone());
                socket = connector::start_tls(socket, &address, &tls).await?;
            }
            Ok(fetch::send(socket, Request::from_parts(head, Full::new(body))).await?)
        })
    }

    /// Returns a response with its body, which may have at most `bytes_max` bytes.
    pub fn fetch(
        &self,
        request: Request<Bytes>,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Response<Bytes>, WebError>> {
        Box::pin(async move {
            let (response, _connection) = self.send(request).await?;
            let (head, body) = response.into_parts();
            let body = fetch::read_body(Response::new(body), bytes_max).await?;
            Ok(Response::from_parts(head, body))
        })
    }
}

/// Returns a TLS config that verifies servers with `authorities`. Without them, it reads those of the system from disk.
///
/// # Errors
/// If one of `authorities` cannot be used.
pub fn tls_config(
    authorities: Option<&[CertificateDer<'static>]>,
    clock: &WallClock,
) -> Result<ClientConfig, certs::TlsError> {
    let verifier = authorities.map(certs::web_server_verifier).transpose()?;
    let system = Arc::new(match verifier {
        Some(_) => RootCertStore::empty(),
        None => system_authorities(),
    });
    let verifier = verifier.or_else(|| mesh_os::host::web_verifier(&system, &certs::provider()));
    let builder = ClientConfig::builder_with_details(certs::provider(), clock.provider())
        .with_safe_default_protocol_versions()?;
    let mut config = match verifier {
        Some(verifier) => builder
            .dangerous()
            .with_custom_certificate_verifier(verifier),
        None => builder.with_root_certificates(system),
    }
    .with_no_client_auth();
    // Session tickets are stored by the server's name, but the name of a target can mean another host for
    // each agent. A resumed session would also skip the pins of a site.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// Like [`tls_config`], but trusts `further` authorities besides those of the system. A signer can have a private
/// provider for people, and a public one for jobs.
///
/// # Errors
/// If one of `further` cannot be used.
pub fn provider_tls_config(
    further: Option<&Authorities>,
    clock: &WallClock,
) -> Result<ClientConfig, certs::TlsError> {
    let all = further.map(|further| {
        let mut all = rustls_native_certs::load_native_certs().certs;
        all.retain(|system| RootCertStore::empty().add(system.clone()).is_ok());
        all.extend_from_slice(further.certificates());
        all
    });
    tls_config(all.as_deref(), clock)
}

fn system_authorities() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    let system = rustls_native_certs::load_native_certs();
    let (added, _) = roots.add_parsable_certificates(system.certs);
    if added == 0 {
        tracing::warn!(
            target: log_target::INGRESS,
            errors = ?system.errors,
            "this system has no certificate authorities: https targets require the ingress's upstream_ca, and ACME its tls.acme_ca"
        );
    }
    roots
}
