//! `/api/v1/user-ingresses`: where `mesh kube login` sends kubectl.

use super::Observer;
use crate::api::admin_api::UserIngress;
use crate::config::{AuthSpec, IngressProtocol};

impl Observer {
    /// The `http` ingresses with `auth.users`.
    pub(crate) fn user_ingresses(&self) -> Vec<UserIngress> {
        let (config, addresses) = (self.settings.config(), self.ingress_addrs.now());
        let ingresses = config.ingresses.iter().zip(addresses.iter());
        ingresses
            .filter(|(it, _)| it.auth == AuthSpec::Users && it.protocol == IngressProtocol::Http)
            .map(|(ingress, address)| UserIngress {
                port: address.first.port(),
                public_url: ingress.public_url.clone(),
                has_proxy_certificate: ingress.has_proxy_certificate,
            })
            .collect()
    }
}
