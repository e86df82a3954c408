//! The paths of sites: rejects those that a target could resolve to another site, and maps `path` to `target_path`
//! and back.

use http::header::{CONTENT_LOCATION, HeaderMap, HeaderValue, LOCATION, SET_COOKIE};
use http::uri::Authority;
use mesh_io::http::request_target;
use mesh_io::http::rewrite::{self, ListeningPort, UrlParts, WebOrigin};
use mesh_proto::target::Target;
use percent_encoding::percent_decode_str;

use super::forwarded::Client;
use super::path::Scheme;

/// The segments of a path in each of the ways in which servers read it. The ingress forwards a path unchanged, but a
/// target may decode it, merge slashes, drop `;parameters`, ignore case, or take `\` for `/`.
pub(super) struct PathReadings([Vec<String>; 3]);

impl PathReadings {
    pub(super) fn new(path: &str) -> Self {
        let path = request_target::readable(path);
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let without_parameters: Vec<_> = path
            .split('/')
            .filter_map(|segment| segment.split(';').next())
            .collect();
        Self(
            [&*path, &without_parameters.join("/"), &decode(&path)]
                .map(|path| segments(&decode(path))),
        )
    }

    pub(super) fn has_parent_segment(&self) -> bool {
        self.0.iter().flatten().any(|segment| segment == "..")
    }

    /// Whether the path could be read as a directory above `other`.
    pub(super) fn may_contain(&self, other: &str) -> bool {
        let other = segments(other);
        self.0
            .iter()
            .any(|reading| reading.len() < other.len() && other.starts_with(reading))
    }

    /// Whether the path, which belongs to the site at `own`, could also be read as one of the site at `other`.
    pub(super) fn may_belong_to(&self, other: &str, own: &str) -> bool {
        let [other, own] =
            [other, own].map(|path| segments(&percent_decode_str(path).decode_utf8_lossy()));
        other.len() > own.len() && self.0.iter().any(|reading| reading.starts_with(&other))
    }
}

fn segments(path: &str) -> Vec<String> {
    path.split(['/', '\\'])
        .filter_map(|segment| segment.split([';', '#', '?', '\0']).next())
        .map(|segment| segment.trim().to_lowercase())
        .filter(|segment| !segment.is_empty() && segment != ".")
        .collect()
}

/// The differences between the URLs of a site and those of its target.
#[derive(Debug, Default)]
pub(super) struct UrlMapping {
    /// Both paths have no final slash, so the root is empty.
    path: String,
    target_path: String,
    target_host: Option<HeaderValue>,
    /// The target of a site, and its scheme.
    listener: Option<(Scheme, Target)>,
}

impl UrlMapping {
    pub(super) fn new(
        path: &str,
        target_path: Option<&str>,
        target_host: Option<HeaderValue>,
    ) -> Self {
        Self {
            path: path.trim_end_matches('/').to_owned(),
            target_path: target_path.unwrap_or(path).trim_end_matches('/').to_owned(),
            target_host,
            listener: None,
        }
    }

    /// Also maps the URLs that a target builds from its own address, or from the site's name and its own scheme and port.
    pub(super) fn with_listener(self, scheme: Scheme, target: Target) -> Self {
        Self {
            listener: Some((scheme, target)),
            ..self
        }
    }

    /// Whether the site publishes only a part of the target's paths, or covers only a part of its name.
    pub(super) fn has_prefix(&self) -> bool {
        !self.path.is_empty() || !self.target_path.is_empty()
    }

    /// The part of a path that the target does not receive.
    pub(super) fn removed_prefix(&self) -> &str {
        if self.path == self.target_path {
            ""
        } else {
            &self.path
        }
    }

    /// Maps a requested path with its query.
    pub(super) fn to_target(&self, requested: &str) -> Option<String> {
        replace_prefix(requested, &self.path, &self.target_path)
    }

    /// Maps a `Referer` of the site's own origin to `target_host`, because applications compare it with `Host`.
    pub(super) fn map_referer(&self, headers: &mut HeaderMap, client: &Client, scheme: Scheme) {
        if let Some(target) = self.target_origin(scheme) {
            rewrite::referer(headers, client.origin().as_slice(), target, &|path| {
                self.to_target(path)
            });
        }
    }

    fn target_origin(&self, scheme: Scheme) -> Option<WebOrigin<'_>> {
        Some(WebOrigin {
            scheme: scheme.as_str(),
            host: self.target_host.as_ref()?.to_str().ok()?,
        })
    }

    /// Maps the URLs in the headers of a response. `fetched` is the target's path of a request that a redirect would repeat.
    pub(super) fn to_user(&self, headers: &mut HeaderMap, client: &Client, fetched: Option<&str>) {
        if self.listener.is_none() {
            return;
        }
        rewrite::field(headers, LOCATION, &|url| {
            self.location(url, client, fetched)
        });
        rewrite::field(headers, CONTENT_LOCATION, &|url| {
            self.location(url, client, None)
        });
        rewrite::refresh(headers, &|url| self.location(url, client, None));
        if self.path != self.target_path {
            rewrite::field(headers, SET_COOKIE, &|cookie| self.cookie(cookie));
        }
    }

    /// Whether a URL has the client's host name, but the scheme of the target, and its port or the client's.
    fn is_of_listener(&self, scheme: &str, authority: &str, client: &Client) -> Option<bool> {
        let (own_scheme, target) = self.listener.as_ref()?;
        let own_scheme = *own_scheme;
        let (url, requested) = (
            Authority::try_from(authority).ok()?,
            Authority::try_from(client.host()?).ok()?,
        );
        let port = url.port_u16().unwrap_or(own_scheme.default_port());
        let enforces_tls = (own_scheme, client.scheme, port) == (Scheme::Https, Scheme::Http, 443);
        Some(
            scheme.eq_ignore_ascii_case(own_scheme.as_str())
                && url.host().eq_ignore_ascii_case(requested.host())
                && (target.port().is_none_or(|own| own == port)
                    || url.port_u16() == requested.port_u16())
                && !enforces_tls,
        )
    }

    /// Whether a URL has the host and port of the site's `target`. The scheme may differ, because applications take it
    /// from `X-Forwarded-Proto`.
    ///
    /// Only the agent knows the address of a service. Other names of the same address do not count either: a login
    /// service can send its visitors to a program on their own `localhost`.
    fn is_of_address(&self, url: UrlParts<'_>, client: &Client) -> Option<bool> {
        let (own_scheme, target) = self.listener.as_ref()?;
        let scheme = match url.scheme {
            "" => *own_scheme,
            scheme if scheme.eq_ignore_ascii_case("https") => Scheme::Https,
            _ => Scheme::Http,
        };
        let named = Authority::try_from(url.authority).ok()?;
        let requested = Authority::try_from(client.host()?).ok()?;
        // A target can have the name of its site. Its redirect to HTTPS must then remain one.
        if named.host().eq_ignore_ascii_case(requested.host()) {
            return Some(false);
        }
        let named = Target::default_port(url.authority, scheme.default_port()).ok()?;
        Some(target.port().is_some() && named == *target)
    }

    fn location(&self, url: &str, client: &Client, fetched: Option<&str>) -> Option<String> {
        let public_path = |path| replace_prefix(path, &self.target_path, &self.path);
        let is_path = |url: &str| url.starts_with('/') && !url[1..].starts_with(['/', '\\']);
        if is_path(url) {
            // `/app//other.example` must not become a URL of another host.
            return public_path(url).filter(|path| is_path(path));
        }
        let (parts, public) = (UrlParts::parse(url)?, client.origin()?);
        // A target that insists on its scheme or port would redirect again and again.
        let is_of_listener = fetched != Some(parts.rest)
            && self.is_of_listener(parts.scheme, parts.authority, client) == Some(true);
        let path = public_path(parts.rest);
        // Outside of `target_path`, the site has no URL for a page of the target.
        let is_of_address = path.is_some() && self.is_of_address(parts, client) == Some(true);
        let path = path.as_deref().unwrap_or(parts.rest);
        let target = self.target_origin(self.listener.as_ref()?.0);
        if is_of_listener
            || is_of_address
            || target.is_some_and(|it| it.is_target_of(parts, ListeningPort::Unknown))
        {
            return Some(public.url(path));
        }
        let origin = url.strip_suffix(parts.rest)?;
        public.is_host_of(parts).then(|| [origin, path].concat())
    }

    fn cookie(&self, cookie: &str) -> Option<String> {
        // Browsers reject such a cookie with any other path than `/`.
        if cookie.starts_with("__Host-") {
            return None;
        }
        let (pair, attributes) = cookie.split_once(';')?;
        let mut mapped = pair.to_owned();
        for attribute in attributes.split(';') {
            match attribute.split_once('=') {
                Some((name, path)) if name.trim().eq_ignore_ascii_case("path") => {
                    mapped.extend([";", name, "=", &self.cookie_path(path.trim())?]);
                }
                Some(_) | None => mapped.extend([";", attribute]),
            }
        }
        Some(mapped)
    }

    fn cookie_path(&self, path: &str) -> Option<String> {
        let covers_site =
            replace_prefix(&self.target_path, path.trim_end_matches('/'), "").is_some();
        let below = if covers_site { &self.target_path } else { path };
        replace_prefix(below, &self.target_path, &self.path).filter(|_| path.starts_with('/'))
    }
}

/// Replaces a prefix of whole segments. Returns `None` if `path` does not have it.
fn replace_prefix(path: &str, from: &str, to: &str) -> Option<String> {
    let rest = path.strip_prefix(from)?;
    let root = if to.is_empty() && !rest.starts_with('/') {
        "/"
    } else {
        ""
    };
    (rest.is_empty() || rest.starts_with(['/', '?', '#'])).then(|| [to, root, rest].concat())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_urls,
    [
        "/app//a;b/%2e%2e/%252e\\c",
        "http://target.test:80/app/a?b",
        "0; url='//192.0.2.1/app'",
        "a=b; Path=/app/c; Secure"
    ],
    |text: &str| {
        let has_parent = PathReadings::new(text).has_parent_segment();
        let decoded = percent_decode_str(text).decode_utf8_lossy();
        assert!(has_parent || decoded.split(['/', '\\']).all(|segment| segment != ".."));

        let [host, target] = ["site.test", "target.test"].map(HeaderValue::from_static);
        let client = Client::new(None, Scheme::Https, Some(host));
        let address = Target::Address(([192, 0, 2, 1], 80).into());
        let mapping =
            UrlMapping::new("/", Some("/app"), Some(target)).with_listener(Scheme::Http, address);
        assert!(
            mapping
                .to_target(text)
                .is_none_or(|path| path.starts_with("/app"))
        );
        // A redirect to a path must not become one to another host.
        if let Some(url) = mapping.location(text, &client, None) {
            assert!(text.starts_with("//") || !url.starts_with("//"));
        }
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            let mut headers = HeaderMap::new();
            headers.insert(http::header::REFRESH, value.clone());
            rewrite::refresh(&mut headers, &|url| Some(url.to_owned()));
            assert_eq!(headers[http::header::REFRESH], value);
        }
        if let Some(cookie) = mapping.cookie(text) {
            assert_eq!(cookie.split(';').next(), text.split(';').next());
        }
    }
);

#[cfg(test)]
mod tests {
    use http::header::{HeaderName, REFERER, REFRESH};

    use super::*;

    fn to_user(path: &str, target_path: &str, name: &HeaderName, value: &str) -> HeaderValue {
        let mut headers = HeaderMap::from_iter([(name.clone(), value.parse().unwrap())]);
        let client = Client::new(None, Scheme::Https, "shop".parse().ok());
        UrlMapping::new(path, Some(target_path), "inner".parse().ok())
            .with_listener(Scheme::Http, "10.0.0.5:8080".parse().unwrap())
            .to_user(&mut headers, &client, None);
        headers[name].clone()
    }

    #[test]
    fn other_spellings_of_a_path_are_recognized() {
        for path in [
            "//admin",
            "/./admin/x",
            "/%61dmin",
            "/%2561dmin",
            "/ADMIN",
            "/admin;x",
            "/;x%2fy/admin",
            "/admin%2fx",
            "/\\admin",
            "/admin\u{F0023}",
            "/admin%00",
        ] {
            assert!(
                PathReadings::new(path).may_belong_to("/admin", "/"),
                "{path}"
            );
        }
        for path in [
            "/a/..",
            "/a/%2e%2E/b",
            "/a/..;x/b",
            "/a%2f..%5cb",
            "/a;%2f../b",
            "/%252e./b",
        ] {
            assert!(PathReadings::new(path).has_parent_segment(), "{path}");
        }
        for path in [
            "/",
            "/administrator",
            "/a/admin",
            "/group%2Fproject",
            "/a..b/...",
            "/a//b;c",
        ] {
            let readings = PathReadings::new(path);
            assert!(
                !readings.has_parent_segment() && !readings.may_belong_to("/admin", "/"),
                "{path}"
            );
        }
        assert!(!PathReadings::new("/admin/login").may_belong_to("/admin", "/admin/login"));
    }

    #[test]
    fn requested_paths_are_mapped() {
        for (path, target_path, requested, expected) in [
            ("/app", "/", "/app", "/"),
            ("/app", "/", "/app?a", "/?a"),
            ("/app/", "/v1", "/app/x/", "/v1/x/"),
            ("/", "/v1/", "/", "/v1/"),
            ("/", "/", "//a", "//a"),
        ] {
            assert_eq!(
                UrlMapping::new(path, Some(target_path), None)
                    .to_target(requested)
                    .unwrap(),
                expected
            );
        }
    }

    #[test]
    fn only_the_own_referer_is_mapped() {
        let client = Client::new(None, Scheme::Https, "shop".parse().ok());
        let mapping = UrlMapping::new("/app", Some("/"), "inner".parse().ok());
        for (url, expected) in [
            ("https://shop/app/a?b", "http://inner/a?b"),
            ("https://shop.other/app", "https://shop.other/app"),
            ("http://shop/app", "http://shop/app"),
        ] {
            let mut headers = HeaderMap::from_iter([(REFERER, url.parse().unwrap())]);
            mapping.map_referer(&mut headers, &client, Scheme::Http);
            assert_eq!(headers[REFERER], expected);
        }
    }

    #[test]
    fn locations_are_mapped_back() {
        for (url, expected) in [
            ("/v1/a?b", "/app/a?b"),
            ("http://inner/v1#a", "https://shop/app#a"),
            ("http://Inner:8080/x", "https://shop/x"),
            ("https://shop:443/v1/", "https://shop:443/app/"),
            ("//shop/v1", "//shop/app"),
        ] {
            assert_eq!(to_user("/app", "/v1", &LOCATION, url), expected);
        }
        for url in [
            "/v10",
            "v1/a",
            "https://other/v1",
            "https://shop:1/v1",
            "/v1//other",
            "?a=http://inner/",
        ] {
            assert_eq!(to_user("/", "/v1", &CONTENT_LOCATION, url), url);
        }
    }

    #[test]
    fn redirects_to_the_listener_of_the_target_are_mapped_back() {
        let (http, https) = (Scheme::Http, Scheme::Https);
        // The requested origin, the target's scheme and port, its redirect from `/a`, and whether that is mapped.
        for (origin, scheme, port, url, is_mapped) in [
            ("https://shop", http, Some(8080), "http://shop:8080/b", true),
            ("https://shop", http, None, "http://Shop:3000/b", true),
            ("https://shop", http, Some(8080), "http://shop/b", true),
            ("http://shop:81", http, Some(80), "http://shop/b", true),
            (
                "https://shop:444",
                http,
                Some(80),
                "http://shop:444/b",
                true,
            ),
            ("http://shop", https, None, "https://shop:8443/b", true),
            (
                "https://shop",
                http,
                Some(8080),
                "http://shop:9000/b",
                false,
            ),
            ("https://shop", http, None, "https://shop:8443/b", false),
            ("https://shop", http, None, "http://other/b", false),
            ("http://shop", https, Some(443), "https://shop/b", false),
            ("https://shop", http, None, "http://shop/a", false),
        ] {
            let (own_scheme, host) = origin.split_once("://").unwrap();
            let client = Client::new(
                None,
                if own_scheme == "http" { http } else { https },
                host.parse().ok(),
            );
            let mut headers = HeaderMap::from_iter([(LOCATION, url.parse().unwrap())]);
            let target = port.map_or("service:web".to_owned(), |port| format!("10.0.0.5:{port}"));
            let mapping =
                UrlMapping::new("/", None, None).with_listener(scheme, target.parse().unwrap());
            mapping.to_user(&mut headers, &client, Some("/a"));
            let expected = if is_mapped {
                format!("{origin}/b")
            } else {
                url.to_owned()
            };
            assert_eq!(headers[LOCATION], expected, "{origin} {url}");
        }
    }

    #[test]
    fn redirects_to_the_address_of_the_target_are_mapped_back() {
        use Scheme::{Http, Https};
        for (scheme, target, origin, is_mapped) in [
            (Http, "10.0.0.5:8080", "http://10.0.0.5:8080", true),
            (Http, "10.0.0.5:8080", "https://10.0.0.5:8080", true),
            (Http, "10.0.0.5:80", "http://10.0.0.5", true),
            (Http, "[::1]:80", "http://[0::1]", true),
            (Https, "nas.lan:443", "HTTPS://NAS.lan", true),
            (Https, "nas.lan:443", "https://nas.lan:443", true),
            (Https, "nas.lan:443", "//nas.lan", true),
            (Https, "nas.lan:443", "http://nas.lan", false),
            (Http, "nas.lan:80", "https://nas.lan", false),
            (Http, "nas.lan:80", "http://nas.lan:8080", false),
            (Http, "nas.lan:80", "http://nas.lan.example", false),
            (Http, "nas.lan:80", "http://nas.lan:80@other", false),
            (Http, "127.0.0.1:8080", "http://localhost:8080", false),
            (Http, "service:web", "http://127.0.0.1:8080", false),
            (Http, "service:web", "http://service:web", false),
        ] {
            let url = format!("{origin}/v1/a?b");
            let mut headers = HeaderMap::new();
            headers.insert(LOCATION, url.parse().unwrap());
            headers.insert(REFRESH, format!("3; url={url}").parse().unwrap());
            let client = Client::new(None, Https, "shop".parse().ok());
            UrlMapping::new("/app", Some("/v1"), None)
                .with_listener(scheme, target.parse().unwrap())
                .to_user(&mut headers, &client, None);
            let expected = if is_mapped {
                "https://shop/app/a?b"
            } else {
                &url
            };
            assert_eq!(headers[LOCATION], expected, "{target}");
            assert_eq!(headers[REFRESH], format!("3; url={expected}"), "{target}");
        }
    }

    #[test]
    fn a_target_with_the_name_of_its_site_can_enforce_https() {
        let mut headers = HeaderMap::new();
        headers.insert(LOCATION, "https://shop/b".parse().unwrap());
        let client = Client::new(None, Scheme::Http, "shop".parse().ok());
        UrlMapping::new("/", None, None)
            .with_listener(Scheme::Https, "shop:443".parse().unwrap())
            .to_user(&mut headers, &client, None);
        assert_eq!(headers[LOCATION], "https://shop/b");
    }

    #[test]
    fn cookie_paths_are_mapped_back() {
        for (cookie, expected) in [
            ("a=b; path=/v1/x; Secure", "a=b; path=/app/x; Secure"),
            ("path=/v1; Path=/", "path=/v1; Path=/app"),
            ("a=b; Path=/v10", "a=b; Path=/v10"),
            ("__Host-a=b; Path=/", "__Host-a=b; Path=/"),
        ] {
            assert_eq!(to_user("/app", "/v1", &SET_COOKIE, cookie), expected);
        }
    }
}
