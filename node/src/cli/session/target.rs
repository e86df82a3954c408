//! `AGENT/WORKLOAD`: finds its running session, or connects to its agent.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use futures_util::future::join_all;
use mesh_proto::grant::AgentPattern;
use mesh_proto::name::{NodeName, ServiceName};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use super::messages::Messages;
use super::{SessionOptions, manage};
use crate::cli::client::with_query;
use crate::cli::{CliError, connection, identity};
use crate::develop::api::WorkloadApi;
use crate::develop::control::{SessionState, fingerprint};
use crate::http_client;
use crate::report::{Agents, ApiError, Services};
use crate::user::{UserClient, UserConfig};

/// The most agents that are suggested for a workload.
const SUGGESTIONS_MAX: usize = 16;

/// The time limits for a query of the proxy's admin API, and for closing the connection.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// A workload on the command line.
#[derive(Debug, Clone)]
pub(super) struct WorkloadRef {
    agent: Option<AgentPattern>,
    pub(super) name: ServiceName,
}

impl FromStr for WorkloadRef {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (agent, name) = text
            .split_once('/')
            .map_or((None, text), |(agent, name)| (Some(agent), name));
        let parse = || {
            anyhow::Ok(Self {
                agent: agent.map(str::parse).transpose()?,
                name: name.parse()?,
            })
        };
        parse().map_err(|error| format!("{error}; write AGENT/WORKLOAD, as a1/web"))
    }
}

impl WorkloadRef {
    /// Returns the running session of this workload, and its directory. If the options name an identity, the session
    /// must have it.
    pub(super) async fn running(
        &self,
        options: &SessionOptions,
    ) -> Result<Option<(PathBuf, SessionState)>> {
        let names_mesh = options.identity.is_some() || !options.proxy.is_empty();
        let credentials = names_mesh
            .then(|| identity::identity(options.identity.as_deref(), "session"))
            .transpose()?;
        let identity = credentials.as_deref().map(fingerprint);
        let mut sessions = manage::running().await?;
        sessions.retain(|(_, SessionState { info, .. })| {
            let matches = |pattern: &AgentPattern| {
                info.agent
                    .parse()
                    .is_ok_and(|agent| pattern.matches(&agent, &info.cluster))
            };
            info.workload == self.name.as_str()
                && self.agent.as_ref().is_some_and(matches)
                && identity
                    .as_ref()
                    .is_none_or(|identity| *identity == info.certificate)
        });
        if sessions
            .windows(2)
            .any(|pair| pair[0].1.info.certificate != pair[1].1.info.certificate)
        {
            bail!(CliError::Usage(
                "this workload has sessions with several identities: select one with --identity"
                    .into()
            ));
        }
        Ok(sessions
            .into_iter()
            .min_by_key(|(_, state)| state.info.agent.clone()))
    }
}

/// The developer's connection to the mesh.
pub(super) struct MeshClient {
    pub(super) client: UserClient,
    pub(super) moved: Arc<Notify>,
    credentials: Arc<certs::Credentials>,
}

impl MeshClient {
    pub(super) fn start(options: &SessionOptions, messages: &Messages) -> Result<Self> {
        let credentials = identity::identity(options.identity.as_deref(), "session")?;
        let config = UserConfig::new(credentials.clone(), identity::proxies(&options.proxy)?);
        let moved = Arc::new(Notify::new());
        let (notify, messages) = (moved.clone(), messages.clone());
        let client = connection::start(config, move |notice| {
            if notice.is_move() {
                notify.notify_waiters();
            }
            messages.connection(notice);
        })?;
        Ok(Self {
            client,
            moved,
            credentials,
        })
    }

    /// Selects the agent of a workload.
    pub(super) async fn select(&self, workload: &WorkloadRef) -> Result<WorkloadApi> {
        let Some(pattern) = &workload.agent else {
            bail!(CliError::Usage(self.suggest_agents(&workload.name).await));
        };
        let cluster = &self.credentials.identity().cluster;
        let pattern = pattern.to_string();
        let name = pattern
            .strip_suffix(&format!(".{cluster}"))
            .unwrap_or(&pattern);
        if name.contains('.') {
            bail!(CliError::Usage(format!(
                "{name} is not an agent of {cluster}: use an identity of the agent's own cluster"
            )));
        }
        if !name.contains('*') {
            return Ok(self.api(name.parse()?));
        }
        let found: Agents = self
            .query("/api/v1/agents", &[("name", name), ("state", "connected")])
            .await?;
        let first = found
            .agents
            .iter()
            .find_map(|agent| agent.name.parse().ok());
        Ok(self
            .api(first.with_context(|| {
                format!("no connected agent matches {name}: see `node agents`")
            })?))
    }

    pub(super) async fn close(self) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.client.shutdown()).await;
    }

    fn api(&self, agent: NodeName) -> WorkloadApi {
        WorkloadApi {
            dialer: self.client.dialer(),
            credentials: self.credentials.clone(),
            agent,
        }
    }

    /// An agent is never chosen for the user, because any agent may announce any service.
    async fn suggest_agents(&self, name: &ServiceName) -> String {
        let found: Services = self
            .query("/api/v1/services", &[("name", name.as_str())])
            .await
            .unwrap_or_default();
        let agents = found
            .services
            .iter()
            .flat_map(|service| &service.agents)
            .take(SUGGESTIONS_MAX);
        let offers = agents.map(async |agent| {
            let workloads = self.api(agent.parse().ok()?).list().await.ok()?;
            workloads.contains(name).then(|| format!("{agent}/{name}"))
        });
        let mut choices: Vec<_> = join_all(offers).await.into_iter().flatten().collect();
        if choices.is_empty() {
            choices.push(format!("AGENT/{name}"));
        }
        choices.sort();
        format!("\"{name}\" names no agent: write {}", choices.join(" or "))
    }

    async fn query<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<T> {
        let (_, stream) = self
            .client
            .dialer()
            .administer()
            .await
            .map_err(|error| anyhow!("{error}"))?;
        let request = http::Request::get(with_query(path, &query))
            .header("host", "localhost")
            .body(Default::default())?;
        let exchange = tokio::time::timeout(QUERY_TIMEOUT, http_client::exchange(stream, request));
        let (status, body) = exchange.await.context("the proxy does not respond")??;
        if !status.is_success() {
            bail!(serde_json::from_slice::<ApiError>(&body)?.error);
        }
        Ok(serde_json::from_slice(&body)?)
    }
}
