//! TLS with programs that are not nodes: browsers, targets and ACME authorities.

use std::time::Duration;

use mesh_io::clock::WallClock;
use mesh_link::web_client;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

/// The time from the accepted connection to the end of the handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the TLS config for `https` targets. Certificates are verified against `authorities`, or
/// those of the system.
///
/// # Errors
/// If the authorities cannot be used.
pub(crate) fn client_config(
    authorities: Option<&[CertificateDer<'static>]>,
    clock: &WallClock,
) -> Result<ClientConfig, String> {
    web_client::tls_config(authorities, clock)
        .map_err(|error| format!("upstream_ca has a certificate that cannot be used: {error}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn invalid_authorities_are_rejected() {
        let garbage = [CertificateDer::from(vec![1, 2, 3])];
        assert!(
            client_config(Some(&garbage), &WallClock::system())
                .unwrap_err()
                .contains("upstream_ca")
        );
        assert!(client_config(None, &WallClock::system()).is_ok());
    }
}
