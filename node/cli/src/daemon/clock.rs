//! The wait for the clock. A device without a battery starts in the past, before the validity of its certificate.

use std::time::Duration;

use mesh_config::{Resolved, Sources};
use mesh_io::throttle::Throttle;

use crate::log_target;
use crate::terminal::error::{CliError, failed, usage};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Reads the config until the clock is no longer its only error. The time also decides between saved identities, so the
/// first result cannot be kept.
pub(super) async fn wait_until_set(sources: &Sources) -> Result<Resolved, CliError> {
    let mut warnings = Throttle::every(WARNING_INTERVAL);
    loop {
        let sources = sources.clone();
        #[expect(clippy::disallowed_methods, reason = "the files may be on a slow disk")]
        let read = mesh_io::tasks::spawn_blocking(move || {
            mesh_config::load_at_start(&sources)
                .map_err(|errors| (errors, mesh_config::load_future_agent(&sources).is_some()))
        });
        let (error, needs_only_time) = match read.await.map_err(failed)? {
            Ok(loaded) => return Ok(loaded),
            Err(failure) => failure,
        };
        if !needs_only_time {
            return Err(usage(error));
        }
        if warnings.should_report(()) {
            tracing::warn!(target: log_target::CLI, %error, "waiting until this host's clock is set");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
