//! `http_target`: plain HTTP for the name of a passthrough site.

use mesh_proto::Target;
use mesh_proto::remedy::Remedy;
use mesh_proto::site::NameMatch;

use super::{Backend, IngressConfig, Site, SiteScheme, SiteSection, Templated};
use crate::IngressProtocol;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};

impl Site {
    /// Like [`Self::backend`], for `http_target`.
    pub fn http_backend(&self, found: &NameMatch<'_, Self>) -> Option<Backend> {
        Some(Backend {
            target: self.http_target.as_ref()?.fill(found.covered)?,
            send_proxy: None,
            ..self.backend(found)?
        })
    }

    /// Returns `http_target`, unless the host name selects it.
    pub fn fixed_http_target(&self) -> Option<&Target> {
        self.http_target.as_ref()?.fixed()
    }

    /// Returns `http_target` as in the config.
    pub fn http_target_text(&self) -> Option<String> {
        self.http_target.as_ref().map(Templated::text)
    }

    pub(crate) fn warn_if_http_is_unserved(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
        ingresses: &[IngressConfig],
    ) {
        if self.http_target.is_some() && !ingresses.iter().any(|it| it.serves_http_target(self)) {
            check.warn(
                &key!(table as site, http_target),
                Remedy::from("no ingress serves it: add an ")
                    .list_section("ingress")
                    .then(" with ")
                    .entry("kind", "sites")
                    .then(" and without tls, and list it if the site has ingresses"),
            );
        }
    }
}

impl IngressConfig {
    /// Whether clients reach the `http_target` of `site` through this ingress, which may redirect all other names.
    pub fn serves_http_target(&self, site: &Site) -> bool {
        site.http_target.is_some()
            && matches!(self.protocol, IngressProtocol::Sites { .. })
            && !self.has_tls()
            && site.ingresses.includes(self.listen)
    }
}

impl SiteSection {
    /// Whether the site has a list of ingresses in which those with `redirect` are valid.
    pub(crate) fn may_list_redirects(&self) -> bool {
        matches!(
            (&self.http_target, &self.ingresses),
            (Some(Some(_)), Some(Some(_)))
        )
    }

    pub(super) fn check_http_target(&self, check: &mut Checker<'_>, table: &FullKey) {
        let key = key!(table as site, http_target);
        let (what, remedy) = match self.scheme.filter(|_| check.is_set(&key)) {
            Some(SiteScheme::Http | SiteScheme::Https) => (
                Remedy::from("is only for ").entry("scheme", "passthrough"),
                "remove it: target receives all requests of this site".into(),
            ),
            // An ingress that redirects needs neither `auth` nor `open`, so a site must not inherit its access.
            Some(SiteScheme::Passthrough) if self.open == Some(false) => (
                "is served without authentication, also by ingresses with redirect".into(),
                Remedy::from("write ")
                    .entry("open", true)
                    .then(" in this site if any client may use it"),
            ),
            Some(SiteScheme::Passthrough) | None => return,
        };
        check.error(&key, what, remedy);
    }
}
