//! The URLs that `mesh share` prints.

use mesh_core::config::{IngressSpec, Site, SiteScheme};
use mesh_proto::name::AgentName;

use crate::context::settings::ProxySettings;

/// Returns the URLs at which this proxy serves the share of `agent`.
pub(super) fn urls(settings: &ProxySettings, agent: &AgentName) -> Vec<String> {
    let config = settings.config();
    let ingresses: Vec<_> = config
        .ingresses
        .iter()
        .filter(|it| it.serves_sites())
        .collect();
    let mut urls = Vec::new();
    for site in config.sites.iter().filter(|site| site.is_for_shares()) {
        let host = site.name.replacen('*', agent.as_str(), 1);
        // A site with exactly this name takes precedence.
        let serving = config
            .sites
            .lookup(&host)
            .and_then(|name| name.for_path(&site.path));
        if serving.is_some_and(|serving| serving.label == site.label) {
            urls.extend(
                ingresses
                    .iter()
                    .filter(|ingress| ingress.serves(site))
                    .filter_map(|ingress| url(ingress, site, &host)),
            );
        }
    }
    urls
}

fn url(ingress: &IngressSpec, site: &Site, host: &str) -> Option<String> {
    // The address of a load balancer in front is unknown, so the usual one is assumed.
    let has_http_proxy = ingress
        .kind_keys
        .trusted_proxies
        .as_ref()
        .is_some_and(|networks| !networks.is_empty());
    let has_balancer = has_http_proxy || !ingress.kind_keys.accept_proxy.is_empty();
    let has_tls =
        has_http_proxy || ingress.has_tls() || matches!(site.scheme, SiteScheme::Passthrough);
    let (scheme, default_port) = if has_tls {
        ("https", 443)
    } else {
        ("http", 80)
    };
    let path = site.path.trim_end_matches('/');
    match ingress.listen.port() {
        port if port == default_port || has_balancer => Some(format!("{scheme}://{host}{path}")),
        0 => None,
        port => Some(format!("{scheme}://{host}:{port}{path}")),
    }
}
