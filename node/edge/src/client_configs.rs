//! The TLS configs with which the edge verifies targets, login services and ACME authorities.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use mesh_config::Authorities;
use mesh_config::secret::Digest;
use mesh_io::clock::WallClock;
use mesh_link::web_client;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

/// The TLS configs for targets and login services, one for each distinct `upstream_ca`.
pub(crate) struct TargetConfigs<'a> {
    /// Outlasts reloads, because reading the system's authorities blocks the thread.
    system: &'a OnceLock<Arc<ClientConfig>>,
    by_authorities: BTreeMap<Digest, Arc<ClientConfig>>,
    clock: &'a WallClock,
}

impl<'a> TargetConfigs<'a> {
    pub(crate) fn new(system: &'a OnceLock<Arc<ClientConfig>>, clock: &'a WallClock) -> Self {
        Self {
            system,
            by_authorities: BTreeMap::new(),
            clock,
        }
    }

    /// Returns the config for these authorities, or for the system's.
    pub(crate) fn get(
        &mut self,
        authorities: Option<&Authorities>,
    ) -> Result<Arc<ClientConfig>, String> {
        let known = match authorities {
            Some(authorities) => self.by_authorities.get(&authorities.digest()),
            None => self.system.get(),
        };
        if let Some(config) = known {
            return Ok(config.clone());
        }
        let certificates = authorities.map(Authorities::certificates);
        let config = Arc::new(client_config(certificates, self.clock)?);
        Ok(match authorities {
            Some(authorities) => self
                .by_authorities
                .entry(authorities.digest())
                .or_insert(config),
            None => self.system.get_or_init(|| config),
        }
        .clone())
    }
}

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

    use certs::{Authority, Validity};
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn ingresses_share_the_config_of_equal_authorities() {
        let authority = || {
            let days = Validity::days(1).unwrap();
            let authority = Authority::create("example.com".parse().unwrap(), &days).unwrap();
            CertificateDer::from_pem_slice(authority.ca_pem().as_bytes()).unwrap()
        };
        let one = authority();
        let other = authority();
        let (system, clock) = (OnceLock::new(), WallClock::system());
        let mut configs = TargetConfigs::new(&system, &clock);
        let [first, second, third] =
            [one.clone(), one, other].map(|ca| configs.get(Some(&vec![ca].into())).unwrap());
        assert!(Arc::ptr_eq(&first, &second) && !Arc::ptr_eq(&first, &third));
        let reloaded = TargetConfigs::new(&system, &clock).get(None).unwrap();
        assert!(Arc::ptr_eq(&configs.get(None).unwrap(), &reloaded));
    }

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
