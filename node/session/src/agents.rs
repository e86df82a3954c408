//! Finds agents through the admin API of the proxy.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use mesh_config::api::admin_api::{Agents, ApiError};
use mesh_io::http::fetch;
use mesh_proto::name::NodeName;
use mesh_user::UserDialer;
use serde::de::DeserializeOwned;

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the first page of the connected agents that match `pattern`, sorted by name.
pub async fn matching(dialer: &UserDialer, pattern: &str) -> Result<Vec<NodeName>> {
    let found: Agents = query(
        dialer,
        "/api/v1/agents",
        &[("name", pattern), ("state", "connected")],
    )
    .await?;
    Ok(found
        .agents
        .iter()
        .filter_map(|agent| agent.name.parse().ok())
        .collect())
}

pub async fn query<T: DeserializeOwned>(
    dialer: &UserDialer,
    path: &str,
    query: &[(&str, &str)],
) -> Result<T> {
    let (_, stream) = dialer
        .administer()
        .await
        .map_err(|error| anyhow!("{error}"))?;
    let request = http::Request::get(format!("{path}?{}", serde_urlencoded::to_string(query)?))
        .header("host", "localhost")
        .body(Default::default())?;
    let exchange = tokio::time::timeout(QUERY_TIMEOUT, fetch::exchange(stream, request));
    let (status, body) = exchange.await.context("the proxy does not respond")??;
    if !status.is_success() {
        bail!(serde_json::from_slice::<ApiError>(&body)?.error);
    }
    Ok(serde_json::from_slice(&body)?)
}
