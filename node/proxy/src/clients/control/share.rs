//! The URLs that `mesh share` prints.

use mesh_config::{IngressSpec, Site, SiteScheme};
use mesh_proto::name::NodeName;
use mesh_proto::wire::members::CertificateWait;

use super::AgentServer;

impl AgentServer {
    /// Returns the URLs at which this proxy serves the share of `agent`, and why it leaves out one with HTTPS.
    pub(super) fn share_urls(&self, agent: &NodeName) -> (Vec<String>, Option<CertificateWait>) {
        let (config, policy) = (self.settings.config(), self.settings.policy());
        let (mut urls, mut first_wait) = (Vec::new(), None);
        for site in config.sites.iter().filter(|site| site.is_for_shares()) {
            let host = site.name.replacen('*', agent.as_str(), 1);
            // A site with exactly this name takes precedence.
            let found = config.sites.lookup(&host);
            let is_serving = |it: &Site| it.label == site.label;
            let Some(found) = found.filter(|it| it.for_path(&site.path).is_some_and(is_serving))
            else {
                continue;
            };
            let login_port = site.sso().and_then(|sso| {
                let mut urls = config.sites.iter().filter_map(|it| it.login_url.as_ref());
                sso.port.or_else(|| Some(urls.next()?.port))
            });
            let now = self.env.clock.unix_time();
            for ingress in config.ingresses.iter().filter(|it| it.serves(site)) {
                let is_on_demand = found.sites().any(|it| ingress.orders_on_demand(it))
                    && !ingress.has_certificate_file(&host);
                let wait =
                    is_on_demand.then(|| self.acme.wait_of_share(&host, site, agent, &policy, now));
                match wait.flatten() {
                    Some(wait) => first_wait = first_wait.or(Some(wait)),
                    None => urls.extend(url(ingress, site, &host, login_port)),
                }
            }
        }
        (urls, first_wait)
    }
}

/// `login_port` is the public HTTPS port, which only a site with a login states.
fn url(ingress: &IngressSpec, site: &Site, host: &str, login_port: Option<u16>) -> Option<String> {
    // The address of a load balancer in front is unknown, so the usual one is assumed.
    let has_http_proxy = !ingress.trusted_proxies().is_empty();
    let has_balancer = has_http_proxy || !ingress.kind_keys.accept_proxy.is_empty();
    let has_tls =
        has_http_proxy || ingress.has_tls() || matches!(site.scheme, SiteScheme::Passthrough);
    let (scheme, default_port) = if has_tls {
        ("https", 443)
    } else {
        ("http", 80)
    };
    let path = site.path.trim_end_matches('/');
    match login_port.unwrap_or(ingress.listen.port()) {
        _ if login_port.is_some() && !has_tls => None,
        port if port == default_port || has_balancer && login_port.is_none() => {
            Some(format!("{scheme}://{host}{path}"))
        }
        0 => None,
        port => Some(format!("{scheme}://{host}:{port}{path}")),
    }
}
