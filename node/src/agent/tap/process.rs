//! The loop of a tap. It runs on one thread, so a tap that hangs also stops renewing its leases.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::agents::{Channels, RemoteSession};
use super::connection;
use super::plan::Status;
use super::redirect::{self, LEASE, Redirect};
use super::routes::{PortRoutes, Routes};
use super::sockets::{self, PodSockets};
use crate::agent::workload::split::Copies;
use crate::http::executor::TrackedExecutor;
use crate::io::live::Live;
use crate::io::net::{Listener, Network as _, SystemNetwork};
use crate::io::tasks::Tasks;

/// The socket for `mesh tap connect`, in the working directory.
pub(crate) const SOCKET: &str = "mesh-tap.sock";

/// With this many connections, the tap drops its leases, so that further ones go to the application. It accepts
/// those that are on their way, up to twice the number.
const CONNECTIONS_MAX: usize = 2048;

/// The most channels. An agent has one for each intercepted port of a Service.
const CHANNELS_MAX: usize = 64;

/// The memory for all waiting copies, in bytes. It counts against the limit of the pod.
const COPIES_BYTES_MAX: usize = 8 << 20;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(LEASE.as_secs() / 3);

/// The pause after a failed accept, such as for a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The state that the connections of a tap share.
pub(super) struct Tap {
    /// Only ports with an intercept.
    pub(super) routes: Live<Routes<RemoteSession>>,
    pub(super) copies: Copies,
    /// Cancelled when the pod ends and the application has closed its ports.
    pub(super) closing: CancellationToken,
    channels: Arc<Channels>,
    connections: TaskTracker,
}

/// Runs a tap. After `terminated`, it ends as soon as it redirects no port and has no client.
pub(crate) async fn run(terminated: CancellationToken) -> io::Result<()> {
    let agents = SystemNetwork.listen_unix(Path::new(SOCKET))?;
    let clients = TcpListener::from_std(redirect::listen()?)?;
    let cut = CancellationToken::new();
    let _cut = cut.clone().drop_guard();
    let tap = Arc::new(Tap {
        routes: Live::new(Routes::new()),
        copies: Copies::new(cut.clone(), COPIES_BYTES_MAX),
        closing: CancellationToken::new(),
        channels: Arc::default(),
        connections: TaskTracker::new(),
    });
    let leases = Leases {
        tap: &tap,
        port: clients.local_addr()?.port(),
        gateways: sockets::gateways(),
        redirect: None,
        used: BTreeSet::new(),
    };
    tokio::select! {
        () = leases.maintain(&terminated) => {}
        () = accept_agents(&tap, &*agents, TrackedExecutor::new(cut)) => {}
        () = accept_clients(&tap, &clients) => {}
    }
    Ok(())
}

async fn accept_agents(tap: &Tap, listener: &dyn Listener, streams: TrackedExecutor) {
    let mut channels = Tasks::new("channel to an agent");
    for number in 0.. {
        tokio::select! {
            biased;
            () = channels.reap() => {}
            accepted = listener.accept(), if channels.len() < CHANNELS_MAX => match accepted {
                Ok(socket) => channels.spawn(tap.channels.clone().serve(number, socket, streams.clone())),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}

async fn accept_clients(tap: &Arc<Tap>, listener: &TcpListener) {
    let mut connections = Tasks::new("connection to the tap");
    loop {
        tokio::select! {
            biased;
            () = connections.reap() => {}
            accepted = listener.accept(), if connections.len() < 2 * CONNECTIONS_MAX => match accepted {
                Ok((stream, peer)) => {
                    connections.spawn(tap.connections.track_future(connection::serve(tap.clone(), stream, peer)));
                }
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}

/// Keeps the kernel's rules equal to the plans.
struct Leases<'a> {
    tap: &'a Tap,
    /// That of the tap's listener.
    port: u16,
    gateways: Vec<IpAddr>,
    /// Kept also without a lease, because open connections depend on its translation of addresses.
    redirect: Option<Redirect>,
    /// The ports that `redirect` has had.
    used: BTreeSet<u16>,
}

impl Leases<'_> {
    async fn maintain(mut self, terminated: &CancellationToken) {
        let mut was_unused = false;
        loop {
            let sockets = self.read_sockets().await;
            let is_unused = self.renew(&sockets);
            let is_ending = terminated.is_cancelled();
            // A single look may be from before the leases were dropped.
            if is_ending && (self.redirect.is_none() || (is_unused && was_unused)) {
                return;
            }
            if is_ending && sockets.is_ok_and(|sockets| sockets.listening.is_disjoint(&self.used)) {
                self.tap.closing.cancel();
            }
            was_unused = is_unused;
            let has_work = is_ending || !self.tap.routes.now().is_empty();
            tokio::select! {
                biased;
                () = self.tap.channels.changed.notified() => {}
                () = terminated.cancelled(), if !has_work => {}
                () = sleep(RENEWAL_INTERVAL), if has_work => {}
            }
        }
    }

    async fn read_sockets(&self) -> io::Result<PodSockets> {
        let port = self.port;
        #[expect(clippy::disallowed_methods, reason = "the list of a busy pod is long")]
        tokio::task::spawn_blocking(move || PodSockets::read(port)).await?
    }

    /// Applies the plans, and reports to their agents. Returns whether the kernel's rules serve nothing.
    fn renew(&mut self, sockets: &io::Result<PodSockets>) -> bool {
        let (mut routes, mut statuses) = (Routes::new(), Vec::new());
        for (channel, plan) in self.tap.channels.newest_first() {
            let mut status = Status::default();
            if !plan.intercepts.is_empty() {
                let session = |index: usize| RemoteSession {
                    channel: channel.clone(),
                    id: plan.intercepts[index].0,
                    query: Arc::new(plan.intercepts[index].1.clone()),
                };
                let of_port = routes
                    .entry(plan.port)
                    .or_insert_with(|| PortRoutes::new(&plan, &self.gateways));
                if !of_port.add(&plan, session) {
                    status.problem = Some(
                        "another --all takes the same requests, through another Service or agent"
                            .into(),
                    );
                }
                status.intercepts = plan.intercepts.iter().map(|(id, _)| *id).collect();
            }
            statuses.push((channel, plan.port, status));
        }
        let (none, has_room) = (
            PodSockets::default(),
            self.tap.connections.len() < CONNECTIONS_MAX,
        );
        let known = sockets.as_ref().unwrap_or(&none);
        // Otherwise the tap would answer a probe of the port in place of a dead application.
        let mut ports: BTreeSet<u16> = routes.keys().copied().collect();
        ports.retain(|port| has_room && known.listening.contains(port));
        self.tap.routes.replace(routes);
        let leased = self.lease(&ports);
        let failure = sockets.as_ref().err().or(leased.as_ref().err());
        for (channel, port, mut status) in statuses {
            status.earlier = known.direct.get(&port).copied().unwrap_or(0);
            status.failure = failure.map(ToString::to_string);
            if !has_room {
                status.problem = Some(format!(
                    "the tap has {CONNECTIONS_MAX} connections, and leaves further ones to the application"
                ));
            } else if !known.listening.contains(&port) {
                status.problem = Some(format!("the application does not listen on port {port}"));
            }
            channel
                .status
                .send_if_modified(|last| std::mem::replace(last, status.clone()) != status);
        }
        ports.is_empty() && !known.has_clients && self.tap.connections.is_empty()
    }

    fn lease(&mut self, ports: &BTreeSet<u16>) -> io::Result<()> {
        self.used.extend(ports);
        match &mut self.redirect {
            Some(redirect) => redirect.lease(ports),
            None if ports.is_empty() => Ok(()),
            None => self.redirect.insert(Redirect::new(self.port)?).lease(ports),
        }
    }
}
