//! The HTTPS ingress of an ingress with `redirect`, whose rules apply to the HTTPS visitors of a trusted proxy.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use mesh_config::{IngressConfig, https_ingresses};

use super::{Ingress, IngressSettings};

/// `running` has the ingresses of `specs`, in the same order.
pub(super) fn link(running: &[Arc<Ingress>], specs: &[IngressConfig]) {
    let mut links = Vec::from_iter(running.iter().map(|_| Weak::new()));
    for (plain, https) in https_ingresses(specs) {
        links[plain] = Arc::downgrade(&running[https]);
    }
    for (ingress, link) in running.iter().zip(links) {
        ingress.https.replace(link);
    }
}

impl Ingress {
    /// Returns the ingress to which this one redirects, and its current settings.
    pub fn https(&self) -> Option<(Arc<Self>, Arc<IngressSettings>)> {
        let https = self.https.now().upgrade()?;
        let settings = https.settings();
        // A reload replaces the settings before the link, and leaves that of a removed ingress.
        let is_current = !https.removed.is_cancelled()
            && !self.settings().config.serves_sites()
            && settings.config.may_serve_for(&self.settings().config);
        is_current.then_some((https, settings))
    }

    /// Like [`Self::https`], if that ingress trusts `peer` too. Otherwise its rules would see the proxy as the client.
    pub fn https_for(&self, peer: Option<IpAddr>) -> Option<(Arc<Self>, Arc<IngressSettings>)> {
        let peer = peer?.to_canonical();
        let trusts = |settings: &IngressSettings| {
            let networks = settings.config.trusted_proxies();
            networks.iter().any(|network| network.contains(&peer))
        };
        self.https()
            .filter(|(_, settings)| trusts(settings) && trusts(&self.settings()))
    }
}
