//! The agent of `mesh share`, a command that publishes one local port under a URL of a proxy.
//!
//! The command runs an ordinary agent with [`ShareOptions`]. Such an agent is called a *share*, and differs in these
//! ways:
//!
//! - It accepts dials only to the service [`SERVICE`], which leads to the shared port.
//! - It gives up if another process of its name is connected, instead of replacing that process.
//! - It reports its URLs and its traffic to the command, as [`ShareEvent`]s.
//! - It can speak TLS to the shared port (`share/tls.rs`), and replace the host in requests (`share/target_host.rs`).

mod requests;
mod target_host;
mod tls;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::uri::Authority;
use mesh_io::http::rewrite::ListeningPort;
use mesh_io::net::{Socket, loopback, observed};
use mesh_link::targets::Targets;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::members::CertificateWait;
use mesh_proto::wire::{Members, Refused};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::requests::RequestLog;
use self::target_host::{HostRelay, ServerOrigin};
pub use self::tls::ShareTls;
use super::ServeContext;
use super::targets::TargetConnection;

/// The name of the only service.
pub const SERVICE: &str = "share";

/// The host of a shared port that may listen on either loopback address.
pub const LOCAL_HOST: &str = "localhost";

/// The settings that make an agent a share.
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

/// The behaviour of a share. Every agent has this state, but without options it changes nothing.
///
/// A dial (a request of a proxy for a stream) calls [`Self::check`], [`Self::connect`] and [`Self::wrap`], in this
/// order. [`Self::members`], [`Self::name_in_use`] and [`Self::unreachable`] are not getters: they handle events, and
/// pass them on to the command.
#[derive(Debug)]
pub(super) struct ShareState {
    options: Option<ShareOptions>,
    is_refused: AtomicBool,
}

impl ShareState {
    pub(super) fn new(options: Option<ShareOptions>) -> Self {
        Self {
            options,
            is_refused: AtomicBool::new(false),
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.options.is_some()
    }

    /// Reports the share's URLs, which a proxy sends along with the members of its cluster.
    pub(super) fn members(&self, members: &Members) {
        if let Some(wait) = members.certificate_wait() {
            self.report(|| ShareEvent::NoCertificate(wait));
        }
        self.report(|| ShareEvent::Urls(members.share_urls()));
    }

    /// Records that a proxy has refused the agent, because another process of its name is connected.
    pub(super) fn name_in_use(&self) {
        // Only a share gives up. In any other agent, the flag stays `false`.
        self.is_refused.store(self.is_enabled(), Ordering::Relaxed);
        self.report(|| ShareEvent::NameInUse);
    }

    /// Whether this is a share whose name a proxy has refused. The command then exits.
    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Reports that a connection to the shared port has failed.
    pub(super) fn unreachable(&self, refused: &Refused) {
        self.report(|| ShareEvent::Unreachable(refused.message.clone()));
    }

    /// Refuses all targets except the shared service.
    pub(super) fn check(&self, target: &Target) -> Result<(), Refused> {
        if !self.is_enabled() || matches!(target, Target::Service(name) if name.as_str() == SERVICE)
        {
            return Ok(());
        }
        let message =
            format!("this agent is a share, which does not allow {target}; dial service:{SERVICE}");
        Err(Refused::new(Reason::NotAllowed, &message))
    }

    /// Connects to a target, with TLS if that is a shared HTTPS server.
    pub(super) async fn connect(
        &self,
        targets: &Targets<'_>,
        target: &Target,
        until: Instant,
    ) -> Result<Box<dyn Socket>, Refused> {
        let Some(options) = &self.options else {
            return Ok(targets.connect(target, until).await?);
        };
        // Boxed, so that the dials of other agents do not hold its state.
        Box::pin(async move {
            let socket = Self::connect_port(targets, target, until).await?;
            match &options.tls {
                Some(tls) => tls.connect(socket).await,
                None => Ok(socket),
            }
        })
        .await
    }

    /// Opens the connection to the shared port. For a share, `localhost` means both `127.0.0.1` and `::1`, as it does
    /// for browsers.
    async fn connect_port(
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

    /// Wraps `socket`, a connection to `target`, so that it reports its traffic. With TLS or `target_host`, it also
    /// puts a relay in front of the socket, which rewrites hosts and redirects.
    pub(super) fn wrap(
        &self,
        agent: &Arc<ServeContext>,
        target: &Target,
        socket: Box<dyn Socket>,
    ) -> TargetConnection {
        let Some(options) = &self.options else {
            return socket.into();
        };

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
                agent: agent.clone(),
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

    /// Sends an event if this agent is a share, and drops it if the channel is full.
    fn report(&self, event: impl FnOnce() -> ShareEvent) {
        if let Some(options) = &self.options {
            let _ = options.events.try_send(event());
        }
    }
}
