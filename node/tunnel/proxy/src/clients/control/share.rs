//! Computes the URLs that `mesh share` prints.
//!
//! `mesh share` publishes a local service by running a temporary agent, called a *share*. The operator configures a
//! wildcard site for shares, such as `*.share.example.com`, and the agent's name takes the place of the `*`. Only the
//! proxy knows its sites and the ingresses (listeners) that serve them, so it sends the URLs to the agent in each
//! `Members` frame (`members.rs`).

use mesh_config::{IngressConfig, Site, SiteScheme};
use mesh_proto::name::NodeName;
use mesh_proto::wire::members::CertificateWait;

use super::AgentServer;

impl AgentServer {
    /// Returns the URLs at which this proxy serves the share of `agent`: one for each site for shares and each of its
    /// ingresses.
    ///
    /// A URL whose certificate is ordered on demand is left out until the certificate exists. The second value is the
    /// reason for the first URL that was left out.
    pub(super) fn share_urls(&self, agent: &NodeName) -> (Vec<String>, Option<CertificateWait>) {
        let config = self.settings.config();
        let policy = self.settings.policy();
        let mut urls = Vec::new();
        let mut first_wait = None;
        for site in config.sites.iter().filter(|site| site.is_for_shares()) {
            let host = site.name.replacen('*', agent.as_str(), 1);
            // A site with exactly this name takes precedence, and requests for the host then do not reach the share.
            let found = config.sites.lookup(&host);
            let is_serving = |chosen: &Site| chosen.label == site.label;
            let Some(found) =
                found.filter(|sites| sites.for_path(&site.path).is_some_and(is_serving))
            else {
                continue;
            };

            // A site with single sign-on has a public HTTPS port: its own, or else that of the first login URL.
            let login_port = site.sso().and_then(|sso| {
                let mut urls = config
                    .sites
                    .iter()
                    .filter_map(|other| other.login_url.as_ref());
                sso.port.or_else(|| Some(urls.next()?.port))
            });

            let now = self.env.clock.unix_time();
            for ingress in config
                .ingresses
                .iter()
                .filter(|ingress| ingress.serves(site))
            {
                let is_on_demand = found.sites().any(|site| ingress.orders_on_demand(site))
                    && !ingress.has_certificate_file(&host);
                let wait = is_on_demand.then(|| {
                    self.certificates
                        .share_wait(&host, site, agent, &policy, now)
                });
                match wait.flatten() {
                    Some(wait) => first_wait = first_wait.or(Some(wait)),
                    None => urls.extend(url(ingress, site, &host, login_port)),
                }
            }
        }
        (urls, first_wait)
    }
}

/// Returns the URL of `site` for `host` on one ingress. `login_port` is the public HTTPS port, which only a site with a
/// login states.
///
/// Returns `None` if the site has a login and the ingress has no TLS, or if the system chooses the port.
fn url(
    ingress: &IngressConfig,
    site: &Site,
    host: &str,
    login_port: Option<u16>,
) -> Option<String> {
    // The address of a load balancer in front is unknown, so the default port is assumed, and HTTPS if the load
    // balancer is an HTTP proxy.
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
