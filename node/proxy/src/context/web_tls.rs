//! TLS with programs that are not nodes: browsers, targets and ACME authorities.

use std::time::Duration;

use mesh_io::clock::WallClock;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};

const LOG_TARGET: &str = "node::proxy::ingress::http::target_tls";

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
    let verifier = authorities
        .map(certs::web_server_verifier)
        .transpose()
        .map_err(|error| format!("upstream_ca has a certificate that cannot be used: {error}"))?;
    let builder = ClientConfig::builder_with_details(certs::provider(), clock.provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let mut config = match verifier {
        Some(verifier) => builder
            .dangerous()
            .with_custom_certificate_verifier(verifier),
        None => builder.with_root_certificates(system_authorities()),
    }
    .with_no_client_auth();
    // Session tickets are stored by the target's name, but the same name can mean another host for
    // each agent. A resumed session would also skip the pins of a site.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

fn system_authorities() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    let system = rustls_native_certs::load_native_certs();
    let (added, _) = roots.add_parsable_certificates(system.certs);
    if added == 0 {
        tracing::warn!(
            target: LOG_TARGET,
            errors = ?system.errors,
            "this system has no certificate authorities: https targets require the ingress's upstream_ca, and ACME its tls.acme_ca"
        );
    }
    roots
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
