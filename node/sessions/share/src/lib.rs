//! The agent of `mesh share`, a command that publishes one local port under a URL of a proxy.
//!
//! The command runs an ordinary agent whose sole service is a [`Share`]. Such an agent is called a *share*, and differs
//! in these ways:
//!
//! - It accepts dials only to the service [`SERVICE`], which leads to the shared port.
//! - It gives up if another process of its name is connected, instead of replacing that process.
//! - It reports its URLs and its traffic to the command, as [`ShareEvent`]s (`requests.rs`).
//! - It can speak TLS to the shared port (`tls.rs`), and replace the host in requests (`target_host.rs`).
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod requests;
mod target_host;
mod tls;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::uri::Authority;
use mesh_agent::extension::{Accepted, Relay, Service, SoleService};
use mesh_agent::targets::{DialledAddress, TargetConnection, TargetConnector};
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::rewrite::ListeningPort;
use mesh_io::net::{BoxFuture, Socket, loopback, observed};
use mesh_link::targets::Targets;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::members::CertificateWait;
use mesh_proto::wire::{Dial, Members, Refused};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::requests::RequestLog;
use self::target_host::{HostRelay, ServerOrigin};
pub use self::tls::ShareTls;

/// The name of the only service.
pub const SERVICE: &str = "share";

/// The host of a shared port that may listen on either loopback address.
pub const LOCAL_HOST: &str = "localhost";

/// The settings of a share.
#[derive(Debug)]
pub struct ShareOptions {
    /// Receives the events of the share. Events are dropped while the channel is full.
    pub events: mpsc::Sender<ShareEvent>,
    /// The `Host` that the shared port receives. Without it, requests pass unchanged.
    pub target_host: Option<Authority>,
    /// Set if the shared port speaks HTTPS.
    pub tls: Option<ShareTls>,
    /// Replaces the id by which proxies distinguish the processes of one agent. No other running process may have it.
    ///
    /// Proxies refuse a share whose name is connected with another id. The command therefore reuses an id, so that it
    /// can start again while the proxies still have the connections of its killed process.
    pub instance: Option<[u8; 16]>,
}

/// An event of a share.
#[derive(Debug)]
pub enum ShareEvent {
    /// The URLs at one proxy. Each proxy repeats them from time to time.
    Urls(Vec<String>),
    /// A proxy has a further URL, which has no certificate yet.
    NoCertificate(CertificateWait),
    /// A proxy refused the share, because another process of its name is connected.
    NameInUse,
    /// The agent could not connect to the shared port, for this reason.
    Unreachable(String),
    /// An HTTP/1 request has received the head of its response, or its connection has ended.
    Request {
        /// The method and the path, without the query, in printable characters.
        request: String,
        status: Option<u16>,
        duration: Duration,
    },
    /// A connection of another protocol has ended.
    Connection {
        received_bytes: u64,
        sent_bytes: u64,
        duration: Duration,
    },
}

/// The service of a share.
///
/// For each dial, the agent calls [`Relay::connect`], and then forwards to that connection as to any other target.
#[derive(Debug)]
pub struct Share {
    port: Arc<SharedPort>,
    /// Set when a proxy has refused the name. The command then exits.
    is_refused: AtomicBool,
}

impl Share {
    pub fn new(options: ShareOptions) -> Self {
        let port = SharedPort {
            options,
            half_closed: HalfClosedClients::default(),
        };
        Self {
            port: Arc::new(port),
            is_refused: AtomicBool::new(false),
        }
    }

    /// Wraps `socket`, a connection to `target`, so that it reports its traffic. With TLS or `target_host`, it also
    /// puts a relay in front of the socket, which rewrites hosts and redirects.
    fn wrap(
        &self,
        connector: &Arc<TargetConnector>,
        target: &Target,
        socket: Box<dyn Socket>,
    ) -> TargetConnection {
        let options = &self.port.options;
        let has_tls = options.tls.is_some();
        let TargetConnection { socket, relay } = if has_tls || options.target_host.is_some() {
            let server = ServerOrigin {
                scheme: if has_tls { "https" } else { "http" },
                host: options.target_host.clone(),
                port: socket.peer_addr().map_or(ListeningPort::Unknown, |peer| {
                    ListeningPort::Known(peer.port())
                }),
            };
            // `before` returns a new socket, which leads through the relay to `socket`.
            HostRelay {
                port: self.port.clone(),
                connector: connector.clone(),
                target: target.clone(),
                server,
            }
            .before(socket)
        } else {
            socket.into()
        };

        let socket = observed::observe(socket, RequestLog::new(options.events.clone()));
        TargetConnection { socket, relay }
    }
}

impl Service for Share {
    fn offers(&self, target: &Target) -> bool {
        matches!(target, Target::Service(name) if name.as_str() == SERVICE)
    }

    fn accept(&self, _: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        Ok(Some(Accepted::Relay(self)))
    }
}

impl Relay for Share {
    fn connect<'a>(
        &'a self,
        connector: &'a Arc<TargetConnector>,
        target: &'a Target,
        started: Instant,
        deadline: Duration,
        dialled: &'a mut Option<DialledAddress>,
    ) -> BoxFuture<'a, Result<TargetConnection, Refused>> {
        Box::pin(async move {
            let socket = self
                .port
                .connect(connector, target, started, deadline, dialled)
                .await?;
            Ok(self.wrap(connector, target, socket))
        })
    }
}

impl SoleService for Share {
    fn instance(&self) -> Option<[u8; 16]> {
        self.port.options.instance
    }

    fn refusal(&self, target: &Target) -> Refused {
        let message =
            format!("this agent is a share, which does not allow {target}; dial service:{SERVICE}");
        Refused::new(Reason::NotAllowed, &message)
    }

    fn on_members(&self, members: &Members) {
        if let Some(wait) = members.certificate_wait() {
            self.port.report(ShareEvent::NoCertificate(wait));
        }
        self.port.report(ShareEvent::Urls(members.share_urls()));
    }

    fn on_name_in_use(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
        self.port.report(ShareEvent::NameInUse);
    }

    fn has_given_up(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }
}

/// The state that all connections to the shared port use.
#[derive(Debug)]
struct SharedPort {
    options: ShareOptions,
    half_closed: HalfClosedClients,
}

impl SharedPort {
    /// Like [`TargetConnector::connect`], with TLS if the port speaks HTTPS. Reports a failure to the command.
    async fn connect(
        &self,
        connector: &TargetConnector,
        target: &Target,
        started: Instant,
        deadline: Duration,
        dialled: &mut Option<DialledAddress>,
    ) -> Result<Box<dyn Socket>, Refused> {
        let open = async move |targets: &Targets<'_>, target: &Target, until: Instant| {
            let socket = open_port(targets, target, until).await?;
            match &self.options.tls {
                Some(tls) => tls.connect(socket).await,
                None => Ok(socket),
            }
        };
        connector
            .connect_with(target, started, deadline, dialled, open)
            .await
            .inspect_err(|refused| self.report(ShareEvent::Unreachable(refused.message.clone())))
    }

    /// Sends an event to the command, and drops it if the channel is full.
    fn report(&self, event: ShareEvent) {
        let _ = self.options.events.try_send(event);
    }
}

/// Opens the connection to the shared port. For a share, `localhost` means both `127.0.0.1` and `::1`, as it does for
/// browsers.
async fn open_port(
    targets: &Targets<'_>,
    target: &Target,
    until: Instant,
) -> Result<Box<dyn Socket>, Refused> {
    if let Target::Host { host, port } = targets.resolve_service(IpProtocol::Tcp, target)?
        && host.as_str() == LOCAL_HOST
    {
        let attempt = |address| async move {
            targets
                .connect(&Target::Address(address), until)
                .await
                .map_err(Refused::from)
        };
        return loopback::connect(*port, attempt).await;
    }
    Ok(targets.connect(target, until).await?)
}
