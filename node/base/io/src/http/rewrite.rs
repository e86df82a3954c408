//! Gives a target its own host in `Host`, `Origin` and `Referer`, and finds that host in the URLs of its responses.
//! Sites and shares both use it. Only a header that changes costs an allocation.

use http::header::{Entry, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN, REFERER, REFRESH};
use mesh_proto::target::split_port;

/// The parts of an HTTP URL, as they were written.
#[derive(Debug, Clone, Copy)]
pub struct UrlParts<'a> {
    /// Empty in a URL that begins with `//`.
    pub scheme: &'a str,
    /// Never empty.
    pub authority: &'a str,
    /// The path, the query and the fragment.
    pub rest: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Returns `None` for a URL without a host, or of another protocol.
    pub fn parse(url: &'a str) -> Option<Self> {
        let (prefix, rest) = url.split_once("//")?;
        let is_http = ["http:", "https:", ""]
            .iter()
            .any(|known| prefix.eq_ignore_ascii_case(known));
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        (is_http && !authority.is_empty()).then_some(Self {
            scheme: prefix.trim_end_matches(':'),
            authority,
            rest,
        })
    }
}

/// The port on which a target listens. Servers such as nginx append it to the host of their redirects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListeningPort {
    /// Other ports belong to other servers.
    Known(u16),
    /// Any port qualifies, unless the host has one.
    Unknown,
}

/// The scheme and the host under which a client or a target knows a site.
#[derive(Debug, Clone, Copy)]
pub struct WebOrigin<'a> {
    /// `http` or `https`.
    pub scheme: &'a str,
    /// As in `Host`, with an optional port.
    pub host: &'a str,
}

impl WebOrigin<'_> {
    /// Returns the URL with this origin and [`UrlParts::rest`].
    pub fn url(&self, rest: &str) -> String {
        [self.scheme, "://", self.host, rest].concat()
    }

    /// Whether the value of a request's `Origin` is this origin.
    pub fn matches(&self, origin: &HeaderValue) -> bool {
        let url = origin.to_str().ok().and_then(UrlParts::parse);
        url.is_some_and(|url| url.rest.is_empty() && self.has_page(url))
    }

    /// Whether a URL has this host and port, with either scheme.
    pub fn is_host_of(&self, url: UrlParts<'_>) -> bool {
        let ((own_name, own_port), (name, port)) =
            (split_port(self.host), split_port(url.authority));
        let default = self.default_port(url);
        own_name.eq_ignore_ascii_case(name)
            && own_port.unwrap_or(default) == port.unwrap_or(default)
    }

    /// Whether a URL in a response names the target that has this origin.
    pub fn is_target_of(&self, url: UrlParts<'_>, listening: ListeningPort) -> bool {
        let ((own_name, own_port), (name, port)) =
            (split_port(self.host), split_port(url.authority));
        let is_listening = match listening {
            ListeningPort::Known(known) => known == port.unwrap_or(self.default_port(url)),
            ListeningPort::Unknown => own_port.is_none(),
        };
        self.is_host_of(url) || (is_listening && own_name.eq_ignore_ascii_case(name))
    }

    fn has_page(&self, url: UrlParts<'_>) -> bool {
        // A server in front of the proxy may have terminated TLS.
        (url.scheme == self.scheme || url.scheme == "https")
            && url.authority.eq_ignore_ascii_case(self.host)
    }

    fn default_port(&self, url: UrlParts<'_>) -> u16 {
        let scheme = if url.scheme.is_empty() {
            self.scheme
        } else {
            url.scheme
        };
        if scheme.eq_ignore_ascii_case("https") {
            443
        } else {
            80
        }
    }
}

/// Sets `Host`, and replaces an `Origin` of `public`, because applications compare the two. Other origins remain, so
/// that the target still recognizes requests from other pages. Returns whether `Origin` was replaced.
pub fn host_and_origin(
    headers: &mut HeaderMap,
    public: &[WebOrigin<'_>],
    scheme: &str,
    host: HeaderValue,
) -> bool {
    let origin = headers
        .get(ORIGIN)
        .filter(|origin| public.iter().any(|own| own.matches(origin)))
        .and_then(|_| host.to_str().ok())
        .and_then(|host| WebOrigin { scheme, host }.url("").try_into().ok());
    headers.insert(HOST, host);
    origin
        .map(|origin| headers.insert(ORIGIN, origin))
        .is_some()
}

/// Moves a `Referer` from `public` to `target`. `target_path` may replace its path and query.
pub fn referer(
    headers: &mut HeaderMap,
    public: &[WebOrigin<'_>],
    target: WebOrigin<'_>,
    target_path: &dyn Fn(&str) -> Option<String>,
) {
    field(headers, REFERER, &|url| {
        let url = UrlParts::parse(url).filter(|url| public.iter().any(|own| own.has_page(*url)))?;
        Some(target.url(target_path(url.rest).as_deref().unwrap_or(url.rest)))
    });
}

/// Replaces the URL in `Refresh` if `map` returns a new one. The delay and the quotes remain.
pub fn refresh(headers: &mut HeaderMap, map: &dyn Fn(&str) -> Option<String>) {
    field(headers, REFRESH, &|value| {
        let (before, url, after) = split_refresh(value)?;
        Some([before, &map(url)?, after].concat())
    });
}

/// Splits a value such as `5; url='/next'` around its URL. Browsers also accept a comma or a space after the delay, and
/// need neither `url=` nor the quotes.
fn split_refresh(value: &str) -> Option<(&str, &str, &str)> {
    let (_delay, rest) = value.split_once([';', ',', ' ', '\t'])?;
    let rest = rest.trim_start_matches([';', ',', ' ', '\t']);
    let rest = match rest.split_once('=') {
        Some((name, url)) if name.trim_end().eq_ignore_ascii_case("url") => url.trim_start(),
        Some(_) | None => rest,
    };
    let (rest, url_bytes) = match rest.split_at_checked(1) {
        Some((quote @ ("'" | "\""), quoted)) => (quoted, quoted.find(quote)),
        Some(_) | None => (rest, None),
    };
    let (url, after) = rest.split_at(url_bytes.unwrap_or(rest.len()));
    Some((value.strip_suffix(rest)?, url, after))
}

/// Replaces the values of a header for which `map` returns a new one.
pub fn field(headers: &mut HeaderMap, name: HeaderName, map: &dyn Fn(&str) -> Option<String>) {
    // `entry` would make room for a missing header.
    if headers.contains_key(&name)
        && let Entry::Occupied(mut entry) = headers.entry(name)
    {
        for value in entry.iter_mut() {
            let mapped = match std::str::from_utf8(value.as_bytes()) {
                Ok(text) => map(text).map(String::into_bytes),
                Err(_) => map_as_latin1(value.as_bytes(), map),
            };
            if let Some(mapped) = mapped.and_then(|mapped| mapped.try_into().ok()) {
                *value = mapped;
            }
        }
    }
}

/// Lets `map` see each byte as one character, so that the bytes that it leaves alone stay the same in any encoding.
fn map_as_latin1(value: &[u8], map: &dyn Fn(&str) -> Option<String>) -> Option<Vec<u8>> {
    let text: String = value.iter().copied().map(char::from).collect();
    map(&text)?
        .chars()
        .map(|character| u8::try_from(character).ok())
        .collect()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    urls_in_headers,
    [
        "5; url='https://a.test:8/b?c' ",
        "0 , \"/ü\"",
        b"1 /caf\xe9",
        "//[::1]:80#a"
    ],
    |data: &[u8]| {
        let Ok(value) = HeaderValue::from_bytes(data) else {
            return;
        };
        if let Some(url) = value.to_str().ok().and_then(UrlParts::parse) {
            let origin = WebOrigin {
                scheme: "http",
                host: url.authority,
            };
            assert!(origin.is_host_of(url) && data.ends_with(url.rest.as_bytes()));
        }
        let mut headers = HeaderMap::new();
        headers.insert(REFRESH, value);
        refresh(&mut headers, &|url| Some(url.to_owned()));
        assert_eq!(headers[REFRESH].as_bytes(), data);
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_recognized_by_its_host_or_its_listening_port() {
        // The results if the target is known to listen on 3000, and if its port is unknown.
        for (host, url, expected) in [
            ("app", "HTTPS://App:443", [true, true]),
            ("app:80", "//app/a", [true, true]),
            ("[::1]", "http://[::1]:3000", [true, true]),
            ("app", "http://app:8080", [false, true]),
            ("app:81", "http://app:3000", [true, false]),
            ("app", "http://app.test:3000", [false, false]),
            ("app", "http://app:3000@other", [false, false]),
        ] {
            let (target, parts) = (
                WebOrigin {
                    scheme: "http",
                    host,
                },
                UrlParts::parse(url).unwrap(),
            );
            let ports = [ListeningPort::Known(3000), ListeningPort::Unknown];
            assert_eq!(
                ports.map(|port| target.is_target_of(parts, port)),
                expected,
                "{host} {url}"
            );
        }
    }

    #[test]
    fn only_the_url_of_a_refresh_is_replaced() {
        for (value, expected) in [
            ("5; url=/a?b=c;d", "5; url=</a?b=c;d>"),
            ("0;URL = '/a' ", "0;URL = '</a>' "),
            ("0.5 , \"/it's\"", "0.5 , \"</it's>\""),
            ("1 /a?url=b", "1 </a?url=b>"),
            ("1; url='/ü", "1; url='</ü>"),
            ("30", "30"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(REFRESH, HeaderValue::from_bytes(value.as_bytes()).unwrap());
            refresh(&mut headers, &|url| Some(format!("<{url}>")));
            assert_eq!(headers[REFRESH], expected);
        }
    }

    #[test]
    fn a_rewritten_value_keeps_bytes_that_are_not_utf8() {
        let mut headers = HeaderMap::new();
        headers.insert(REFERER, HeaderValue::from_bytes(b"/caf\xe9").unwrap());
        field(&mut headers, REFERER, &|url| Some(format!("/app{url}")));
        assert_eq!(headers[REFERER].as_bytes(), b"/app/caf\xe9");
    }

    #[test]
    fn a_rewritten_value_may_have_utf8() {
        let value = HeaderValue::from_bytes("/büro".as_bytes()).unwrap();
        let mut headers = HeaderMap::from_iter([(http::header::LOCATION, value)]);
        field(&mut headers, http::header::LOCATION, &|path| {
            Some(format!("/app{path}"))
        });
        assert_eq!(headers["location"], "/app/büro");
    }
}
