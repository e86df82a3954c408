//! The parts of a running process that concern enrolment: the wait for an identity, and the end of that identity.

use std::sync::Arc;

use mesh_agent::AgentContext;
use mesh_app::Parts;
use mesh_app::admin::Readiness;
use mesh_config::{Resolved, Settings, Sources};
use mesh_io::clock::{CLOCK_INTERVAL, WallClock};
use tokio::sync::watch;

use super::clock;
use super::reload::{self, Reloader};
use super::supervisor::Supervisor;
use crate::log_target;
use crate::terminal::error::CliError;

/// Waits for the clock if `awaits_clock` has the sources of the config, and enrols if the settings require it. Meanwhile,
/// the supervisor sees an agent without a proxy, and so does not restart it.
///
/// A reload begins the enrolment again, with the new config after `prepare`.
pub(super) async fn obtain_identity(
    mut settings: Settings,
    mut awaits_clock: Option<Sources>,
    parts: &mut Parts,
    reloader: &mut Reloader,
    prepare: &impl Fn(&mut Resolved) -> Result<(), CliError>,
) -> Result<Settings, CliError> {
    if settings.credentials().enrolment().is_none() && awaits_clock.is_none() {
        return Ok(settings);
    }
    let (_connections, none) = watch::channel(0);
    let supervisor = Supervisor::start(Readiness::Agent(none), &parts.runtimes);
    let (log, shards) = (settings.log().clone(), settings.quic().shards);
    let enrolled = loop {
        let mut loaded = match awaits_clock.take() {
            Some(sources) => match clock::wait_until_set(&sources).await {
                Ok(loaded) => loaded,
                Err(error) => break Err(error),
            },
            None => tokio::select! {
                biased;
                enrolled = mesh_app::enrol(settings, parts) => {
                    break enrolled.map_err(|error| CliError::Failed(error.to_string()));
                }
                loaded = reloader.read_before_start() => {
                    tracing::info!(target: log_target::CLI, "reloaded the config before the enrolment");
                    loaded
                }
            },
        };
        if let Err(error) = prepare(&mut loaded) {
            break Err(error);
        }
        parts.config_text = reload::text(&loaded);
        settings = loaded.settings;
        // The log and the threads already run. The reload after the start applies or reports their changes.
        let common = settings.0.base.common_mut();
        common.log.clone_from(&log);
        common.quic.shards = shards;
    };
    supervisor.finish().await;
    enrolled
}

/// Completes when an enrolled agent is disconnected and cannot renew its certificate, while a new start could enrol.
pub(super) async fn needs_restart(
    agent: Option<(Arc<AgentContext>, watch::Receiver<usize>)>,
    sources: Sources,
) -> CliError {
    let credentials = |agent: &AgentContext| agent.config().common.credentials.clone();
    let Some((agent, connections)) =
        agent.filter(|(agent, _)| credentials(agent).terms().enrolled_by.is_some())
    else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(CLOCK_INTERVAL).await;
        let current = credentials(&agent);
        if *connections.borrow() > 0 || WallClock::system().unix_time() <= current.renewable_until()
        {
            continue;
        }
        let sources = sources.clone();
        #[expect(clippy::disallowed_methods, reason = "the files may be on a slow disk")]
        let read = mesh_io::tasks::spawn_blocking(move || reload::read(&sources));
        if let Ok(Ok(loaded)) = read.await.map(|read| read.loaded)
            && loaded.settings.credentials().enrolment().is_some()
        {
            return CliError::Failed(format!(
                "the certificate of {} has expired: start the agent again, and it enrols under a new name unless it is denied",
                current.identity().name
            ));
        }
    }
}
