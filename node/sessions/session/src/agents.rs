//! Finds agents through the admin API of the proxy.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use mesh_api::admin_api::Agents;
use mesh_proto::name::NodeName;
use mesh_user::{UserDialer, admin_request};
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
    let request = http::Request::get(format!("{path}?{}", serde_urlencoded::to_string(query)?));
    admin_request(dialer, request, Bytes::new(), QUERY_TIMEOUT).await
}
