//! Limits the rate of handshakes and the number of QUIC connections, so that no client can exhaust the proxy.
//!
//! [`QuicAcceptor`](super::accept::QuicAcceptor) checks these limits for each new connection:
//!
//! | limit | applies to | checked by |
//! |---|---|---|
//! | `quic.handshakes_per_second` | UDP clients whose address is not validated | [`Admission::allows_handshake`] |
//! | `quic.connections_max` | all connections together | [`Admission::try_connect`] |
//! | `quic.connections_per_identity` | the connections of one agent, user or proxy | [`Admission::enter`] |

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use certs::{Enrolment, Identity, Kind};
use governor::Quota;
use mesh_config::QuicConfig;
use mesh_proto::name::Cluster;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::context::rate::{Limiter, limiter};
use crate::log_target;

/// A proxy counts as overloaded for this time after a client has waited too long for its handshake.
const OVERLOAD_TIME: Duration = Duration::from_secs(1);

/// An overload is logged again after this time without one.
const OVERLOAD_PAUSE: Duration = Duration::from_mins(1);

/// The divisor of `quic.connections_max` for clients that need many connections. One user gets one eighth by default.
/// So do all machines together that share an *enrolment file*, a credential to request a first certificate.
const SHARE: usize = 8;

/// The most connections of a denied identity that wait for their first stream. Further ones are closed at once.
const DENIED_MAX: usize = 4;

/// Limits the handshakes of one transport. [`Admission`] has one for UDP, and the WebSocket listener has its own.
#[derive(Debug)]
pub(crate) struct HandshakeRate(Limiter);

impl HandshakeRate {
    pub(crate) fn new(per_second: u32) -> Self {
        let per_second = NonZeroU32::new(per_second).unwrap_or(NonZeroU32::MIN);
        Self(limiter(Quota::per_second(per_second)))
    }

    /// Waits until the rate allows a handshake, and counts it. The WebSocket listener delays its clients in this way.
    pub(crate) async fn wait(&self) {
        while let Err(denied) = self.0.check() {
            tokio::time::sleep_until(denied.earliest_possible().into()).await;
        }
    }
}

/// The limits of the listener, shared by all endpoints. They are read from the config once, at the start.
///
/// A connection holds two guards while it is open: the permit of [`Self::try_connect`], and, once its certificate is
/// known, the [`IdentitySlot`] of [`Self::enter`].
#[derive(Debug)]
pub(crate) struct Admission {
    rate: HandshakeRate,
    pub(crate) connections_max: usize,
    /// Has a permit for each further connection that may be opened.
    live: Arc<Semaphore>,
    per_identity_max: usize,
    per_user_max: usize,
    /// The number of [`IdentitySlot`]s with each key. The last slot of a key removes its entry.
    by_identity: Mutex<HashMap<String, usize>>,
    /// When a client last waited too long for its handshake.
    overloaded_at: Mutex<Option<Instant>>,
}

/// Counts a connection of an identity until dropped.
pub(crate) struct IdentitySlot<'a> {
    admission: &'a Admission,
    key: String,
}

impl Admission {
    /// `is_limit_unset` means that the config does not set `quic.connections_per_identity`.
    pub(crate) fn new(config: &QuicConfig, is_limit_unset: bool) -> Self {
        let connections_max = config.connections_max as usize;
        Self {
            rate: HandshakeRate::new(config.handshakes_per_second),
            connections_max,
            live: Arc::new(Semaphore::new(connections_max)),
            per_identity_max: config.connections_per_identity as usize,
            per_user_max: per_user_max(config, is_limit_unset),
            by_identity: Mutex::default(),
            overloaded_at: Mutex::default(),
        }
    }

    /// Counts a handshake. Returns `false` above `quic.handshakes_per_second`, and the caller then answers with a QUIC
    /// Retry.
    pub(crate) fn allows_handshake(&self) -> bool {
        self.rate.0.check().is_ok()
    }

    /// Records that a client is refused because it has waited too long for its handshake.
    pub(crate) fn record_overload(&self) {
        let previous = self.overloaded_at.lock().replace(Instant::now());
        if previous.is_none_or(|at| at.elapsed() > OVERLOAD_PAUSE) {
            tracing::warn!(
                target: log_target::PROXY,
                "refusing some new connections, because more arrive than this proxy has CPU time for; their clients will try again"
            );
        }
    }

    /// Whether the proxy is below `quic.connections_max`, and is not overloaded. Clients that it refuses over UDP must
    /// not get in over WebSocket, which costs more.
    pub(crate) fn has_capacity(&self) -> bool {
        let overloaded_at = *self.overloaded_at.lock();
        self.live.available_permits() > 0
            && overloaded_at.is_none_or(|at| at.elapsed() >= OVERLOAD_TIME)
    }

    /// Counts a connection while the permit exists. Returns `None` at the limit.
    pub(crate) fn try_connect(&self) -> Option<OwnedSemaphorePermit> {
        self.live.clone().try_acquire_owned().ok()
    }

    /// Counts one more connection of `identity`. Returns `None` at the limit. All proxies of another cluster than `own`
    /// count as one identity, because that cluster decides their number and names.
    pub(crate) fn enter(&self, identity: &Identity, own: &Cluster) -> Option<IdentitySlot<'_>> {
        self.count(key_of(identity, own), self.limit_of(identity))
    }

    /// Like [`Self::enter`], for a denied certificate. A thief takes no room from its replacement, nor from the denied
    /// agents that have yet to learn of a revoked proxy.
    pub(crate) fn enter_denied(
        &self,
        identity: &Identity,
        own: &Cluster,
    ) -> Option<IdentitySlot<'_>> {
        self.count(format!("denied {}", key_of(identity, own)), DENIED_MAX)
    }

    /// The most connections of `identity`.
    pub(crate) fn limit_of(&self, identity: &Identity) -> usize {
        if identity.kind == Kind::User {
            self.per_user_max
        } else {
            self.per_identity_max
        }
    }

    /// Like [`Self::enter`], for the machines that share an enrolment file, with which they request their first
    /// certificate.
    pub(crate) fn enter_enrolling(&self, enrolment: &Enrolment) -> Option<IdentitySlot<'_>> {
        let key = format!("enrol:{:x?}", enrolment.serial);
        self.count(key, self.connections_max.div_ceil(SHARE))
    }

    /// Counts one more connection under `key`. Returns `None` if `key` already has `limit` connections.
    fn count(&self, key: String, limit: usize) -> Option<IdentitySlot<'_>> {
        let mut by_identity = self.by_identity();
        let connections = by_identity.entry(key.clone()).or_default();
        if *connections >= limit {
            return None;
        }
        *connections += 1;
        Some(IdentitySlot {
            admission: self,
            key,
        })
    }

    fn by_identity(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.by_identity.lock()
    }
}

impl Drop for IdentitySlot<'_> {
    fn drop(&mut self) {
        let mut by_identity = self.admission.by_identity();
        debug_assert!(by_identity.contains_key(&self.key), "each slot is counted");
        if let Some(connections) = by_identity.get_mut(&self.key) {
            *connections -= 1;
            if *connections == 0 {
                by_identity.remove(&self.key);
            }
        }
    }
}

fn key_of(identity: &Identity, own: &Cluster) -> String {
    if identity.cluster == *own {
        format!("{}:{}", identity.kind.as_str(), identity.name)
    } else {
        format!("cluster:{}", identity.cluster)
    }
}

/// Returns the most connections of one user.
///
/// By default, a user may get more than a node, because each ssh process has a connection of its own, and Ansible keeps
/// one for each host.
fn per_user_max(config: &QuicConfig, is_limit_unset: bool) -> usize {
    let limit = config.connections_per_identity;
    // An embedding program can change the value after it has loaded the file, and that counts as setting the key.
    if is_limit_unset && limit == QuicConfig::default().connections_per_identity {
        (config.connections_max as usize / SHARE).max(limit as usize)
    } else {
        limit as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_or_overloaded_proxy_has_no_capacity() {
        let config = QuicConfig {
            connections_max: 1,
            ..QuicConfig::default()
        };
        let admission = Admission::new(&config, true);

        let connection = admission.try_connect();
        assert!(!admission.has_capacity());
        drop(connection);
        assert!(admission.has_capacity());

        admission.record_overload();
        tokio::time::advance(Duration::from_millis(999)).await;
        assert!(!admission.has_capacity());
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(admission.has_capacity());
    }

    #[test]
    fn users_get_a_share_unless_a_limit_is_set() {
        for (connections_max, connections_per_identity, is_limit_unset, expected) in [
            (20_000, 256, true, 2500),
            (1000, 256, true, 256),
            (20_000, 256, false, 256),
            (20_000, 10, true, 10),
            (20_000, 5000, false, 5000),
        ] {
            let config = QuicConfig {
                connections_max,
                connections_per_identity,
                ..QuicConfig::default()
            };
            assert_eq!(per_user_max(&config, is_limit_unset), expected);
        }
    }
}
