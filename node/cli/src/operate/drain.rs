//! `mesh drain`: drains and stops a running node.

use std::time::Duration;

use clap::Args;
use http::Method;
use mesh_api::admin_api::{DrainRequest, Status};

use crate::client::admin::{self, AdminArgs, ClientError, json};
use crate::terminal::error::CliError;
use crate::terminal::progress::Progress;

const PATH: &str = "/api/v1/drain";

/// The interval at which `--wait` checks whether the node still runs.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `mesh drain`.
#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Return when the node has exited; until then, show the number of open connections on standard
    /// error.
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// The time limit of the whole drain, including the notice; replaces the config's drain_deadline.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, conflicts_with = "cancel")]
    deadline: Option<Duration>,
    /// Cancel a drain that is still in its notice (proxy.drain_notice).
    #[arg(long)]
    cancel: bool,
}

/// Starts or cancels a drain.
///
/// # Errors
/// If the node does not answer, or refuses.
pub(crate) fn run(args: &DrainArgs) -> Result<(), CliError> {
    admin::with_node_client(&args.admin, async |client| {
        client.require_single_node()?;
        if args.cancel {
            client.request(Method::DELETE, PATH, None).await?;
            return Ok(());
        }
        let request = DrainRequest {
            deadline_seconds: args.deadline.map(|deadline| deadline.as_secs_f64()),
        };
        client.request(Method::POST, PATH, json(&request)).await?;
        if !args.wait {
            return Ok(());
        }
        let mut progress = Progress::new();
        loop {
            tokio::time::sleep(WAIT_INTERVAL).await;
            match client.get::<Status>("/api/v1/status").await {
                Ok(status) if matches!(status.state.as_str(), "serving" | "joining") => {
                    return Err(CliError::Failed("the drain was cancelled".into()));
                }
                Ok(status) => progress.show(remaining(&status)),
                Err(ClientError::Unreachable { .. }) => {
                    progress.finish("ended".into());
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
    })
}

/// Describes the connections for which the node still waits.
fn remaining(status: &Status) -> String {
    let state = &status.state;
    match (&status.proxy, &status.agent) {
        (Some(proxy), _) => format!(
            "{state}: connections left: {}, agents left: {}",
            proxy.streams, proxy.agents
        ),
        (None, Some(agent)) => format!("{state}: connections left: {}", agent.streams),
        (None, None) => state.clone(),
    }
}
