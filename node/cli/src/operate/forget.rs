//! `mesh agents forget` and `mesh peers forget`: remove nodes that are gone. Each proxy has its own list of them.

use std::collections::BTreeSet;

use clap::Args;
use futures_util::{StreamExt as _, stream};
use http::{Method, StatusCode};
use mesh_api::admin_api::DenyScope;
use mesh_proto::name::NodeName;
use mesh_user::UserConfig;

use crate::client::admin::{self, AdminArgs, AdminClient, ClientError};
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::print;

pub(super) const AGENTS: &str = "/api/v1/agents";
pub(super) const PEERS: &str = "/api/v1/absent-peers";

/// The most proxies that are contacted at one time.
const CONCURRENT_PROXIES_MAX: usize = 32;

#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// The names.
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<NodeName>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The result at the other proxies.
#[derive(Default)]
struct PeerResults {
    /// The nodes that at least one of them has forgotten.
    forgotten: BTreeSet<NodeName>,
    errors: Vec<String>,
}

/// `list` is [`AGENTS`] or [`PEERS`].
pub(super) fn run(args: &ForgetArgs, list: &str) -> Result<(), CliError> {
    admin::with_node_or_login_client(&args.admin, async |client| {
        let at_peers = match client.user_config().filter(|_| !args.admin.names_node()) {
            // The address of a login can lead to another proxy each time.
            Some(user) => forget_at_peers(client, user, list, &args.names).await?,
            None => {
                client.require_single_node()?;
                PeerResults::default()
            }
        };
        let request = async |name: &NodeName| match forget(client, list, name).await {
            Err(error) if !(is_unknown(&error) && at_peers.forgotten.contains(name)) => Err(error),
            Ok(()) | Err(_) => Ok(format!("forgot {name}\n")),
        };
        let result = admin::for_each(&args.names, request, |text: String| print(&text)).await;
        if at_peers.errors.is_empty() {
            return result;
        }
        let mut errors = at_peers.errors.clone();
        errors.extend(result.err().map(|error| error.to_string()));
        admin::join_errors(&errors).map_err(failed)
    })
}

async fn forget(client: &AdminClient, list: &str, name: &NodeName) -> Result<(), ClientError> {
    let path = format!("{list}/{name}");
    client.request(Method::DELETE, &path, None).await.map(drop)
}

fn is_unknown(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
}

/// Sends the removals to all other proxies than that of `client`.
async fn forget_at_peers(
    client: &AdminClient,
    user: &UserConfig,
    list: &str,
    names: &[NodeName],
) -> Result<PeerResults, ClientError> {
    // Unlike the list of peers, this one needs the same right as the removal.
    let mut scope: DenyScope = client.get("/api/v1/deny").await?;
    if list == PEERS {
        // A proxy that is to be forgotten cannot answer.
        for name in names {
            scope.proxies.remove(name.as_str());
        }
    }
    let at_peer = |(proxy, addresses): (String, Vec<String>)| async move {
        let mut forgotten = Vec::new();
        let result = match AdminClient::of_peer(user, addresses) {
            Some(peer) => {
                let result = forget_at(&peer, &proxy, list, names, &mut forgotten).await;
                peer.close().await;
                result
            }
            None => Err("it advertises no address".to_owned()),
        };
        let error = result.err().map(|why| {
            format!(
                "{proxy} may still list them ({why}): repeat the command on its host, or with its address in --proxy"
            )
        });
        (forgotten, error)
    };
    let results = stream::iter(scope.proxies).map(at_peer);
    let results: Vec<_> = results
        .buffer_unordered(CONCURRENT_PROXIES_MAX)
        .collect()
        .await;
    let mut all = PeerResults::default();
    for (forgotten, error) in results {
        all.forgotten.extend(forgotten);
        all.errors.extend(error);
    }
    Ok(all)
}

async fn forget_at(
    peer: &AdminClient,
    proxy: &str,
    list: &str,
    names: &[NodeName],
    forgotten: &mut Vec<NodeName>,
) -> Result<(), String> {
    for name in names {
        match forget(peer, list, name).await {
            Ok(()) => forgotten.push(name.clone()),
            Err(error) if is_unknown(&error) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
    match peer.last_proxy().filter(|other| other.as_str() != proxy) {
        Some(other) => Err(format!("its address leads to {other}")),
        None => Ok(()),
    }
}
