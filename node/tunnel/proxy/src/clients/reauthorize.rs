//! Asks the hooks of an embedding program again about the agents and streams at this proxy.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_link::hooks::{DECISION_TIMEOUT, HookError, count_undecided};

use crate::context::environment::Environment;
use crate::context::settings::ProxySettings;
use crate::directory::agent_connection::{AgentConnection, AgentConnections};
use crate::directory::peer_links::PeerLinks;
use crate::router::Router;

/// Runs a round whenever the program at this proxy or at a peer requests one. Never completes.
pub(crate) async fn run(
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    connections: Arc<AgentConnections>,
    router: Arc<Router>,
) {
    let agents = || {
        // An agent whose admission is running is not in the list yet, and must ask again itself.
        env.admission_changes.notify();
        count_undecided(connections.all(), |connection| readmit(&env, connection))
    };
    let enforce = || {
        settings.access_changes.notify();
        // The program's streams must have ended when its call returns, because it may use one at once.
        router.cut_revoked_program_streams();
    };
    let streams = || env.authorizations.ask_again(enforce);
    let round = || async {
        let (agents, streams) = tokio::join!(biased; agents(), streams());
        agents + streams
    };
    env.rounds.run(round).await;
}

/// Starts a round for each new connection to a peer, whose program may have removed agents or rights while this proxy
/// could not be reached. Never completes.
pub(crate) async fn catch_up(env: Arc<Environment>, links: Arc<PeerLinks>) {
    let mut changes = links.changes();
    let mut known = BTreeSet::new();
    loop {
        let current = links.all().into_iter();
        let current: BTreeSet<_> = current
            .map(|link| (link.name.clone(), link.since))
            .collect();
        if !current.is_subset(&known) {
            env.rounds.start();
        }
        known = current;
        changes.changed().await;
    }
}

/// Ends the connection if the program denies its agent. Returns whether the program has decided.
async fn readmit(env: &Environment, connection: Arc<AgentConnection>) -> bool {
    let Some(agent) = connection.agent.node() else {
        return true;
    };
    let admitted = env
        .hooks
        .check_admission(&agent, &connection.quic, DECISION_TIMEOUT);
    match admitted.await {
        Ok(()) => true,
        Err(HookError::Denied(why)) => {
            connection.distrust(&why);
            true
        }
        Err(HookError::Unavailable(_)) => false,
    }
}
