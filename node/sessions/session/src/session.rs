//! Starts a session, applies changes of its workload, and ends it.

mod local;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::OptionFuture;
use mesh_api::workload::{Workload, WorkloadName};
use mesh_io::tasks::{Tasks, or_pending, sleep_until};
use mesh_io::throttle::Throttle;
use tokio::net::UnixListener;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::api::WorkloadApi;
use super::control::{self, ControlRequest, SessionInfo, SessionState};
use super::export::ExportFile;
use super::inspect::{Inspector, OutgoingContext};
use super::intercept::{InterceptContext, InterceptSpec, SessionIntercepts};
use super::isolation::{Isolation, Mode};
use super::kube_api::KubeApi;
use super::namespace::Namespaces;
use super::network::{NetworkPlan, RouteOptions, RouteSelector, SessionNetwork, Sides};
use super::services::LocalServices;
use super::session_files::SessionFiles;
use super::undo_journal::{Change, SessionDir};
use super::updates::{differs_only_in_intercepts, follow};
use super::volume::{SessionVolumes, VolumeContext};

/// The pause after a failed update or accept.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The time in which the last bytes of a command can reach their services.
const FLUSH_GRACE: Duration = Duration::from_secs(2);

const REJECTED: &str =
    "rejected a connection of another user, or one that was closed before its user was known";

/// The least time between two equal warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The most warnings that wait to be shown.
const WARNINGS_MAX: usize = 128;

/// The most files of variables of one session.
const EXPORTS_MAX: usize = 64;

pub struct SessionPlan {
    pub api: WorkloadApi,
    pub workload: WorkloadName,
    /// The pattern that selected the agent, if it has a star.
    pub pattern: Option<String>,
    pub isolation: Isolation,
    /// Ports that stay free for the developer's program.
    pub reserved_ports: Vec<u16>,
    pub routes: RouteOptions,
    /// Whether volumes are writable where the workload permits it.
    pub write: bool,
    /// Whether in-cluster clients reach the Kubernetes API as the user.
    pub wants_kube_api: bool,
    /// Notified when the user's client has moved to another proxy.
    pub moved: Arc<Notify>,
}

/// An event to show to the developer.
pub enum SessionEvent<'a> {
    Changed(&'a SessionState),
    Warning(String),
}

/// A session. Call [`Session::end`] in every case, also if its start has failed or was cancelled.
pub struct Session {
    pub state: SessionState,
    api: WorkloadApi,
    workload: WorkloadName,
    files: SessionFiles,
    directory: SessionDir,
    control: UnixListener,
    services: LocalServices,
    /// Used when the start has created the namespaces.
    network_plan: Option<NetworkPlan>,
    network: Option<SessionNetwork>,
    /// The ports of `--local localhost:PORT`.
    local_ports: Vec<u16>,
    wants_kube_api: bool,
    kube_api: Option<KubeApi>,
    _inspector: Inspector,
    intercepts: SessionIntercepts,
    volumes: SessionVolumes,
    warnings: mpsc::Receiver<String>,
    isolation: Isolation,
    exports: BTreeMap<PathBuf, ExportFile>,
    updates: mpsc::Receiver<Result<Workload>>,
    follower: Tasks,
}

impl Session {
    pub fn new(plan: SessionPlan) -> Result<Self> {
        let SessionPlan {
            api,
            workload,
            pattern,
            isolation,
            reserved_ports,
            routes,
            moved,
            write,
            wants_kube_api,
        } = plan;
        let mode = isolation.mode();
        ensure!(
            mode == Mode::Namespace || routes.remote.is_empty(),
            "--remote needs a network namespace: see `mesh session doctor`, and leave out --names"
        );
        let flag = super::flag::load_or_create(&api.credentials)?;
        let directory = SessionDir::create()?;
        let inspector =
            Inspector::start(&flag, &format!("{}/{workload}", api.agent), &reserved_ports)?;
        let (warn, warnings) = mpsc::channel(WARNINGS_MAX);
        let volumes = SessionVolumes::new(VolumeContext {
            api: api.clone(),
            workload: workload.clone(),
            write,
            moved: moved.clone(),
            warnings: warn.clone(),
        });
        let outgoing = OutgoingContext {
            recorder: inspector.recorder(),
            dialer: api.dialer.clone(),
            agent: api.agent.as_str().parse()?,
            warnings: warn.clone(),
        };
        let local_ports = routes
            .local
            .iter()
            .filter_map(RouteSelector::port)
            .collect();
        let sides = Sides::new(&directory.path);
        let network_plan = (mode == Mode::Namespace).then(|| NetworkPlan {
            api: api.clone(),
            workload: workload.clone(),
            outgoing: outgoing.clone(),
            options: routes,
            sides: sides.clone(),
        });
        let intercepts = SessionIntercepts::new(InterceptContext {
            api: api.clone(),
            workload: workload.service_name()?,
            pattern,
            flag: flag.clone(),
            namespace: network_plan.as_ref().map(|plan| plan.sides.clone()),
            moved: moved.clone(),
            recorder: inspector.recorder(),
            inspector_port: inspector.address().port(),
            warnings: warn,
        });
        let (sender, updates) = mpsc::channel(1);
        let mut follower = Tasks::new("events of a workload");
        follower.spawn(follow(api.clone(), workload.clone(), moved, sender));
        let info = SessionInfo {
            id: directory.id.clone(),
            pid: std::process::id(),
            agent: api.agent.to_string(),
            workload: workload.to_string(),
            identity: api.credentials.identity().to_string(),
            cluster: api.credentials.identity().cluster.clone(),
            certificate: control::fingerprint(&api.credentials),
            isolation: mode,
            services: Vec::new(),
            files: Vec::new(),
            withheld_files: BTreeMap::new(),
            volumes: Vec::new(),
            withheld_volumes: BTreeMap::new(),
            warnings: Vec::new(),
            flag,
            inspector: format!("http://{}", inspector.address()),
            intercepts: Vec::new(),
            agent_intercepts: Vec::new(),
            routing: None,
            kube_api: None,
        };
        Ok(Self {
            state: SessionState {
                info,
                workload: Workload::default(),
                init_pid: None,
            },
            control: control::listen(&directory.path, control::NAME)
                .context("cannot create the socket of the session")?,
            services: LocalServices::new(outgoing, mode, sides, reserved_ports),
            network_plan,
            network: None,
            local_ports,
            wants_kube_api,
            kube_api: None,
            _inspector: inspector,
            intercepts,
            warnings,
            volumes,
            isolation,
            exports: BTreeMap::new(),
            files: SessionFiles::new(api.clone(), workload.clone()),
            api,
            workload,
            directory,
            updates,
            follower,
        })
    }

    pub fn directory(&self) -> &Path {
        &self.directory.path
    }

    /// Fetches the workload, makes its files and services available, and starts the intercepts.
    pub async fn start(&mut self, intercepts: &[InterceptSpec]) -> Result<()> {
        // First, because the workload is on its way meanwhile.
        if self.isolation.mode() == Mode::Namespace {
            let namespaces = Namespaces::create(&self.directory).await?;
            self.state.init_pid = namespaces.init_pid();
            self.isolation = Isolation::Namespace(Box::new(namespaces));
        }
        let first = self.updates.recv().await;
        let first = first.context("cannot fetch the workload")??;
        match self.isolation.mode() {
            Mode::Namespace => {
                let (plan, namespaces) = self
                    .network_plan
                    .take()
                    .zip(self.isolation.namespaces())
                    .context("the session has already started")?;
                self.network = Some(SessionNetwork::start(plan, namespaces).await?);
            }
            Mode::Host => self.directory.record(&Change::HostNames)?,
            Mode::Container => self.directory.record(&Change::HostsBlock)?,
        }
        self.state.workload = self.adapted(first);
        if self.wants_kube_api {
            self.start_kube_api().await?;
        }
        let volumes = self
            .volumes
            .plan(&self.state.workload.volumes, self.state.info.isolation);
        self.update_files().await?;
        if let Some(kube_api) = &self.kube_api {
            kube_api.describe(&mut self.state.info)?;
        }
        self.volumes
            .start(volumes, &self.directory, self.isolation.namespaces())
            .await;
        let ports = intercepts
            .iter()
            .filter_map(|spec| spec.local_port(&self.state.workload));
        self.services.reserved_ports.extend(ports);
        self.update_services().await?;
        self.intercepts
            .start(intercepts, &self.state.workload)
            .await?;
        self.list_intercepts();
        Ok(())
    }

    /// Applies changes and serves other verbs, until one of them closes the session.
    pub async fn run(&mut self, report: impl Fn(SessionEvent<'_>)) -> Result<()> {
        let mut is_closed = false;
        let mut retry_at = None;
        let mut rejections = Throttle::every(WARNING_INTERVAL);
        let mut warnings = Throttle::every(WARNING_INTERVAL);
        let failed = |error| {
            report(SessionEvent::Warning(format!(
                "cannot update the session: {error:#}"
            )));
        };
        while !is_closed {
            tokio::select! {
                error = self.isolation.failure() => return Err(error),
                Some(update) = self.updates.recv() => {
                    self.update_workload(update, &mut retry_at, &report).await.unwrap_or_else(failed);
                }
                () = or_pending(self.network.as_ref().map(SessionNetwork::routes_changed)) => {
                    self.apply(&mut retry_at, &report).await.unwrap_or_else(failed);
                }
                // The first failure was reported.
                () = sleep_until(retry_at) => drop(self.apply(&mut retry_at, &report).await),
                () = self.services.rejected.notified() => if rejections.should_report(()) {
                    report(SessionEvent::Warning(REJECTED.into()));
                },
                Some(text) = self.warnings.recv() => if warnings.should_report(text.clone()) {
                    report(SessionEvent::Warning(text));
                },
                accepted = self.control.accept() => match accepted {
                    Ok((stream, _)) => control::serve(stream, async |request| self.handle(request, &mut is_closed).await).await,
                    Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                },
            }
        }
        Ok(())
    }

    /// Ends the commands and undoes all changes. Returns the files that stay because the developer changed them.
    pub async fn end(mut self) -> Result<Vec<PathBuf>> {
        drop(self.control);
        self.follower.shutdown(Duration::ZERO).await;
        // First, so that no request reaches a program that is shutting down.
        self.intercepts.stop_all().await;
        // Commands may need their services while they shut down.
        super::processes::end_commands(&self.directory.id, self.state.info.isolation).await;
        tokio::join!(
            self.volumes.stop(|_| true),
            self.services.shutdown(FLUSH_GRACE),
            self.intercepts.shutdown(FLUSH_GRACE),
            OptionFuture::from(self.network.map(|network| network.shutdown(FLUSH_GRACE)))
        );
        let ended = self.isolation.end(&self.directory.id).await;
        // Its locks would keep the directories.
        drop(self.files);
        ended.and(self.directory.undo().await)
    }

    async fn update_workload(
        &mut self,
        update: Result<Workload>,
        retry_at: &mut Option<Instant>,
        report: &impl Fn(SessionEvent<'_>),
    ) -> Result<()> {
        let workload = self.adapted(update?);
        if differs_only_in_intercepts(&workload, &self.state.workload) {
            self.state.workload = workload;
            return Ok(());
        }
        for file in self.exports.values() {
            for text in file.new_warnings(&self.state.workload, &workload) {
                report(SessionEvent::Warning(text));
            }
        }
        self.state.workload = workload;
        self.apply(retry_at, report).await
    }

    async fn handle(
        &mut self,
        request: ControlRequest,
        is_closed: &mut bool,
    ) -> Result<SessionState> {
        match request {
            // A command may start next, and connect to a port that its debugger has just opened.
            ControlRequest::Status => {
                OptionFuture::from(self.network.as_ref().map(SessionNetwork::refresh)).await;
            }
            ControlRequest::Close => *is_closed = true,
            ControlRequest::Intercept(specs) => {
                self.intercepts.start(&specs, &self.state.workload).await?;
            }
            ControlRequest::StopIntercepts(specs) => self.intercepts.stop(&specs).await,
            ControlRequest::Mount(volume) => {
                ensure!(
                    !self
                        .exports
                        .keys()
                        .any(|file| file.starts_with(&volume.path)),
                    "the session writes variables to a file in {}: choose another directory",
                    volume.path.display()
                );
                self.volumes.add(volume, &self.directory).await?;
            }
            ControlRequest::Unmount(path) => {
                self.volumes
                    .stop(|volume| volume.outside && volume.path == path)
                    .await;
            }
            ControlRequest::Export(file) => {
                self.volumes.ensure_not_mounted(&file.path)?;
                if !self.exports.contains_key(&file.path) {
                    ensure!(
                        self.exports.len() < EXPORTS_MAX,
                        "a session writes at most {EXPORTS_MAX} files: reuse one"
                    );
                    self.directory
                        .record(&Change::VariablesFile(file.path.clone()))?;
                }
                file.write(&self.state.workload)?;
                self.exports.insert(file.path.clone(), file);
            }
        }
        self.list_intercepts();
        let mut state = self.state.clone();
        // The authority may have been replaced since the start.
        state.info.certificate = control::fingerprint(&self.api.dialer.credentials());
        Ok(state)
    }

    fn list_intercepts(&mut self) {
        self.state.info.volumes = self.volumes.list();
        self.state.info.withheld_volumes = self.volumes.withheld.clone();
        self.state.info.intercepts = self.intercepts.list();
        self.state.info.agent_intercepts = self.state.workload.intercepts.clone();
    }

    /// Applies the current workload. After a failure, sets the time of the next attempt.
    async fn apply(
        &mut self,
        retry_at: &mut Option<Instant>,
        report: &impl Fn(SessionEvent<'_>),
    ) -> Result<()> {
        self.list_intercepts();
        let mut outcome = self.update_services().await;
        for file in self.exports.values() {
            outcome = outcome.and(file.write(&self.state.workload));
        }
        outcome = outcome.and(self.update_files().await);
        *retry_at = outcome.is_err().then(|| Instant::now() + RETRY_PAUSE);
        outcome.map(|()| report(SessionEvent::Changed(&self.state)))
    }
}
