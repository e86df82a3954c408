//! Sends one request to the admin API of the proxy, and parses the JSON of its response.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use http::header::HOST;
use http::request::Builder;
use http_body_util::Full;
use mesh_api::admin_api::ApiError;
use mesh_io::http::fetch;
use serde::de::DeserializeOwned;

use crate::UserDialer;

/// Sends the request on a new stream, with the rights of the dialer's user. `timeout` begins once the stream is open.
///
/// # Errors
/// If no proxy responds in time, or the status is not a success. The error then has the proxy's message.
pub async fn admin_request<T: DeserializeOwned>(
    dialer: &UserDialer,
    request: Builder,
    body: Bytes,
    timeout: Duration,
) -> anyhow::Result<T> {
    let request = request.header(HOST, "localhost").body(Full::new(body))?;
    // The message of this error already includes its causes.
    let (_, stream) = dialer
        .administer()
        .await
        .map_err(|error| anyhow!("{error}"))?;

    let exchange = tokio::time::timeout(timeout, fetch::exchange(stream, request));
    let (status, body) = exchange.await.context("the proxy does not respond")??;
    if !status.is_success() {
        bail!(serde_json::from_slice::<ApiError>(&body)?.error);
    }
    Ok(serde_json::from_slice(&body)?)
}
