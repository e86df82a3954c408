//! Opens the default state directory of this proxy, and stores its epoch in the one that it uses.

use std::sync::Arc;
use std::time::Duration;

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_config::ProxySpec;
use mesh_io::disk::run_blocking;
use mesh_io::live::Live;
use mesh_link::quic::state_dir::StateDir;
use rand::Rng;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::directory::absent::file::AgentsFile;
use crate::directory::members::Start;
use crate::log_target;
use crate::peers::history::ProxyHistory;

/// The interval between attempts to write the state directory after a failure.
const RETRY: Duration = Duration::from_secs(60);

/// Opens the default state directory. Returns `None` without one, on a read-only host, and for the second process of a
/// proxy. Blocks.
pub(crate) fn open_default(config: &ProxySpec, rng: &mut dyn Rng) -> Option<StateDir> {
    let path = &config.renewal.default_state.as_ref()?.path;
    let records = [AgentsFile::path(path), ProxyHistory::path(path)];
    StateDir::open_default(path, &config.common.credentials, &records, rng)
        .inspect_err(|error| {
            tracing::info!(target: log_target::PEERS, %error, "running without the default state directory: agents may take longer to notice the next restart");
        })
        .ok()
}

/// Stores the epoch, and sets `problem` if that fails. Blocks.
pub(crate) fn store(directory: &mut StateDir, epoch: u64, problem: &Live<Option<Problem>>) {
    let failure = directory.store(epoch).err();
    let now = failure.as_ref().map(|error| Problem::new(
        ProblemKind::StateDir,
        format!("the state of this proxy cannot be stored: {error}"),
        format!(
            "{}; it is stored within a minute then. Until then, agents may take up to quic.idle_timeout to notice a restart",
            error.remedy()
        ),
    ));
    if *problem.now() == now {
        return;
    }
    match failure {
        Some(error) => tracing::warn!(
            target: log_target::PEERS,
            %error,
            remedy = error.remedy(),
            "the state of this proxy cannot be stored: agents may take longer to notice its next restart"
        ),
        None => {
            tracing::info!(target: log_target::PEERS, "the state of this proxy is stored again");
        }
    }
    problem.replace(now);
}

/// Keeps the state directory locked until the proxy ends. Stores each new epoch, and retries after a failure.
pub(crate) async fn store_changes(
    mut directory: StateDir,
    mut starts: watch::Receiver<Start>,
    problem: Arc<Live<Option<Problem>>>,
    cut: CancellationToken,
) {
    loop {
        let epoch = starts.borrow_and_update().epoch;
        let is_stored = directory.last_epoch() == Some(epoch);
        tokio::select! {
            biased;
            () = cut.cancelled() => return,
            _ = starts.changed() => {}
            () = tokio::time::sleep(RETRY), if !is_stored => {}
        }
        let epoch = starts.borrow().epoch;
        if directory.last_epoch() == Some(epoch) {
            continue;
        }
        let (problem, path) = (problem.clone(), directory.path().to_owned());
        let stored = run_blocking(&path, move || {
            store(&mut directory, epoch, &problem);
            directory
        });
        match stored.await {
            Ok(returned) => directory = returned,
            Err(error) => {
                tracing::error!(target: log_target::PEERS, %error, "storing the state of this proxy failed: this is a defect of the program");
                return;
            }
        }
    }
}
