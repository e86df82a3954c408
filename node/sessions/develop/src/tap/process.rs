//! The loop of a tap. It runs on one thread, so a tap that hangs also stops renewing its redirects.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::live::Live;
use mesh_io::net::{Listener, Network as _, SystemNetwork};
use mesh_io::ports::ephemeral_ports;
use mesh_io::tasks::Tasks;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::agents::{Channels, RemoteSession};
use super::load::{self, Load};
use super::reconcile::Reconciler;
use super::routes::Routes;
use super::{connection, redirect};
use crate::intercepts::split::Copies;

/// The socket for `mesh tap connect`, in the working directory.
pub const SOCKET: &str = "mesh-tap.sock";

/// The most connections. A tap ends its redirects much earlier, so this only limits those that are on their way.
const CONNECTIONS_MAX: usize = 16_384;

/// The most channels. An agent has one for each intercepted port of a Service.
const CHANNELS_MAX: usize = 64;

/// The memory for all waiting copies, in bytes. It counts against the limit of the pod.
const COPIES_BYTES_MAX: usize = 8 << 20;

/// The pause after a failed accept, such as for a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The state that the connections of a tap share.
pub(super) struct Tap {
    /// The ports for which an agent has a channel.
    pub(super) routes: Live<Routes<RemoteSession>>,
    pub(super) copies: Copies,
    pub(super) half_closed: HalfClosedClients,
    /// Cancelled when the pod ends and the application has closed its ports.
    pub(super) closing: CancellationToken,
    pub(super) channels: Arc<Channels>,
    connections: TaskTracker,
    /// As of the last renewal of the redirects.
    pub(super) last_load: Mutex<Load>,
}

impl Tap {
    pub(super) fn load(&self) -> Load {
        let (last, connections) = (*self.last_load.lock(), self.connections.len());
        Load {
            connections,
            memory_bytes: load::memory_bytes(connections),
            ..last
        }
    }

    /// Has the redirects checked before their next renewal.
    pub(super) fn look_again(&self) {
        self.channels.changed.notify_one();
    }
}

/// Runs a tap. After `terminated`, it ends when it has no more work, or soon after the application.
pub async fn run(terminated: CancellationToken) -> io::Result<()> {
    let agents = SystemNetwork.listen_unix(Path::new(SOCKET))?;
    let clients = TcpListener::from_std(redirect::listen()?)?;
    let cut = CancellationToken::new();
    let _cut = cut.clone().drop_guard();
    let tap = Arc::new(Tap {
        routes: Live::new(Routes::new()),
        copies: Copies::new(cut.clone(), COPIES_BYTES_MAX),
        half_closed: HalfClosedClients::default(),
        closing: CancellationToken::new(),
        channels: Arc::default(),
        connections: TaskTracker::new(),
        last_load: Mutex::new(Load {
            connections: 0,
            memory_bytes: 0,
            pod_memory_bytes: None,
            used_ports: 0,
            local_ports: ephemeral_ports().count(),
        }),
    });
    let reconciler = Reconciler::new(&tap, clients.local_addr()?.port());
    tokio::select! {
        () = reconciler.maintain(&terminated) => {}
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
        let accepted = tokio::select! {
            biased;
            () = connections.reap() => continue,
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let has_room = tap.load().excess().is_none();
                if !has_room {
                    tap.look_again();
                }
                let serving = connection::serve(tap.clone(), stream, peer, has_room);
                connections.spawn(tap.connections.track_future(serving));
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}
