//! The inspector: records the traffic of a session in memory, and shows it on a local page.
//!
//! | file | contents |
//! |---|---|
//! | `recorder.rs`, `outgoing.rs` | relay and record connections; add the flag to outgoing requests |
//! | `undeclared.rs` | recognizes HTTP on ports that declare no protocol |
//! | `recorded.rs` | bodies and sockets that report their bytes |
//! | `store.rs` | the entries and their limits |
//! | `api.rs`, `page/` | the routes and the page |
//! | `view.rs`, `export.rs` | entries as JSON, as `curl` commands and as HAR |
//! | `replay.rs` | repeats a request |

mod api;
mod content;
mod export;
mod outgoing;
mod recorded;
mod recorder;
mod replay;
mod store;
mod undeclared;
mod view;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper::rt::Executor as _;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{Listener, Socket};
use mesh_proto::intercept::Flag;
use tokio_util::sync::{CancellationToken, DropGuard};

pub(super) use self::outgoing::{Destination, Outgoing, OutgoingContext};
pub(super) use self::recorder::{Connect, Direction, Recorder, Route};
use super::listener::OwnerListener;

/// The inspector listens on the first of these ports that is free.
const PORTS: std::ops::RangeInclusive<u16> = 4040..=u16::MAX;

/// The pause after a failed accept, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// The inspector of one session. Dropping it ends its tasks.
pub(super) struct Inspector {
    address: SocketAddr,
    recorder: Recorder,
    _stop: DropGuard,
}

impl Inspector {
    /// Starts to listen. `reserved_ports` are those that the developer's program needs.
    pub(super) fn start(flag: &Flag, workload: &str, reserved_ports: &[u16]) -> Result<Self> {
        let listener = PORTS
            .filter(|port| !reserved_ports.contains(port))
            .map(|port| OwnerListener::bind((Ipv4Addr::LOCALHOST, port).into(), Arc::default()))
            .find(|bound| !matches!(bound, Err(error) if error.kind() == io::ErrorKind::AddrInUse))
            .context("no port is free for the inspector")?
            .context("the inspector cannot listen on 127.0.0.1")?;
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let recorder = Recorder {
            store: Arc::default(),
            flag: flag.clone(),
            executor: TrackedExecutor::new(stop.clone()),
        };
        let routes = api::routes(recorder.clone(), workload);
        recorder.executor.execute(mesh_io::http::serve::serve(
            PageListener(listener),
            routes,
            stop.clone(),
        ));
        Ok(Self {
            address,
            recorder,
            _stop: stop.drop_guard(),
        })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn recorder(&self) -> Recorder {
        self.recorder.clone()
    }
}

struct PageListener(OwnerListener);

impl axum::serve::Listener for PageListener {
    type Io = Box<dyn Socket>;
    type Addr = ();

    async fn accept(&mut self) -> (Self::Io, ()) {
        loop {
            if let Ok(socket) = self.0.accept().await {
                socket.set_reset_on_close(false);
                return (socket, ());
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}
