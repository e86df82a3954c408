//! Sends the requests of the ACME client through the proxy's network.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use mesh_config::AcmeSettings;
use mesh_io::clock::WallClock;
use mesh_io::net::BoxFuture;
use mesh_link::web_client::{WebClient, WebError};
use serde::de::DeserializeOwned;

use super::AcmeContext;
use super::failure::{AcmeFailure, AcmeFailureKind, parse_retry_after};
use crate::client_configs::client_config;

/// The time from the start of a request to the end of its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Opens one connection for each request.
#[derive(Clone)]
pub(super) struct DirectoryClient {
    web: WebClient,
    clock: WallClock,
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
        let tls = client_config(settings.directory_ca.as_deref(), &context.env.clock);
        Ok(Self {
            web: WebClient {
                network: context.env.network.clone(),
                tls: Arc::new(tls.map_err(AcmeFailure::refusal)?),
                http_proxy: None,
            },
            clock: context.env.clock.clone(),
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
        // The ACME client reads this header when it polls, and panics if the time overflows.
        headers.extend(retry_after.map(|secs| (header::RETRY_AFTER, HeaderValue::from(secs))));
        match AcmeFailure::from_response(url, response.status(), retry_after, response.body()) {
            Some(failure) => Err(failure),
            None => Ok((response, retry_after)),
        }
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<Response<Bytes>> {
        let (head, body) = request.into_parts();
        ensure!(
            head.uri.scheme_str() == Some("https"),
            "ACME requires https"
        );
        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        match self.web.fetch(request, RESPONSE_BYTES_MAX).await {
            Err(WebError::Tls(error)) => {
                Err(error).context("TLS failed (a private directory needs tls.acme_ca)")
            }
            response => Ok(response?),
        }
    }
}
