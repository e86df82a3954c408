//! `redirect_to`: a site that answers with another URL.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use http::uri::{Authority, PathAndQuery};
use mesh_proto::HostName;
use mesh_proto::site::SiteTable;
use mesh_proto::target::without_brackets;
use serde_json::Value;

use super::{IngressConfig, Site, SiteDestination, SiteSection};
use crate::checker::Checker;
use crate::declare::Section as _;
use crate::full_key::{FullKey, key, name};

/// The keys that a site with `redirect_to` may have. It may also have `open = true`, which changes nothing.
const KEYS: [&str; 7] = [
    name!(site, name),
    name!(site, path),
    name!(site, redirect_to),
    name!(site, response_headers),
    name!(site, allow_from),
    name!(site, deny_from),
    name!(site, ingresses),
];

const URL_BYTES_MAX: usize = 2048;

/// The longest series of redirects. Browsers give up after 20, and others may precede or follow it.
const HOPS_MAX: usize = 10;

/// The URL in `redirect_to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedirectUrl {
    /// The scheme, the host and the port.
    origin: String,
    host: String,
    /// `None` for the default port of the scheme.
    port: Option<u16>,
    /// The replacement of the site's `path`.
    path: Option<String>,
}

impl FromStr for RedirectUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "write a URL with one host, as in \"https://example.com\"";
        if text.len() > URL_BYTES_MAX {
            return Err("use a shorter URL");
        }
        if text.contains(['?', '#']) {
            return Err("remove the query and the fragment: those of the request are kept");
        }
        let (scheme, default_port, rest) = match text.split_once("://") {
            Some(("https", rest)) => ("https", 443, rest),
            Some(("http", rest)) => ("http", 80, rest),
            Some(_) | None => return Err(FORM),
        };
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let parsed: Authority = authority.parse().map_err(|_| FORM)?;
        let port = match authority.strip_prefix(parsed.host()).ok_or(FORM)? {
            "" => default_port,
            port if port.contains('@') => return Err(FORM),
            _ => parsed.port_u16().filter(|port| *port != 0).ok_or(FORM)?,
        };
        let host = match without_brackets(parsed.host()).parse() {
            Ok(IpAddr::V4(address)) => address.to_string(),
            Ok(IpAddr::V6(address)) => format!("[{address}]"),
            Err(_) => HostName::from_str(parsed.host())
                .map_err(|_| FORM)?
                .to_string(),
        };
        let is_plain = |c: char| c.is_ascii_graphic() && !"\\{}\"".contains(c);
        if !path.is_empty()
            && (!path.chars().all(is_plain) || PathAndQuery::from_str(path).is_err())
        {
            return Err("percent-encode the special characters in its path");
        }
        let port = Some(port).filter(|port| *port != default_port);
        Ok(Self {
            origin: match port {
                Some(port) => format!("{scheme}://{host}:{port}"),
                None => format!("{scheme}://{host}"),
            },
            host,
            port,
            path: (!path.is_empty()).then(|| path.to_owned()),
        })
    }
}

impl fmt::Display for RedirectUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.as_deref().unwrap_or_default();
        write!(f, "{}{path}", self.origin)
    }
}

impl RedirectUrl {
    /// Maps a path with its query. The result begins with a slash, so that it cannot become a part of the host.
    fn map_path(&self, site_path: &str, requested: &str) -> String {
        // `OPTIONS *` has no path, and an absolute URL can have only a query.
        let is_path = requested.starts_with(['/', '?']);
        let requested = if is_path { requested } else { "" };
        let rest = requested.strip_prefix(site_path.trim_end_matches('/'));
        let mapped = match self.path.as_deref().zip(rest) {
            Some((path, rest)) if rest.starts_with('/') => {
                format!("{}{rest}", path.trim_end_matches('/'))
            }
            Some((path, rest)) => format!("{path}{rest}"),
            None => requested.to_owned(),
        };
        let root = if mapped.starts_with('/') { "" } else { "/" };
        format!("{root}{mapped}")
    }
}

impl Site {
    /// Returns `redirect_to`. Such a site has neither agents nor a target.
    pub fn redirect(&self) -> Option<&RedirectUrl> {
        match &self.destination {
            SiteDestination::Redirect(url) => Some(url),
            SiteDestination::Target { .. } => None,
        }
    }

    /// Returns the URL to which the site redirects a request for `host`, whose path and query are `requested`.
    ///
    /// A wildcard does not redirect the host of its own URL, which may be served elsewhere.
    pub fn location(&self, host: &str, requested: &str) -> Option<String> {
        let url = self.redirect()?;
        let is_excluded = self.is_wildcard() && without_brackets(&url.host) == host;
        (!is_excluded).then(|| format!("{}{}", url.origin, url.map_path(&self.path, requested)))
    }

    /// Reports a site whose visitors would be redirected without end. `table` is the key of its section.
    pub(crate) fn check_redirect_loop(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
        sites: &SiteTable<Self>,
        ingresses: &[&IngressConfig],
    ) {
        let (mut site, mut path) = (self, self.path.clone());
        let mut labels = vec![self.label.as_str()];
        for _ in 0..=HOPS_MAX {
            let Some(url) = site.redirect() else { return };
            path = url.map_path(&site.path, &path);
            // Another program may have the port. The usual ones can be mapped to any ingress.
            let is_at_port = |next: &&Self| {
                url.port.is_none_or(|port| {
                    let mut at_port = ingresses.iter().filter(|it| it.listen.port() == port);
                    at_port.any(|ingress| ingress.serves(next))
                })
            };
            let next = sites.lookup(&url.host).and_then(|it| it.for_path(&path));
            let redirects = |next: &&Self| next.location(&url.host, &path).is_some();
            let Some(next) = next.filter(redirects).filter(is_at_port) else {
                return;
            };
            site = next;
            if !labels.contains(&site.label.as_str()) {
                labels.push(&site.label);
            }
        }
        let what = match &labels[1..] {
            [] => "leads back to this site".to_owned(),
            others => format!(
                "leads to a loop, or to more than {HOPS_MAX} redirects, through {}",
                others.join(", ")
            ),
        };
        let remedy = "write the URL of a site that has a target";
        check.error(&key!(table as site, redirect_to), what, remedy);
    }
}

impl SiteSection {
    /// Rejects the keys that concern a target or its protection, and hides their defaults from `config show`.
    pub(super) fn check_redirect_keys(&self, check: &mut Checker<'_>, table: &FullKey) {
        for name in Self::keys().into_iter().map(|key| key.name) {
            if KEYS.contains(&name) {
                continue;
            }
            let key = table.entry(name);
            let remedy = match name {
                "open" if self.open == Some(true) => continue,
                "open" | "auth" => {
                    "remove it: a redirect needs no credentials, and the site to which it leads checks them"
                }
                "target_path" => "write the path in redirect_to",
                _ => "remove one of the two",
            };
            if check.is_set(&key) {
                check.error(&key, "cannot be used with redirect_to", remedy);
            }
            check.show(&key, Value::Null);
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    redirect_url,
    [
        "https://Example.com.:443 //evil.test",
        "https://a.test @evil.test",
        "http://[::1]:8080/a/ *",
        "https://a.test/ /old?.evil.test"
    ],
    |text: &str| {
        let (url, requested) = text.split_once(' ').unwrap_or((text, "/"));
        if let Ok(url) = url.parse::<RedirectUrl>() {
            assert_eq!(RedirectUrl::from_str(&url.to_string()).as_ref(), Ok(&url));
            for site_path in ["/", "/old"] {
                assert!(url.map_path(site_path, requested).starts_with('/'));
            }
        }
    }
);
