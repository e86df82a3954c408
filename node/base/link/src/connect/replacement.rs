//! Decides when a client replaces an open connection by a new one to the same proxy.
//!
//! The client connects first. New streams then use the new connection, and the previous one closes after its last
//! stream. If an agent later loses the new connection, the previous one does not take over: its streams continue, but
//! the agent counts as disconnected.

use std::sync::Arc;
use std::time::Duration;

use certs::Credentials;
use mesh_config::secret::digest_of;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use mesh_proto::pool::JitterSource as _;
use mesh_proto::transport_selection::PacketTransport;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Transports, log_return};
use crate::log_target;
use crate::quic::{Connection, identity};

/// The most connections to one proxy, including replaced ones. At the limit, a replacement waits until one has ended.
const CONNECTIONS_MAX: usize = 64;

/// The age before which a connection is not replaced for a certificate, so that wrong reports cannot cause a busy loop.
const AGE_MIN: Duration = Duration::from_secs(1);

/// The waits between attempts. They start short, because a load balancer may lead most attempts to other proxies.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));

/// The number of failed attempts after which the waits grow to the proxy's spread, because all its agents may be failing.
const SPREAD_AFTER_ATTEMPTS: u32 = 4;

/// The number of failed attempts after which a warning is logged.
const WARN_AFTER_ATTEMPTS: u32 = 8;

/// The SHA-256 hash of a certificate.
pub type Fingerprint = [u8; 32];

/// Returns the fingerprint of a node's own certificate.
pub fn fingerprint(credentials: &Credentials) -> Fingerprint {
    credentials
        .chain()
        .first()
        .map_or_else(Fingerprint::default, |leaf| digest_of(leaf))
}

/// Why a connection is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplaceReason {
    /// It uses WebSocket. Only a connection over UDP replaces it.
    ReturnToUdp,
    /// One of its ends has another certificate than in the handshake.
    Certificate,
}

/// The certificates of a connection's handshake, and whether one of them is outdated. Clones share that state.
#[derive(Debug, Clone)]
pub struct HandshakeCertificates {
    own: Fingerprint,
    peer: Option<Fingerprint>,
    since: Instant,
    own_changed: CancellationToken,
    peer_changed: CancellationToken,
}

impl HandshakeCertificates {
    /// `own` is the certificate with which this node has connected.
    pub fn new(own: Fingerprint, connection: &Connection) -> Self {
        Self {
            own,
            peer: identity::certificate(connection).map(|leaf| digest_of(&leaf)),
            since: Instant::now(),
            own_changed: CancellationToken::new(),
            peer_changed: CancellationToken::new(),
        }
    }

    /// Compares the current certificate of this node with that of the handshake.
    pub fn check_own(&self, current: Fingerprint) {
        if current != self.own {
            self.own_changed.cancel();
        }
    }

    /// Compares the certificate that the peer reports with that of the handshake. A report proves nothing: it only
    /// causes a new handshake.
    pub fn check_reported(&self, reported: Option<Fingerprint>) {
        if reported.is_some() && reported != self.peer {
            self.peer_changed.cancel();
        }
    }

    /// Completes when the connection should be replaced: at once for a new certificate of this node, and after `delay`
    /// for one of the peer, which concerns all its clients at the same time.
    pub async fn outdated(&self, delay: impl FnOnce() -> Duration) {
        let peer_changed = async {
            self.peer_changed.cancelled().await;
            tokio::time::sleep(delay()).await;
        };
        self.own_changed.run_until_cancelled(peer_changed).await;
        tokio::time::sleep_until(self.since + AGE_MIN).await;
    }
}

/// Checks that a client with `open` connections to a proxy may open another one.
pub fn check_room(open: usize) -> Result<(), String> {
    if open >= CONNECTIONS_MAX {
        return Err(format!("{open} connections to it still have streams"));
    }
    Ok(())
}

/// Logs that `connection` replaces another one.
pub fn log_replacement(proxy: &NodeName, connection: &Connection, reason: ReplaceReason) {
    match reason {
        ReplaceReason::ReturnToUdp => log_return(proxy, connection),
        ReplaceReason::Certificate => {
            tracing::info!(
                target: log_target::CONNECT, %proxy, remote = %connection.remote_address(),
                "a certificate has changed: new streams use a new connection, open streams continue on the previous one"
            );
        }
    }
}

impl Transports {
    /// Calls `attempt` until it returns the successor of a connection to `proxy`: according to the schedule for UDP if
    /// the connection uses WebSocket, and when `outdated` has completed. `spread` returns the duration over which the
    /// proxy's clients spread their connection attempts.
    pub async fn replace<T, F: Future<Output = Result<T, String>>>(
        self: &Arc<Self>,
        proxy: &NodeName,
        transport: PacketTransport,
        outdated: impl Future<Output = ()>,
        spread: impl Fn() -> Duration,
        attempt: impl Fn(ReplaceReason) -> F,
    ) -> (T, ReplaceReason) {
        // The proxy uses a connection from its hello on, so the success of one attempt must not cancel another.
        let turn = Semaphore::new(1);
        let attempt = |reason| {
            let (turn, attempt) = (&turn, &attempt);
            // Boxed, so that a waiting connection does not hold the memory of an attempt.
            Box::pin(async move {
                let _turn = turn.acquire().await;
                Ok::<_, String>((attempt(reason).await?, reason))
            })
        };
        let for_udp = self.return_to_udp(proxy, || async {
            let result = attempt(ReplaceReason::ReturnToUdp).await;
            result
                .inspect_err(|error| tracing::debug!(target: log_target::CONNECT, %proxy, "cannot return to UDP: {error}"))
                .ok()
        });
        let for_certificate = async {
            outdated.await;
            let mut retry = RETRY;
            loop {
                let error = match attempt(ReplaceReason::Certificate).await {
                    Ok(new) => return new,
                    Err(error) => error,
                };
                let mut wait = retry.next_delay();
                if retry.attempts() >= SPREAD_AFTER_ATTEMPTS {
                    wait = wait.max(spread());
                }
                if retry.attempts() == WARN_AFTER_ATTEMPTS {
                    tracing::warn!(target: log_target::CONNECT, %proxy, "cannot replace a connection after a change of a certificate; keeping it and retrying: {error}");
                } else {
                    tracing::debug!(target: log_target::CONNECT, %proxy, "cannot replace a connection: {error}");
                }
                let jitter = (&**self).up_to(wait / 2);
                tokio::time::sleep(wait / 2 + jitter).await;
            }
        };
        tokio::select! {
            biased;
            new = for_certificate => new,
            new = for_udp, if transport == PacketTransport::WebSocket => new,
        }
    }
}
