//! `mesh session start`, and the course of a session, which a session of `exec` shares.

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use mesh_proto::wire::clean_message;
use mesh_session::holds::{Holds, SessionFailure};
use mesh_session::host_names::HostNames;
use mesh_session::isolation::Isolation;
use mesh_session::network::RouteOptions;
use mesh_session::session::{Session, SessionEvent, SessionPlan};
use mesh_session::undo_journal::lock_starts;
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};

use super::SessionOptions;
use super::file::SessionFile;
use super::intercept::InterceptOptions;
use super::messages::Messages;
use super::summary::Summaries;
use super::target::{ContainerOption, MeshClient, WorkloadRef};
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;
use crate::user::forward::output::Output;
use crate::user::kube::login::check_access;

/// The limit of open files that a session requests: it has a listener for each service.
const OPEN_FILES: u64 = 16_384;

#[derive(Debug, Clone, Args)]
pub(super) struct StartCommandArgs {
    /// The workload, as a1/web. A star in AGENT matches any text, and selects the first such agent.
    /// Intercepts cover all of them. By default, ./mesh-session.toml supplies the workload and further options.
    #[arg(value_name = "AGENT/WORKLOAD")]
    pub(super) workload: Option<WorkloadRef>,
    #[command(flatten)]
    pub(super) start: StartArgs,
    /// Give the names to all your programs on this machine, through /etc/hosts. Needs `sudo -E`.
    #[arg(long)]
    pub(super) names: bool,
    /// Permit identity, intercept, expose, names, write, kube_api, remote and local with ./mesh-session.toml, until it changes.
    #[arg(long, conflicts_with = "workload")]
    trust: bool,
}

/// The options of `start` and `exec`.
#[derive(Debug, Clone, Args)]
pub(super) struct StartArgs {
    #[command(flatten)]
    pub(super) pod: ContainerOption,
    /// In a container: keep this port free for your program. Services with the same port get no name.
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    reserve_port: Vec<u16>,
    /// Mount volumes writable, where the workload permits it.
    #[arg(long)]
    pub(super) write: bool,
    /// Let programs with the in-cluster configuration use the Kubernetes API, with all your rights in kubectl.
    #[arg(long)]
    pub(super) kube_api: bool,
    #[command(flatten)]
    pub(super) intercepts: InterceptOptions,
    #[command(flatten)]
    pub(super) routes: RouteOptions,
}

impl StartArgs {
    pub(super) fn add_defaults(&mut self, defaults: Self) {
        let Self {
            pod,
            reserve_port,
            write,
            kube_api,
            intercepts,
            routes,
        } = defaults;
        self.pod.container = self.pod.container.take().or(pod.container);
        self.routes.remote.extend(routes.remote);
        self.routes.local.extend(routes.local);
        self.reserve_port.extend(reserve_port);
        self.write |= write;
        self.kube_api |= kube_api;
        self.intercepts.add_defaults(intercepts);
    }
}

/// A session that is about to start.
pub(super) struct SessionStart<'a> {
    /// The result of [`lock_starts`].
    pub(super) starting: std::fs::File,
    pub(super) workload: &'a WorkloadRef,
    pub(super) host_names: Option<HostNames>,
    pub(super) holds: Holds,
    /// The process with which the intercepts of the options end.
    pub(super) owner_pid: Option<u32>,
}

pub(super) async fn run(mut args: StartCommandArgs, mut options: SessionOptions) -> Result<()> {
    let file = args
        .workload
        .is_none()
        .then(|| SessionFile::apply(&mut args, &mut options))
        .transpose()?;
    let (workload, options) = (
        &args
            .workload
            .context("no workload is named")?
            .with(&args.start.pod),
        &options,
    );
    // This changes the user, so it precedes all use of the user's state and of the network.
    let host_names = if args.names {
        Some(HostNames::start().await?)
    } else {
        None
    };
    let starting = lock_starts()?;
    if let Some(file) = &file {
        file.check_trust(args.trust)?;
    }
    if let Some((_, state)) = workload.running(options).await? {
        let id = state.info.id;
        bail!(
            "session {id} already runs this workload: use `{PROGRAM} session exec`, or `{PROGRAM} session close {id}`"
        );
    }
    super::manage::wait_for_ending().await?;
    let output = Output::start(options.json)?;
    let holds = Holds::new(None);
    let messages = Messages::Stdout(output.printer(), holds.sender());
    if let Some(file) = &file {
        messages.file(&file.keys);
    }
    let mut signals = SessionSignals::new()?;
    let outcome = with_session(
        SessionStart {
            starting,
            workload,
            host_names,
            holds,
            owner_pid: None,
        },
        &args.start,
        options,
        &messages,
        &mut signals,
        async |session, signals| {
            let summaries = Summaries::default();
            messages.ready(&session.session.state, &summaries);
            tokio::select! {
                closed = session.run(&summaries) => closed,
                _ = signals.next() => Ok(()),
            }
        },
    )
    .await;
    drop(messages);
    output.finish();
    outcome
}

/// A session that this process has started.
pub(super) struct OwnSession<'a> {
    pub(super) session: Session,
    mesh: &'a MeshClient,
    messages: &'a Messages,
}

impl OwnSession<'_> {
    /// Completes when the session is closed, or fails.
    pub(super) async fn run(&mut self, summaries: &Summaries) -> Result<()> {
        let report = |event: SessionEvent<'_>| match event {
            SessionEvent::Changed(state) => self.messages.changed(state, summaries),
            // The end of the login was reported, and explains all failures after it.
            SessionEvent::Warning(_) if self.mesh.client.dialer().ended_login().is_some() => {}
            SessionEvent::Warning(text) => self.messages.warning(&text),
        };
        tokio::select! {
            closed = Box::pin(self.session.run(report)) => closed,
            error = self.mesh.client.gave_up() => Err(error.into()),
        }
    }
}

/// Starts a session, runs `work`, and ends the session.
pub(super) async fn with_session<T>(
    start: SessionStart<'_>,
    args: &StartArgs,
    options: &SessionOptions,
    messages: &Messages,
    signals: &mut SessionSignals,
    work: impl AsyncFnOnce(&mut OwnSession<'_>, &mut SessionSignals) -> Result<T>,
) -> Result<T> {
    let SessionStart {
        starting,
        workload,
        host_names,
        mut holds,
        owner_pid,
    } = start;
    mesh_os::host::raise_file_limit(OPEN_FILES);
    let intercepts = args.intercepts.specs(owner_pid);
    let mut reserved_ports = args.reserve_port.clone();
    reserved_ports.extend(intercepts.iter().filter_map(|spec| spec.port));
    let mesh = match MeshClient::start(options, messages) {
        Ok(mesh) => mesh,
        Err(error) => return finish(holds, Err(error)).await,
    };
    let outcome = Box::pin(async {
        let api = signals.interrupt(mesh.select(workload)).await?;
        if args.kube_api {
            let check = async {
                let checked = Box::pin(check_access(&mesh.client, &api.agent)).await;
                checked.map_err(|why| anyhow!("cannot use --kube-api: {}", clean_message(&why)))
            };
            signals.interrupt(check).await?;
        }
        let session = Session::new(SessionPlan {
            api,
            workload: workload.name.clone(),
            pattern: mesh.pattern(workload),
            isolation: Isolation::select(host_names).await?,
            reserved_ports,
            routes: args.routes.clone(),
            write: args.write,
            wants_kube_api: args.kube_api,
            moved: mesh.moved.clone(),
        })?;
        let listening = holds.listen(session.directory());
        // Other commands can find the session now.
        drop(starting);
        let mut own = OwnSession {
            session,
            mesh: &mesh,
            messages,
        };
        let start = async {
            listening?;
            Box::pin(own.session.start(&intercepts)).await
        };
        if let Err(error) = signals.interrupt(start).await {
            holds.begin_end();
            // The next command repeats a cleanup that fails.
            let _ = own.session.end().await;
            return Err(error);
        }
        let outcome = work(&mut own, signals).await;
        holds.begin_end();
        messages.ended(&own.session.end().await?);
        outcome
    })
    .await;
    mesh.close().await;
    finish(holds, outcome).await
}

/// Reports the outcome of a session to each `exec`.
async fn finish<T>(holds: Holds, outcome: Result<T>) -> Result<T> {
    let failure = outcome.as_ref().err().map(|error| {
        let known = error.downcast_ref::<CliError>();
        SessionFailure {
            message: known.map_or_else(|| format!("{error:#}"), ToString::to_string),
            is_usage: matches!(known, Some(CliError::Usage(_))),
        }
    });
    holds.finish(failure).await;
    outcome
}

/// The signals that end a session, or that `exec` forwards to its command.
pub(super) struct SessionSignals(SelectAll<BoxStream<'static, Signal>>);

impl SessionSignals {
    pub(super) fn new() -> Result<Self> {
        let mut all = SelectAll::new();
        for kind in [
            Signal::SIGHUP,
            Signal::SIGINT,
            Signal::SIGQUIT,
            Signal::SIGTERM,
            Signal::SIGUSR1,
            Signal::SIGUSR2,
        ] {
            if kind == Signal::SIGHUP && !mesh_os::signals::may_handle_hangup() {
                continue;
            }
            let mut received = signal(SignalKind::from_raw(kind as i32))?;
            all.push(
                stream::poll_fn(move |cx| received.poll_recv(cx))
                    .map(move |()| kind)
                    .boxed(),
            );
        }
        Ok(Self(all))
    }

    /// Treats the completion of `event` as SIGHUP.
    pub(super) fn hang_up_after(&mut self, event: impl Future<Output = ()> + Send + 'static) {
        self.0
            .push(stream::once(event).map(|()| Signal::SIGHUP).boxed());
    }

    pub(super) async fn next(&mut self) -> Signal {
        self.0.select_next_some().await
    }

    pub(super) async fn interrupt<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            result = work => result,
            signal = self.next() => Err(anyhow!("{signal} interrupted the start of the session")),
        }
    }
}
