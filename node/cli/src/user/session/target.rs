//! `AGENT/WORKLOAD`: finds its running session, or connects to its agent.

use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::join_all;
use mesh_api::admin_api::Services;
use mesh_api::workload::WorkloadName;
use mesh_io::tasks::Tasks;
use mesh_proto::grant::AgentPattern;
use mesh_proto::name::NodeName;
use mesh_proto::resume::ORIGIN_TIMEOUT;
use mesh_session::agents;
use mesh_session::api::WorkloadApi;
use mesh_session::control::SessionState;
use mesh_session::isolation::home;
use mesh_user::UserClient;
use tokio::sync::Notify;

use super::messages::Messages;
use super::{SessionOptions, manage};
use crate::client::connection;
use crate::client::identity::{LoginRenewal, Logins, UserIdentity};
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;

/// The most agents that are suggested for a workload.
const SUGGESTIONS_MAX: usize = 16;

/// The time limit for closing the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// A workload on the command line.
#[derive(Debug, Clone)]
pub(super) struct WorkloadRef {
    agent: Option<AgentPattern>,
    pub(super) name: WorkloadName,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct ContainerOption {
    /// Use this container of the workload's pod, if the operator permits it. WORKLOAD:NAME means the same.
    #[arg(long, value_name = "NAME")]
    pub(super) container: Option<NodeName>,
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
    pub(super) fn with(&self, option: &ContainerOption) -> Self {
        let mut workload = self.clone();
        workload.name.container = option.container.clone().or(workload.name.container);
        workload
    }

    /// Returns the running session of this workload, and its directory. If the options or a login select an identity,
    /// the session must have it.
    pub(super) async fn running(
        &self,
        options: &SessionOptions,
    ) -> Result<Option<(PathBuf, SessionState)>> {
        // Another cluster can have an agent and a workload of the same names.
        let has_identity = names_mesh(options) || logins().current()?.is_some();
        let mut sessions = sessions(has_identity.then_some(options)).await?;
        sessions.retain(|(_, SessionState { info, .. })| {
            let matches = |pattern: &AgentPattern| {
                info.agent
                    .parse()
                    .is_ok_and(|agent| pattern.matches(&agent, &info.cluster))
            };
            info.workload == self.name.to_string() && self.agent.as_ref().is_some_and(matches)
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

/// Returns the running sessions; if the options name an identity, only those that have it.
pub(super) async fn own_sessions(options: &SessionOptions) -> Result<Vec<(PathBuf, SessionState)>> {
    sessions(names_mesh(options).then_some(options)).await
}

fn names_mesh(options: &SessionOptions) -> bool {
    options.identity.is_some() || !options.proxy.is_empty()
}

/// The logins of the developer, also under `sudo`.
fn logins() -> Logins {
    Logins::of_home(home())
}

pub(super) fn identity(options: &SessionOptions) -> Result<UserIdentity, CliError> {
    UserIdentity::select(options.identity.as_deref(), &logins(), "session")
}

/// Returns the running sessions with the identity of the options, or all.
async fn sessions(options: Option<&SessionOptions>) -> Result<Vec<(PathBuf, SessionState)>> {
    let identity = options.map(identity).transpose()?;
    let mut sessions = manage::running().await?;
    sessions.retain(|(_, state)| {
        identity
            .as_ref()
            .is_none_or(|identity| state.info.has_identity(&identity.credentials))
    });
    Ok(sessions)
}

/// The developer's connection to the mesh.
pub(super) struct MeshClient {
    pub(super) client: UserClient,
    pub(super) moved: Arc<Notify>,
    credentials: Arc<certs::Credentials>,
    /// Follows the files of the identity.
    following: Tasks,
    renewal: LoginRenewal,
}

impl MeshClient {
    pub(super) fn start(options: &SessionOptions, messages: &Messages) -> Result<Self> {
        let identity = identity(options)?;
        let config = identity.config(&options.proxy, &logins())?;
        let moved = Arc::new(Notify::new());
        let (notify, messages) = (moved.clone(), messages.clone());
        let report = move |notice: &connection::Notice<'_>| {
            if notice.is_move() {
                notify.notify_waiters();
            }
            messages.connection(notice);
        };
        let client = connection::start(config, report.clone())?;
        client.set_resume_timeout(options.resume.unwrap_or(ORIGIN_TIMEOUT));
        client.set_prefers_near(connection::ProxyOrder::prefers_near(options.proxy_order));
        Ok(Self {
            following: identity.follow(client.dialer(), report),
            renewal: identity.renew(client.dialer()),
            client,
            moved,
            credentials: identity.credentials,
        })
    }

    /// Selects the agent of a workload.
    pub(super) async fn select(&self, workload: &WorkloadRef) -> Result<WorkloadApi> {
        let Some(name) = self.agent_name(workload) else {
            bail!(CliError::Usage(self.suggest_agents(&workload.name).await));
        };
        let cluster = &self.credentials.identity().cluster;
        if name.contains('.') {
            bail!(CliError::Usage(format!(
                "{name} is not an agent of {cluster}: use an identity of the agent's own cluster"
            )));
        }
        if !name.contains('*') {
            return Ok(self.api(name.parse()?));
        }
        let first = agents::matching(&self.client.dialer(), &name)
            .await?
            .into_iter()
            .next();
        Ok(self.api(first.with_context(|| {
            format!("no connected agent matches {name}: see `{PROGRAM} agents`")
        })?))
    }

    /// Returns the agent part of a workload, if it can match several agents.
    pub(super) fn pattern(&self, workload: &WorkloadRef) -> Option<String> {
        self.agent_name(workload).filter(|name| name.contains('*'))
    }

    pub(super) async fn close(mut self) {
        self.following.shutdown(Duration::ZERO).await;
        self.renewal.finish().await;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.client.shutdown()).await;
    }

    /// Returns the agent part of a workload, without the user's own cluster.
    fn agent_name(&self, workload: &WorkloadRef) -> Option<String> {
        let name = workload.agent.as_ref()?.to_string();
        let suffix = format!(".{}", self.credentials.identity().cluster);
        Some(name.strip_suffix(&suffix).unwrap_or(&name).to_owned())
    }

    fn api(&self, agent: NodeName) -> WorkloadApi {
        WorkloadApi::new(self.client.dialer(), self.credentials.clone(), agent)
    }

    /// An agent is never chosen for the user, because any agent may announce any service.
    async fn suggest_agents(&self, name: &WorkloadName) -> String {
        let found: Services = agents::query(
            &self.client.dialer(),
            "/api/v1/services",
            &[("name", name.name.as_str())],
        )
        .await
        .unwrap_or_default();
        let agents = found
            .services
            .iter()
            .flat_map(|service| &service.agents)
            .take(SUGGESTIONS_MAX);
        let offers = agents.map(async |agent| {
            let workloads = self.api(agent.parse().ok()?).list().await.ok()?;
            (name.namespace.is_none() && workloads.iter().any(|it| it.as_str() == name.name))
                .then(|| format!("{agent}/{name}"))
        });
        let mut choices: Vec<_> = join_all(offers).await.into_iter().flatten().collect();
        if choices.is_empty() {
            choices.push(format!("AGENT/{name}"));
        }
        choices.sort();
        format!("\"{name}\" names no agent: write {}", choices.join(" or "))
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    workload_reference,
    ["a1/web.shop", "dev-*/web"],
    |text: &str| {
        if let Ok(WorkloadRef { name, .. }) = text.parse::<WorkloadRef>() {
            assert_eq!(name.to_string().parse().ok(), Some(name));
        }
    }
);
