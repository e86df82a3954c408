//! TLS to targets.

mod failure;

use std::io;
use std::sync::Arc;

use mesh_core::config::{KeyPin, TargetTlsName};
use mesh_io::clock::WallClock;
use mesh_proto::target::Target;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

pub(crate) use self::failure::{HandshakeFailure, timed_out};
use crate::ingress::Ingress;

const LOG_TARGET: &str = "node::proxy::ingress::http::target_tls";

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

/// Returns a connector for the current `upstream_ca` of an ingress.
pub(super) fn connector(ingress: &Ingress) -> io::Result<TlsConnector> {
    let config = ingress.settings().target_tls.clone();
    config
        .map(TlsConnector::from)
        .ok_or_else(|| io::Error::other("this kind of ingress has no TLS to targets"))
}

/// Replaces the checks of certificates by `pins`, if a site has them.
pub(crate) fn with_pins(connector: TlsConnector, pins: Option<&[KeyPin]>) -> TlsConnector {
    let Some(pins) = pins else {
        return connector;
    };
    let mut config = ClientConfig::clone(connector.config());
    let verifier = certs::pinned::verifier(pins.iter().map(|pin| pin.0).collect());
    config.dangerous().set_certificate_verifier(verifier);
    Arc::new(config).into()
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

/// Returns the names that the target's certificate may have.
pub(crate) fn server_names(
    target: &Target,
    configured: &TargetTlsName,
) -> Result<Vec<ServerName<'static>>, String> {
    let mut names = match configured {
        TargetTlsName::Own => vec![server_name(target)?],
        TargetTlsName::OwnOr(name) => server_name(target)
            .into_iter()
            .chain([name.clone()])
            .collect(),
        TargetTlsName::Only(name) => vec![name.clone()],
    };
    names.dedup();
    Ok(names)
}

fn server_name(target: &Target) -> Result<ServerName<'static>, String> {
    let name = match target {
        Target::Address(address) => return Ok(ServerName::IpAddress(address.ip().into())),
        Target::Host { host, .. } => host.to_string(),
        Target::Service(name) => name.to_string(),
        Target::Unix(_) => "localhost".to_owned(),
    };
    ServerName::try_from(name)
        .map_err(|error| format!("the target's name is not valid in a certificate: {error}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn server_name_of_each_target_kind() {
        for (target, name) in [
            ("192.0.2.1:443", Some("192.0.2.1")),
            ("[2001:db8::1]:443", Some("2001:db8::1")),
            ("web.svc:443", Some("web.svc")),
            ("service:web", Some("web")),
            ("unix:/run/web.sock", Some("localhost")),
        ] {
            let found = server_name(&target.parse().unwrap()).ok();
            assert_eq!(
                found.as_ref().map(|name| name.to_str()).as_deref(),
                name,
                "{target}"
            );
        }
    }

    #[test]
    fn invalid_authorities_are_rejected() {
        let garbage = [rustls::pki_types::CertificateDer::from(vec![1, 2, 3])];
        assert!(
            client_config(Some(&garbage), &WallClock::system())
                .unwrap_err()
                .contains("upstream_ca")
        );
        assert!(client_config(None, &WallClock::system()).is_ok());
    }
}
