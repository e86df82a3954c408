//! Counts and logs the HTTP/2 requests that h2 rejects as malformed. Most of them have no line in the access log.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_io::http::http2::malformed::Malformed;
use mesh_io::throttle::Throttle;
use mesh_proxy::edge::Ingress;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::log_target;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The limits of one ingress for its lines, indexed by [`Malformed`].
pub(super) struct ResetLog(Mutex<[Throttle; Malformed::ALL.len()]>);

impl ResetLog {
    pub(super) fn new() -> Self {
        Self(Mutex::new(
            Malformed::ALL.map(|_| Throttle::every(LOG_INTERVAL)),
        ))
    }

    pub(super) fn record(&self, ingress: &Ingress, peer: Option<SocketAddr>, part: Malformed) {
        ingress.context.env.metrics.http2_reset(part);
        let Some(suppressed) = self.0.lock()[part as usize].record((), Instant::now()) else {
            return;
        };
        let remedy = match part {
            Malformed::Url => {
                "the client must percent-encode characters such as quotes and angle brackets in its URL, or use HTTP/1.1; if the peer is an HTTP proxy in front, let it use HTTP/1.1"
            }
            Malformed::Other => {
                "add h2=debug to the log level to see the cause; that level also logs queries"
            }
            Malformed::Undecodable => {
                tracing::warn!(
                    target: log_target::INGRESS,
                    listen = %ingress.address,
                    ?peer,
                    reason = part.as_str(),
                    suppressed,
                    remedy = "the usual cause is a URL that is not UTF-8; if the peer is an HTTP proxy in front, let it use HTTP/1.1, so that one visitor cannot end the requests of others",
                    "closed an HTTP/2 connection with all its requests, because one of them could not be decoded"
                );
                return;
            }
        };
        tracing::info!(
            target: log_target::INGRESS,
            listen = %ingress.address,
            ?peer,
            reason = part.as_str(),
            suppressed,
            remedy,
            "reset a malformed HTTP/2 request"
        );
    }
}
