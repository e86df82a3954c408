//! Collects and counts the problems that the agents at this proxy report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_link::observe::metrics::gauge_value;
use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::{AgentProblem, AgentProblems};
use prometheus::IntGaugeVec;

use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::agent_connection::AgentConnection;

/// The interval between counts, while any agent reports a problem.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the agents of this cluster that have problems, among those of `connections`.
pub(crate) fn find(
    connections: &[Arc<AgentConnection>],
    directory: &AgentDirectory,
    settings: &ProxySettings,
) -> BTreeMap<NodeName, AgentProblems> {
    let has_signer = || {
        let signer = settings.config().renewal.signer.clone();
        signer.is_some_and(|signer| directory.is_connected(&signer.into()))
    };
    let mut found = BTreeMap::<NodeName, AgentProblems>::new();
    for connection in connections.iter().filter(|it| !it.is_leaving()) {
        let reported = connection.problems().kinds();
        // The absence of a signer is no fault of an agent.
        let problems: AgentProblems = reported
            .filter(|kind| *kind != AgentProblem::SignerUnreachable || has_signer())
            .collect();
        if !problems.is_empty()
            && let Some(agent) = connection.agent.node()
        {
            let known = found.entry(agent).or_default();
            *known = known.kinds().chain(problems.kinds()).collect();
        }
    }
    found
}

/// Keeps `gauge` current. Never completes.
pub(crate) async fn count(
    directory: Arc<AgentDirectory>,
    settings: Arc<ProxySettings>,
    gauge: IntGaugeVec,
) {
    let mut changes = directory.problem_changes.watch();
    loop {
        let connections = directory.connections.all();
        let found = find(&connections, &directory, &settings);
        for kind in AgentProblem::ALL {
            let count = found.values().filter(|it| it.contains(kind)).count();
            gauge
                .with_label_values(&[kind.as_str()])
                .set(gauge_value(count));
        }
        let is_healthy = connections.into_iter().all(|it| it.problems().is_empty());
        if is_healthy {
            changes.changed().await;
        }
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}
