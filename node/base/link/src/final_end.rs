//! Ends connections at the final end (`--until`) of the remote side's certificate. Unlike an expiry, it also ends open
//! streams. The other side enforces it, because the holder of a certificate can run any program.

use std::convert::Infallible;

use certs::{Identity, Terms, format_utc};
use mesh_io::clock::WallClock;
use mesh_io::tasks::or_pending;
use mesh_proto::close::CloseCode;
use rustls_pki_types::CertificateDer;

use crate::log_target;
use crate::quic::{CloseReason, Connection, ConnectionError, identity};

/// Completes with the reason when the certificate's final end has passed. Without one, it never completes, and has
/// neither a timer nor an allocation.
pub fn passed(
    certificate: &CertificateDer<'_>,
    clock: &WallClock,
) -> impl Future<Output = String> + use<> {
    or_pending(FinalEnd::of(certificate).map(|end| Box::pin(end.wait(clock.clone()))))
}

/// Closes the connection when the final end of the peer's certificate has passed. Never completes, so that the future
/// beside it in a `select!` handles the close as any other.
pub fn enforce(
    connection: &Connection,
    clock: &WallClock,
) -> impl Future<Output = Infallible> + use<> {
    or_pending(FinalEnd::of_peer(connection).map(|end| {
        let (connection, clock) = (connection.clone(), clock.clone());
        Box::pin(async move {
            let why = end.wait(clock).await;
            if connection.close_reason().is_none() {
                tracing::warn!(target: log_target::IO, remote = %connection.remote_address(), why, "closed a connection");
                connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
            }
            std::future::pending().await
        })
    }))
}

/// Returns the reason if [`enforce`] has closed the connection, because the error of a local close has no text.
pub fn close_reason(connection: &Connection, clock: &WallClock) -> Option<String> {
    let is_local = |error: &ConnectionError| CloseReason::of(error) == CloseReason::Local;
    connection.close_reason().filter(is_local)?;
    let end = FinalEnd::of_peer(connection)?;
    (clock.unix_time() > end.until).then_some(end.reason)
}

struct FinalEnd {
    /// The last valid second, in Unix seconds. A reconnect after it fails in the handshake.
    until: i64,
    /// For both sides to read.
    reason: String,
}

impl FinalEnd {
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let terms = Terms::of(certificate);
        let until = terms.until?;
        // The certificate of an ingress's client may be of another authority, and have no identity.
        let owner = Identity::from_certificate(certificate)
            .map_or_else(|_| "the client".to_owned(), |who| who.to_string());
        let end = format_utc(until);
        let reason = if terms.is_sso {
            format!("the login of {owner} expired at {end}: run `mesh login`")
        } else {
            format!(
                "the certificate of {owner} reached its final end (--until) at {end}: \
                 it cannot be renewed, so issue a new one with `mesh certs issue` or `mesh certs bundle`"
            )
        };
        Some(Self { until, reason })
    }

    fn of_peer(connection: &Connection) -> Option<Self> {
        Self::of(&identity::certificate(connection)?)
    }

    async fn wait(self, clock: WallClock) -> String {
        clock.sleep_past(self.until).await;
        self.reason
    }
}
