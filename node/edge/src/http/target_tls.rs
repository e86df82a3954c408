//! TLS to targets.

mod failure;

use std::io;
use std::sync::Arc;

use mesh_config::{IngressProtocol, KeyPin, TargetTlsName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proxy::edge::{EdgeDialer, FailedDial, Ingress, TlsFailure, TlsProbe, TlsProbed};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::time::timeout_at;
use tokio_rustls::TlsConnector;

pub(crate) use self::failure::{HandshakeFailure, timed_out};
use crate::client_configs::TargetConfigs;

/// Returns a connector for the current `upstream_ca` of an ingress. One that redirects uses TLS only for the requests
/// of its HTTPS ingress.
pub(super) fn connector(ingress: &Ingress) -> io::Result<TlsConnector> {
    let settings = ingress
        .https()
        .map_or_else(|| ingress.settings(), |(_, https)| https);
    // A reload may have removed the HTTPS ingress, and with it the authorities of the target.
    let redirects = settings.config.protocol == IngressProtocol::Sites { redirect: true };
    let config = settings.target_tls.clone().filter(|_| !redirects);
    config
        .map(TlsConnector::from)
        .ok_or_else(|| io::Error::other("this kind of ingress has no TLS to targets"))
}

/// Dials the target once for each of its names, until a handshake succeeds.
pub(crate) async fn probe(
    dialer: &EdgeDialer,
    mut configs: TargetConfigs<'_>,
    probe: TlsProbe<'_>,
) -> Result<TlsProbed, FailedDial> {
    let request = probe.request;
    let names = server_names(&request.target, probe.name)
        .map_err(|why| request.error(Reason::BadTarget, why))?;
    let config = configs
        .get(probe.upstream_ca)
        .map_err(|why| request.error(Reason::Internal, why))?;
    let connector = with_pins(TlsConnector::from(config), probe.pins);
    let mut errors = Vec::new();
    for name in names {
        let handshake = Box::pin(async {
            let tunnel = dialer.dial(request).await?;
            Ok::<_, FailedDial>(connector.connect(name.clone(), tunnel).await)
        });
        let ended = timeout_at(probe.until, handshake).await;
        match ended.map_err(|_| timed_out(request))?? {
            Ok(stream) => return Ok(TlsProbed::Verified(Box::new(stream))),
            Err(error) => errors.push((name, error)),
        }
    }
    let failure = HandshakeFailure::new(&errors, probe.name, probe.pins.is_some());
    Ok(TlsProbed::Failed(TlsFailure {
        diagnosis: failure.diagnosis(),
        is_about_certificate: failure.is_about_certificate(),
        presented: failure.presented,
    }))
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
        TargetTlsName::Only(name) | TargetTlsName::Requested(Some(name)) => vec![name.clone()],
        TargetTlsName::Requested(None) => return Err("no host name was requested".to_owned()),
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
}
