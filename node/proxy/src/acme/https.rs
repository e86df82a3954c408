//! Sends the requests of the ACME client through the proxy's [`Network`].

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use mesh_core::config::AcmeSettings;
use mesh_io::clock::WallClock;
use mesh_io::http::fetch;
use mesh_io::net::connector::{self, ConnectorError};
use mesh_io::net::{BoxFuture, Network};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use tokio_rustls::TlsConnector;

use super::AcmeContext;
use super::failure::{AcmeFailure, AcmeFailureKind, parse_retry_after};
use crate::context::web_tls;

/// The time from the start of a request to the end of its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Required by RFC 8555, section 6.1.
const USER_AGENT: &str = concat!("mesh-node/", env!("CARGO_PKG_VERSION"));

/// Opens one connection for each request.
#[derive(Clone)]
pub(super) struct DirectoryClient {
    network: Arc<dyn Network>,
    clock: WallClock,
    tls: Arc<ClientConfig>,
}

impl HttpClient for DirectoryClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let client = self.clone();
        Box::pin(async move {
            match client.exchange(request).await {
                Ok((response, _)) => Ok(response.map(Full::new).into()),
                Err(failure) => Err(instant_acme::Error::Other(failure.into())),
            }
        })
    }
}

impl DirectoryClient {
    pub(super) fn new(context: &AcmeContext, settings: &AcmeSettings) -> Result<Self, AcmeFailure> {
        let tls = web_tls::client_config(settings.directory_ca.as_deref(), &context.env.clock);
        Ok(Self {
            network: context.env.network.clone(),
            clock: context.env.clock.clone(),
            tls: Arc::new(tls.map_err(AcmeFailure::refusal)?),
        })
    }

    /// Returns a document that needs no account, and the seconds of its `Retry-After`.
    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        url: &str,
    ) -> Result<(T, Option<u64>), AcmeFailure> {
        let request = Request::get(url).body(BodyWrapper::default());
        let (response, retry_after) = self
            .exchange(request.map_err(AcmeFailure::refusal)?)
            .await?;
        if !response.status().is_success() {
            return Err(AcmeFailure::refusal(format!(
                "{url}: {}",
                response.status()
            )));
        }
        let document = serde_json::from_slice(response.body());
        Ok((document.map_err(instant_acme::Error::Json)?, retry_after))
    }

    async fn exchange(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<(Response<Bytes>, Option<u64>), AcmeFailure> {
        let url = request.uri().clone();
        let mut response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(self.send(request)))
            .await
            .unwrap_or_else(|_| Err(anyhow!("no answer within {REQUEST_TIMEOUT:?}")))
            .map_err(|error| {
                AcmeFailure::new(AcmeFailureKind::Outage, format!("{url}: {error:#}"))
            })?;
        let headers = response.headers_mut();
        let retry_after = headers
            .remove(header::RETRY_AFTER)
            .and_then(|value| parse_retry_after(value.to_str().ok()?, self.clock.unix_seconds()));
        // The ACME client reads this field when it polls, and panics if the time overflows.
        headers.extend(retry_after.map(|secs| (header::RETRY_AFTER, HeaderValue::from(secs))));
        match AcmeFailure::from_response(url, response.status(), retry_after, response.body()) {
            Some(failure) => Err(failure),
            None => Ok((response, retry_after)),
        }
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>> {
        let (mut head, body) = request.into_parts();
        let url = head.uri.clone();
        ensure!(url.scheme_str() == Some("https"), "ACME requires https");
        let authority = url.authority().context("the URL has no host")?;
        head.uri = url
            .path_and_query()
            .map_or("/", |path| path.as_str())
            .parse()?;
        head.headers
            .insert(header::HOST, authority.as_str().parse()?);
        head.headers
            .insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        let request = Request::from_parts(head, Full::new(body.collect().await?.to_bytes()));

        let (host, port) = (authority.host(), authority.port_u16().unwrap_or(443));
        let tls = TlsConnector::from(self.tls.clone());
        let stream = match connector::connect(&*self.network, &format!("{host}:{port}"), Some(tls))
            .await
        {
            Err(ConnectorError::Handshake(error)) => {
                return Err(error).context("TLS failed (a private directory needs tls.acme_ca)");
            }
            connected => connected?,
        };

        let (response, _connection) = fetch::send(stream, request).await?;
        let (head, body) = response.into_parts();
        let body = fetch::read_body(Response::new(body), RESPONSE_BYTES_MAX).await?;
        Ok(Response::from_parts(head, body))
    }
}
