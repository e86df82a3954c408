//! Receives the changes of a workload from its agent.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use mesh_api::workload::{Workload, WorkloadName};
use tokio::sync::{Notify, mpsc};

use super::api::WorkloadApi;

/// The pause before a new stream of events, after one that ended in order and after an error.
const FOLLOW_PAUSE: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Sends each version of the workload to `updates`, and each new error.
pub(super) async fn follow(
    api: WorkloadApi,
    workload: WorkloadName,
    moved: Arc<Notify>,
    updates: mpsc::Sender<Result<Workload>>,
) {
    let mut last_id = String::new();
    // A single failure is usual when a proxy is lost.
    let mut failures = 0_u64;
    loop {
        let result = tokio::select! {
            result = api.follow(&workload, &mut last_id, &updates) => result,
            () = moved.notified() => Ok(()),
        };
        let Err(error) = result else {
            failures = 0;
            tokio::time::sleep(FOLLOW_PAUSE).await;
            continue;
        };
        failures += 1;
        if last_id.is_empty() || failures == 2 {
            let _ = updates.send(Err(error)).await;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Such a change must not interrupt the output of a command, because each colleague causes it.
pub(super) fn differs_only_in_intercepts(new: &Workload, old: &Workload) -> bool {
    let with_old_intercepts = || Workload {
        intercepts: old.intercepts.clone(),
        ..new.clone()
    };
    new.intercepts != old.intercepts && with_old_intercepts() == *old
}
