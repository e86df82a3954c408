//! The QUIC handshake with one address of a proxy: over UDP, over WebSocket, or as a race of both.
//!
//! Some networks block UDP, so QUIC packets can also travel in a WebSocket over TCP. A client cannot tell a blocked
//! path from a proxy that is down, and waiting for a timeout would be slow. So [`Connector::connect`] starts with one
//! transport, and adds the other one after a *head start*. [`mesh_proto::transport_selection`] chooses the order from
//! earlier results, and has two terms for what a firewall does: UDP is *blocked* if a proxy has answered over WebSocket
//! and not over UDP, and flows are *cut* if the handshake passes and later packets are dropped.
//!
//! Only the handshakes race. The caller sends its hello afterwards, so the proxy receives one hello, on the connection
//! that has won.
//!
//! Failures are of three kinds:
//!
//! | failure | meaning |
//! |---|---|
//! | without an answer | a timeout, a closed port, or a local error |
//! | with an [answer](HandshakeError::is_answer) | the proxy or a middlebox has responded, or TLS has failed |
//! | a [rejection](HandshakeError::is_rejection) | the proxy refuses, or a certificate is not trusted |

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_proto::close::CloseCode;
use mesh_proto::transport_selection::PacketTransport::{Udp, WebSocket};
use mesh_proto::transport_selection::UdpState;
use mesh_quic::websocket::{WebSocketEndpoint, client_config};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::websocket::{self, OpenWebSocket, Resumption};
use super::{
    AddressUse, ClientRole, ConnectError, Connector, HandshakeError, WebSocketError, close,
};
use crate::observe::metrics::gauge_value;
use crate::quic::endpoint::{self, EndpointError};
use crate::quic::{ClientConfig, CloseReason, Connection, Endpoint, identity};

/// The shortest time that the UDP handshake still gets once the proxy has answered over TCP.
const SECOND_CHANCE_MIN: Duration = Duration::from_millis(500);

/// The longest time that the UDP handshake still gets once the proxy has answered over TCP.
const SECOND_CHANCE_MAX: Duration = Duration::from_millis(1500);

/// How long a WebSocket is tried after a rejection over UDP, which may come from a firewall. It is short because the
/// rejection usually comes from the proxy, whose TCP port may be filtered.
const AFTER_REJECTION: Duration = Duration::from_secs(3);

/// The first wait after a refused TCP connection. It doubles, as the waits between QUIC's first packets do.
const AFTER_REFUSAL: Duration = Duration::from_secs(1);

/// The time between retries while a connection is *urgent*: resumable streams have lost their connection, and end
/// unless a new one opens soon. It replaces the doubling wait after a refused TCP connection, and it is the interval at
/// which a QUIC handshake sends an extra packet.
const URGENT_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a handshake.
type Handshake = Result<OutgoingConnection, HandshakeError>;

/// A connection whose handshake is complete on this side. The proxy may not have verified this side's certificate yet.
/// If the first stream fails, the cause is therefore in [`Connection::close_reason`].
#[derive(Debug, Clone)]
pub struct OutgoingConnection {
    pub endpoint: Endpoint,
    pub connection: Connection,
    /// Whether the connection uses WebSocket although UDP was tried first.
    pub(super) has_udp_failed: bool,
}

impl Connector<'_> {
    /// Connects over the transports that the config and the address allow, until the deadline.
    ///
    /// If both fail, the error is that of UDP, unless only the WebSocket got an answer, which explains more.
    pub async fn connect(&self, until: Instant) -> Handshake {
        let mut websocket_error = None;
        let handshake = async {
            let allows_udp = self.transports.allows(&self.remote, Udp);
            let allows_websocket = self.transports.allows(&self.remote, WebSocket);
            match (allows_udp, allows_websocket) {
                (true, true) => Box::pin(self.race(&mut websocket_error)).await,
                (true, false) => {
                    if let Some(bytes) = self.trial_bytes() {
                        Box::pin(self.run_trial(bytes, until)).await?;
                    }
                    self.over_udp().await
                }
                (false, true) => self.over_websocket().await,
                (false, false) => Err(WebSocketError::Disabled.into()),
            }
        };

        let result = timeout_at(until, handshake).await;
        let result = result.unwrap_or_else(|_| Err(self.timed_out().into()));
        match (result, websocket_error) {
            (Err(udp), Some(websocket)) if !udp.is_answer() && websocket.is_answer() => {
                Err(websocket)
            }
            (result, _) => result,
        }
    }

    /// Returns how many bytes a trial must send before this handshake, or `None` if no trial is needed.
    ///
    /// Once a firewall has cut UDP flows, a successful handshake no longer proves that UDP works. Before a client
    /// returns from WebSocket to UDP, it therefore makes a *trial* (`trial.rs`): a separate connection that carries
    /// only padding, to see whether the firewall cuts it too.
    ///
    /// A proxy that connects to a *peer*, another proxy of its cluster, makes no trial. It normally connects from its
    /// listening socket, so to a firewall the trial and the real connection would be one and the same flow.
    fn trial_bytes(&self) -> Option<u64> {
        let applies =
            self.remote.usage == AddressUse::ReturnToUdp && !matches!(self.role, ClientRole::Peer);
        self.transports.trial_bytes().filter(|_| applies)
    }

    /// Names the transports that [`Self::connect`] tries, and the protocols that a firewall must allow for them.
    pub fn tried(&self) -> (&'static str, &'static str) {
        let allows_udp = self.transports.allows(&self.remote, Udp);
        let allows_websocket = self.transports.allows(&self.remote, WebSocket);
        match (allows_udp, allows_websocket) {
            (true, true) => ("UDP or WebSocket", "UDP or TCP"),
            (true, false) => ("UDP", "UDP"),
            (false, _) => ("WebSocket", "TCP"),
        }
    }

    /// Runs the handshakes over both transports, one of them with a head start.
    ///
    /// What happens next depends on the handshake that ends first:
    ///
    /// | first result | next step | reason |
    /// |---|---|---|
    /// | UDP connects, but flows are cut | try a new WebSocket for one head start, else keep UDP | UDP would not last |
    /// | either one connects | use it | |
    /// | WebSocket is rejected | wait [`SECOND_CHANCE_MAX`] for UDP | UDP may reach another proxy |
    /// | WebSocket fails otherwise | wait for UDP | only TCP may be closed |
    /// | UDP fails without an answer | wait for WebSocket | UDP may be blocked |
    /// | UDP fails with an answer, and is known to work | fail | the answer is the proxy's |
    /// | UDP fails with an answer otherwise | wait [`AFTER_REJECTION`] for WebSocket | a firewall may have answered |
    ///
    /// The returned error is always that of UDP. The error of the WebSocket is stored in `websocket_error` as soon as
    /// it occurs, because the caller's deadline may drop this future.
    async fn race(&self, websocket_error: &mut Option<HandshakeError>) -> Handshake {
        let plan = self
            .transports
            .plan(self.proxy, self.config.handshake_timeout);
        let mut udp = pin!(self.over_udp());
        let mut websocket = pin!(async {
            let result = if plan.first == Udp {
                self.fall_back().await
            } else {
                self.over_websocket().await
            };
            result.map_err(|error| WebSocketFailure {
                is_rejection: websocket_error.insert(error).is_rejection(),
            })
        });

        // A future does nothing until it is polled, so the second handshake begins only after the head start.
        let first_result = async {
            if plan.first == Udp {
                if let Ok(result) = timeout(plan.head_start, &mut udp).await {
                    return First::Udp(result);
                }
            } else if let Ok(result) = timeout(plan.head_start, &mut websocket).await {
                return First::WebSocket(result);
            }
            tokio::select! {
                biased;
                result = &mut udp => First::Udp(result),
                result = &mut websocket => First::WebSocket(result),
            }
        };

        match first_result.await {
            First::Udp(Ok(outgoing)) if self.transports.is_udp_cut() => {
                // An earlier attempt over TCP may have failed only because the proxy had not started yet. Now it runs.
                let Ok(Ok(other)) = timeout(plan.head_start, Box::pin(self.over_websocket())).await
                else {
                    return Ok(outgoing);
                };
                close(&outgoing.endpoint, CloseCode::Done, "").await;
                Ok(other)
            }
            First::Udp(Ok(outgoing)) | First::WebSocket(Ok(outgoing)) => Ok(outgoing),
            First::WebSocket(Err(failure)) if failure.is_rejection => {
                // Behind a load balancer, UDP may still reach another proxy.
                self.proxy_runs.notify_waiters();
                timeout(SECOND_CHANCE_MAX, udp)
                    .await
                    .unwrap_or_else(|_| Err(self.timed_out().into()))
            }
            First::WebSocket(Err(_)) => udp.await,
            First::Udp(Err(error)) if !error.is_answer() => websocket.await.or(Err(error)),
            First::Udp(Err(error)) if self.transports.udp_state() == UdpState::Working => {
                Err(error)
            }
            First::Udp(Err(error)) => timeout(AFTER_REJECTION, websocket)
                .await
                .ok()
                .and_then(Result::ok)
                .ok_or(error),
        }
    }

    /// The WebSocket's side of a race that began with UDP: opens the WebSocket, gives UDP a second chance, and only
    /// then makes the QUIC handshake in the WebSocket.
    ///
    /// The proxy may have started after the first UDP packets, which QUIC repeats only after seconds. An open WebSocket
    /// shows that the proxy runs now, so the UDP handshake is made to repeat them at once. If it succeeds during the
    /// wait, [`Self::race`] drops this future. There is no second chance if UDP is known to be blocked.
    async fn fall_back(&self) -> Handshake {
        let started = Instant::now();
        let opened = self.open_websocket().await?;

        if !self.transports.is_udp_blocked() {
            let wait = started
                .elapsed()
                .clamp(SECOND_CHANCE_MIN, SECOND_CHANCE_MAX)
                .min(self.config.handshake_timeout / 4);
            self.proxy_runs.notify_waiters();
            tokio::time::sleep(wait).await;
        }

        let outgoing = self.on_websocket(opened).await?;
        Ok(OutgoingConnection {
            has_udp_failed: true,
            ..outgoing
        })
    }

    /// Connects over UDP. The caller must limit the time.
    pub async fn over_udp(&self) -> Handshake {
        let no_address = || EndpointError::Socket(io::ErrorKind::AddrNotAvailable.into());
        let remote = self.remote.udp().ok_or_else(no_address)?;
        let config = self.client_config()?;

        // A proxy may connect to its peers from its listening socket, but an IPv4 socket cannot reach IPv6.
        let can_reach = |local: SocketAddr| local.is_ipv6() || remote.is_ipv4();
        if let Some(listener) = self
            .listener
            .filter(|listener| listener.local_addr().is_ok_and(can_reach))
        {
            return self.shake_hands(listener, config, remote).await;
        }

        let bound = endpoint::outgoing(&self.parts(), remote)?;
        self.transports
            .metrics
            .udp_rcvbuf_bytes
            .set(gauge_value(bound.receive_buffer_bytes));
        let result = self.shake_hands(&bound.endpoint, config, remote).await;
        send_alert(&bound.endpoint, result).await
    }

    /// Connects over WebSocket. The caller must limit the time.
    pub async fn over_websocket(&self) -> Handshake {
        self.on_websocket(self.open_websocket().await?).await
    }

    /// Opens a WebSocket to the proxy, without a QUIC handshake. A refused TCP connection is retried if this is a race
    /// and UDP is known to be blocked.
    async fn open_websocket(&self) -> Result<OpenWebSocket, WebSocketError> {
        let mut wait = AFTER_REFUSAL;
        loop {
            match Box::pin(websocket::open(self.transports, &self.remote, None)).await {
                // The proxy may be restarting. Without a retry, the race would wait for the blocked UDP until its
                // deadline.
                Err(WebSocketError::Io(error))
                    if error.kind() == io::ErrorKind::ConnectionRefused
                        && self.transports.allows(&self.remote, Udp)
                        && self.transports.is_udp_blocked() => {}
                result => return result,
            }
            tokio::time::sleep(wait).await;
            wait = if self.transports.is_urgent() {
                URGENT_INTERVAL
            } else {
                wait * 2
            };
        }
    }

    /// Makes the QUIC handshake inside an open WebSocket.
    ///
    /// If the proxy has issued a token, the QUIC connection can outlive its TCP connection: when the WebSocket breaks
    /// or delivers nothing for half the idle timeout, a new one is opened with that token.
    async fn on_websocket(&self, opened: OpenWebSocket) -> Handshake {
        let OpenWebSocket {
            websocket,
            address,
            token,
        } = opened;
        let runtime = self.parts.network.quic_runtime();
        let random = self.parts.random;
        let carrier = WebSocketEndpoint::new(websocket, address, None, runtime, random)
            .map_err(WebSocketError::Io)?;
        let config = client_config(self.client_config()?, &(&self.config).into());
        let result = self.shake_hands(&carrier.endpoint, config, address).await;
        let outgoing = send_alert(&carrier.endpoint, result).await?;

        if let Some(token) = token {
            let resumption = Arc::new(Resumption {
                transports: self.transports.clone(),
                remote: self.remote.clone(),
                proxy: identity::identity(&outgoing.connection)
                    .map_err(ConnectError::protocol)?
                    .name,
                token,
                timeout: self.config.handshake_timeout / 2,
                replaced: Mutex::default(),
            });
            let silence = self.config.idle_timeout / 2;
            carrier.reconnect_with(&outgoing.connection, silence, move || {
                Box::pin(resumption.clone().reconnect())
            });
        }
        Ok(outgoing)
    }

    /// Makes the QUIC handshake on `endpoint`, for either transport.
    ///
    /// QUIC repeats lost handshake packets at growing intervals. To be faster, this sends an extra packet, whose
    /// acknowledgement causes the repetition: once when the proxy has answered over TCP, and at each
    /// [`URGENT_INTERVAL`] while the connection is urgent.
    async fn shake_hands(
        &self,
        endpoint: &Endpoint,
        config: ClientConfig,
        remote: SocketAddr,
    ) -> Handshake {
        let connecting = endpoint
            .connect_with(config, remote, &self.server_name())
            .map_err(ConnectError::protocol)?;

        let ticks = stream::repeat(URGENT_INTERVAL).then(tokio::time::sleep);
        let urgent = ticks.filter(|()| std::future::ready(self.transports.is_urgent()));
        let triggers = stream::select(stream::once(self.proxy_runs.notified()), urgent);
        Ok(OutgoingConnection {
            connection: connecting
                .established_with_probes(triggers)
                .await
                .map_err(HandshakeError::Closed)?,
            endpoint: endpoint.clone(),
            has_udp_failed: false,
        })
    }
}

/// The handshake that ended first.
enum First {
    Udp(Handshake),
    WebSocket(Result<OutgoingConnection, WebSocketFailure>),
}

/// What [`Connector::race`] needs to know of a failed WebSocket. The error itself has been stored for its caller.
struct WebSocketFailure {
    /// Whether the proxy was reached, and would reject UDP in the same way: see [`HandshakeError::is_rejection`].
    is_rejection: bool,
}

/// Passes `result` on. If this side has aborted the handshake, it first waits until the TLS alert has been sent to the
/// proxy, because the process may exit next.
async fn send_alert(endpoint: &Endpoint, result: Handshake) -> Handshake {
    if let Err(HandshakeError::Closed(error)) = &result
        && matches!(CloseReason::of(error), CloseReason::Aborted(_))
    {
        close(endpoint, CloseCode::Done, "").await;
    }
    result
}
