//! The timers of a connection, and slow timers for a single one.
//!
//! QUIC applies the smaller idle timeout of both sides, and a server chooses its own before it reads the handshake. So a
//! client requests slower timers in the only field that the server knows by then: the first connection id.

use std::sync::Arc;
use std::time::Duration;

use quinn::{ClientConfig, ConnectionId};

use crate::random::Random;

/// A request has these random bytes, the mark, and the seconds of both timers as big-endian u16.
const RANDOM_BYTES: usize = 12;
const MARK: &[u8; 4] = b"slow";

/// Returns the keepalive interval of a server whose client has this one.
///
/// Each packet restarts the timers of both sides. With equal intervals, they would expire together, and both sides would
/// send keepalives. The server therefore waits longer, and only acknowledges those of the client.
#[must_use]
pub fn server_keepalive(client: Duration) -> Duration {
    client * 9 / 8
}

/// The timers of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// The interval of keepalives.
    pub keepalive: Duration,
    /// The time without a packet after which the connection is lost.
    pub idle_timeout: Duration,
}

impl Timers {
    /// Makes the connections of `client` request these timers.
    pub fn request(self, client: &mut ClientConfig, random: &Random) {
        let random = random.clone();
        client.initial_dst_cid_provider(Arc::new(move || self.encode(random.bytes())));
    }

    fn encode(self, random: [u8; RANDOM_BYTES]) -> ConnectionId {
        let seconds = |time: Duration| u16::try_from(time.as_secs()).unwrap_or(u16::MAX);
        let timers = [self.keepalive, self.idle_timeout].map(|time| seconds(time).to_be_bytes());
        ConnectionId::new(&[&random[..], MARK, timers.as_flattened()].concat())
    }

    /// Returns the timers for a client with this first id, if they are slower than these of the server.
    pub(crate) fn grant(self, id: &[u8], idle_timeout_max: Duration) -> Option<Self> {
        let request = id.get(RANDOM_BYTES..)?.strip_prefix(MARK)?;
        let (&[keepalive, idle_timeout], []) = request.as_chunks() else {
            return None;
        };
        let time = |bytes| Duration::from_secs(u16::from_be_bytes(bytes).into());
        let idle_timeout = time(idle_timeout).min(idle_timeout_max);
        let keepalive = server_keepalive(time(keepalive))
            .min(idle_timeout / 2)
            .max(self.keepalive);
        (idle_timeout > self.idle_timeout).then_some(Self {
            keepalive,
            idle_timeout,
        })
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    quic_timers,
    [
        b"0123456789abslow\0\x3c\0\xb4",
        b"0123456789abslow\0\0\xff\xff"
    ],
    |data: &[u8]| {
        let [keepalive, idle_timeout, max] = [5, 15, 600].map(Duration::from_secs);
        let own = Timers {
            keepalive,
            idle_timeout,
        };
        if let Some(granted) = own.grant(data, max) {
            assert!((idle_timeout..=max).contains(&granted.idle_timeout));
            assert!((keepalive..granted.idle_timeout).contains(&granted.keepalive));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn timers((keepalive, idle_timeout): (u64, u64)) -> Timers {
        Timers {
            keepalive: Duration::from_secs(keepalive),
            idle_timeout: Duration::from_secs(idle_timeout),
        }
    }

    #[test]
    fn a_request_is_granted_between_the_own_timers_and_the_bound() {
        let (own, bound) = (timers((5, 15)), Duration::from_mins(10));
        for (requested, granted) in [
            ((64, 180), Some((72, 180))),
            ((600, 3_600), Some((300, 600))),
            ((0, 60), Some((5, 60))),
            ((6, 15), None),
        ] {
            let id = timers(requested).encode([7; RANDOM_BYTES]);
            assert_eq!(own.grant(&id, bound), granted.map(timers));
        }
        for bytes in [8, 16, 20] {
            assert_eq!(own.grant(&vec![7; bytes], bound), None);
        }
    }
}
