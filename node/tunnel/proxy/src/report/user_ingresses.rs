//! `/api/v1/user-ingresses`: where `mesh kube login` sends kubectl.

use mesh_api::admin_api::UserIngress;
use mesh_config::{IngressAuth, IngressProtocol};

use super::ProxyReporter;

impl ProxyReporter {
    /// The `http` ingresses with `auth.users`.
    pub fn user_ingresses(&self) -> Vec<UserIngress> {
        let (config, addresses) = (self.settings.config(), self.ingress_addrs.now());
        let ingresses = config.ingresses.iter().zip(addresses.iter());
        ingresses
            .filter(|(it, _)| it.auth == IngressAuth::Users && it.protocol == IngressProtocol::Http)
            .map(|(ingress, address)| UserIngress {
                port: address.first.port(),
                public_url: ingress.kind_keys.public_url.clone(),
                has_proxy_certificate: ingress.has_proxy_certificate,
            })
            .collect()
    }
}
