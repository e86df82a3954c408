//! `mesh --role …`: runs a node until a signal or the admin API ends it.
//!
//! | thread | contents |
//! |---|---|
//! | main | the first shard, which also accepts the connections of ingresses |
//! | `shard-N`, if `quic.shards` is above 1 | one QUIC endpoint each, on the same UDP port, and connections of ingresses |
//! | `admin` | the listeners for health, metrics and the admin API, so that a scrape never waits for traffic |
//! | `stderr` | writes the log, so that no other thread waits for its reader |
//!
//! All but `stderr` run a single-threaded runtime. Blocking work, such as name resolution, uses tokio's own threads.

pub(crate) mod service;

use std::convert::Infallible;
use std::thread;

use clap::Args;
use mesh_app::{Bound, Parts, Runtimes};
use mesh_config::{Resolved, Settings, Sources};
use mesh_link::observe::metrics::{MetricsError, Registry};
use mesh_log::{Log, LogFile};
use mesh_os::net::origin::NODE_THREAD;
use mesh_os::signals::Reload;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::enrol;
use super::reload::{self, Reloader};
use super::supervisor::Supervisor;
use crate::client::admin::default_socket;
use crate::log_target;
use crate::process::logging::{init_log, report_dropped};
use crate::process::runtime::{BLOCKED_GRACE, Signals, block_on, single_threaded};
use crate::process::sources::SourceArgs;
use crate::terminal::error::CliError;
use crate::terminal::output;
use crate::terminal::program::invocation;

/// Arguments of a node.
#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Run as a service of Windows. `mesh setup agent` puts this into the service's command line.
    #[arg(long, hide = true, requires = "config")]
    windows_service: bool,
}

/// Runs a node until it ends.
///
/// # Errors
/// If the configuration is invalid, or the node cannot start.
pub(crate) fn run(args: &RunArgs) -> Result<(), CliError> {
    if args.windows_service {
        return service::run(args.source.sources());
    }
    run_node(args.source.sources(), |_| Ok(()), || {})
}

/// Like [`run`]. `prepare` can change the config for the start, and `on_connected` runs when an agent first connects.
pub(crate) fn run_node(
    sources: Sources,
    prepare: impl Fn(&mut Resolved) -> Result<(), CliError>,
    on_connected: impl FnOnce(),
) -> Result<(), CliError> {
    let _flush = output::start(report_dropped)?;
    serve(sources, &prepare, Box::new(on_connected))
}

/// Like [`run_node`], after the output has started.
fn serve(
    sources: Sources,
    prepare: &dyn Fn(&mut Resolved) -> Result<(), CliError>,
    on_connected: Box<dyn FnOnce() + '_>,
) -> Result<(), CliError> {
    // A large config takes seconds to read, and an unhandled SIGHUP would end the process. Signals belong to the
    // process, so the listener outlives this runtime.
    let hangups = block_on(async {
        Reload::listen()
            .map_err(|error| CliError::Failed(format!("cannot listen for signals: {error}")))
    })?;
    let mut read = reload::read(&sources);
    let mut awaits_clock = None;
    if read.loaded.is_err()
        && let Some(future) = mesh_config::load_future_agent(&sources)
    {
        (read.loaded, awaits_clock) = (Ok(future), Some(sources.clone()));
    }
    let mut loaded = match &read.loaded {
        Ok(loaded) => loaded.clone(),
        Err(errors) => {
            if let Some(expired) = mesh_config::load_expired(&sources) {
                let _ = block_on(async {
                    mesh_app::report_expiry(&expired, &Parts::current()).await;
                    Ok(())
                });
            }
            return Err(CliError::Usage(errors.to_lines(invocation())));
        }
    };
    prepare(&mut loaded)?;
    let log = init_node_log(&loaded.settings)?;
    for warning in &loaded.warnings {
        tracing::warn!(target: log_target::CLI, "{warning}");
    }
    if let Some(default) = &loaded.settings.renewal().default_state {
        tracing::info!(target: log_target::CLI, path = %default.path.display(), "using the default state directory");
    }
    for error in loaded.tolerated.iter().flatten() {
        tracing::error!(target: log_target::CLI, %error, "starting despite an error of the config; reloads fail until it is corrected");
    }
    let shards = loaded.settings.quic().shards;
    let threads = Threads::start(shards).map_err(|error| {
        CliError::Failed(format!(
            "cannot start the threads for {shards} shards: {error}; \
             lower quic.shards, or raise the limit of tasks (TasksMax, ulimit -u)"
        ))
    })?;
    let outcome = threads.main.block_on(async {
        let mut signals = Signals::new()?;
        let runtimes = threads.runtimes.clone();
        let mut reloader = Reloader::new(sources.clone(), read, hangups, &runtimes.admin)?;
        let mut parts = Parts {
            runtimes: runtimes.clone(),
            log: Some(log),
            config_text: reload::text(&loaded),
            ..Parts::current()
        };
        let settings = tokio::select! {
            biased;
            _ = signals.next() => return Ok(()),
            enrolled = enrol::obtain_identity(loaded.settings, awaits_clock, &mut parts, &mut reloader, &prepare) => enrolled?,
        };
        // Commands on the signer's host mean its proxy.
        let is_signer = settings.renewal().serves.is_some();
        let socket = (!is_signer).then(|| default_socket(settings.0.common())).flatten();
        let registry = process_registry().map_err(|error| CliError::Failed(format!("cannot register metrics: {error}")))?;
        let bound = mesh_app::start_loaded(settings, parts, registry, socket.as_deref())
            .await
            .map_err(|error| CliError::Failed(error.to_string()))?;
        reloader.attach(&bound.reload_handle());
        let connected = bound.agent().map(mesh_agent::Agent::connected);
        let agent = bound.agent().map(|agent| (agent.shared(), agent.connected()));
        let supervisor = Supervisor::start(bound.readiness(), &runtimes);
        let mut outcome = Ok(());
        tokio::select! {
            biased;
            name = signals.next() => {
                tracing::info!(target: log_target::CLI, signal = name, "shutting down; a second signal exits immediately");
            }
            never = report_connection(connected, on_connected) => match never {},
            error = enrol::needs_restart(agent, sources) => outcome = Err(error),
            () = reload_until_drain(&bound, &mut reloader, &supervisor) => {
                tracing::info!(target: log_target::CLI, "shutting down on a request over the admin API; a signal exits immediately");
            }
        }
        supervisor.stopping();
        let node = bound.reload_handle();
        let ended = tokio::select! {
            biased;
            _ = bound.shutdown() => outcome,
            never = reloader.run_while_leaving(&node) => match never {},
            name = signals.next() => Err(CliError::Failed(format!(
                "ended at once by a second signal ({name}), without waiting for streams"
            ))),
        };
        supervisor.finish().await;
        ended
    });
    threads.stop();
    outcome
}

/// Returns a registry with the metrics of this process.
fn process_registry() -> Result<Registry, MetricsError> {
    let registry = Registry::new();
    registry.register(mesh_os::host::process_metrics()?)?;
    Ok(registry)
}

async fn report_connection(
    connected: Option<watch::Receiver<usize>>,
    report: impl FnOnce(),
) -> Infallible {
    if let Some(mut connected) = connected
        && connected.wait_for(|count| *count > 0).await.is_ok()
    {
        report();
    }
    std::future::pending().await
}

/// Applies changes of the config. Returns when a drain that was requested over the admin API has passed its notice.
async fn reload_until_drain(bound: &Bound, reloader: &mut Reloader, supervisor: &Supervisor) {
    let node = bound.reload_handle();
    loop {
        tokio::select! {
            biased;
            reason = reloader.due(&node) => {
                let _reloading = supervisor.reloading();
                // A read can hang, for example on a network file system.
                tokio::select! {
                    biased;
                    read = reloader.read(Some(&node)) => {
                        if let Some(read) = read {
                            reloader.reload(&node, read, reason, false);
                        }
                        continue;
                    }
                    () = bound.drain_requested() => {}
                }
            }
            () = bound.drain_requested() => {}
        }
        tokio::select! {
            biased;
            has_started = bound.notice() => if has_started {
                return;
            },
            never = reloader.run_while_leaving(&node) => match never {},
        }
    }
}

/// Starts logging to `log.file`, or else to the current output.
fn init_node_log(settings: &Settings) -> Result<Log, CliError> {
    let log = settings.log();
    if let Some(path) = &log.file {
        output::redirect(LogFile::new(path.clone(), log.file_size_max));
    }
    init_log(log)
}

/// The threads of the node: the current thread runs the first shard, each further shard has its own,
/// and the admin and metrics listeners share one.
struct Threads {
    main: Runtime,
    runtimes: Runtimes,
    stop: CancellationToken,
    joins: Vec<thread::JoinHandle<()>>,
}

impl Threads {
    fn start(shard_count: u16) -> std::io::Result<Self> {
        let stop = CancellationToken::new();
        let mut joins = Vec::new();
        let mut spawn = |name: String| {
            let runtime = single_threaded()?;
            let handle = runtime.handle().clone();
            let stopped = stop.clone().cancelled_owned();
            #[expect(clippy::disallowed_methods, reason = "main creates the threads")]
            let join = thread::Builder::new().name(name).spawn(move || {
                runtime.block_on(stopped);
                // A name lookup may still hang.
                runtime.shutdown_timeout(BLOCKED_GRACE);
            })?;
            joins.push(join);
            std::io::Result::Ok(handle)
        };
        let main = single_threaded()?;
        let admin = spawn(NODE_THREAD.into())?;
        let mut shards = vec![main.handle().clone()];
        for shard in 1..shard_count {
            shards.push(spawn(format!("shard-{shard}"))?);
        }
        Ok(Self {
            main,
            runtimes: Runtimes { shards, admin },
            stop,
            joins,
        })
    }

    fn stop(self) {
        self.stop.cancel();
        for join in self.joins {
            // The owner of the task has reported a panic.
            let _ = join.join();
        }
        // A file read may still hang.
        self.main.shutdown_timeout(BLOCKED_GRACE);
    }
}
