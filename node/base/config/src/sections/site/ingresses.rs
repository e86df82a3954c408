//! The ingresses that serve a site.

use std::net::SocketAddr;

use mesh_api::workload::names::is_localhost;
use mesh_proto::remedy::Remedy;

use super::{IngressConfig, Site};
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::values::is_loopback;

/// Which of the `sites` ingresses serve a site.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SiteIngresses {
    All,
    Loopback,
    /// By their `listen`.
    Named(Vec<SocketAddr>),
}

impl SiteIngresses {
    /// `named` is the site's key. `serving` has the addresses of the ingresses for sites, unless one is invalid.
    pub(super) fn select(
        check: &mut Checker<'_>,
        table: &FullKey,
        site_name: &str,
        named: Option<Vec<SocketAddr>>,
        serving: Option<&[SocketAddr]>,
    ) -> Self {
        let Some(named) = named else {
            let has_loopback = serving.is_some_and(|all| all.iter().copied().any(is_loopback));
            return if has_loopback && is_localhost(site_name) {
                Self::Loopback
            } else {
                Self::All
            };
        };
        if let Some(serving) = serving
            && let Some(unknown) = named.iter().find(|address| !serving.contains(address))
        {
            check.error(
                &key!(table as site, ingresses),
                format!("no ingress serves sites at {unknown}"),
                Remedy::from("copy the listen of an ")
                    .list_section("ingress")
                    .then(" with ")
                    .entry("kind", "sites")
                    .then(" and without redirect"),
            );
        }
        Self::Named(named)
    }

    pub(super) fn includes(&self, listen: SocketAddr) -> bool {
        match self {
            Self::All => true,
            Self::Loopback => is_loopback(listen),
            Self::Named(addresses) => addresses.contains(&listen),
        }
    }
}

impl IngressConfig {
    /// Whether clients reach `site` through this ingress.
    pub fn serves(&self, site: &Site) -> bool {
        self.serves_sites() && site.ingresses.includes(self.listen)
    }
}

impl Site {
    /// Lets only the ingresses at these addresses serve the site.
    pub(crate) fn restrict_to(&mut self, addresses: Vec<SocketAddr>) {
        self.ingresses = SiteIngresses::Named(addresses);
    }

    /// Returns a value that is equal only for sites that the same ingresses serve.
    pub(crate) fn placement(&self) -> impl Ord {
        (&self.ingresses, self.http_target.is_some())
    }

    /// Whether ACME may order its name. No public authority certifies `.localhost`.
    pub fn may_be_ordered(&self) -> bool {
        !is_localhost(&self.name) || matches!(self.ingresses, SiteIngresses::Named(_))
    }
}
