//! The host names of an ingress.
//!
//! Any web page can make the browser send requests to listeners on the user's own host. On a
//! loopback address, an ingress therefore serves only requests for a loopback name: a page of
//! another site sends that site's name, even if its DNS entry is 127.0.0.1. It also rejects
//! requests that a page of another site makes (`Origin`).

use std::net::{IpAddr, SocketAddr};

use http::Version;
use http::header::{HOST, HeaderMap, HeaderValue, ORIGIN};
use http::uri::Authority;
use mesh_io::http::web;
use mesh_proto::target::without_brackets;

/// The host names of an ingress.
#[derive(Debug, Clone)]
pub(super) struct Hosts {
    /// In lower case, without ports; IP addresses without brackets.
    names: Vec<String>,
    loopback: bool,
}

impl Hosts {
    /// Combines the address of an ingress with the `hosts` in its config.
    pub(super) fn new(address: SocketAddr, names: &[String]) -> Self {
        Self {
            names: names.iter().map(|name| normalize(name)).collect(),
            loopback: address.ip().to_canonical().is_loopback(),
        }
    }

    /// Checks `Host` and `Origin` of a request.
    ///
    /// # Errors
    /// Returns the error and its remedy, if the request must not be served.
    pub(super) fn check(
        &self,
        host: Option<&HeaderValue>,
        headers: &HeaderMap,
    ) -> Result<(), String> {
        if !self.loopback && self.names.is_empty() {
            return Ok(());
        }
        if !host
            .and_then(|host| host.to_str().ok())
            .is_some_and(|host| self.serves(host))
        {
            let host = host.map_or("no Host".into(), |host| format!("the Host {host:?}"));
            return Err(format!(
                "this ingress does not serve {host}; use {}, or add the name to the ingress's `hosts`",
                self.names()
            ));
        }
        if self.loopback
            && let Some(origin) = foreign_origin(headers, |authority| self.serves(authority))
        {
            return Err(format!(
                "the request comes from a page of {origin:?}, another site, \
                 and this ingress listens on a loopback address; \
                 to allow it, add that site's name to the ingress's `hosts`"
            ));
        }
        Ok(())
    }

    fn serves(&self, authority: &str) -> bool {
        name_of(authority).is_some_and(|name| {
            (self.loopback && web::is_loopback_name(&name)) || self.names.contains(&name)
        })
    }

    fn names(&self) -> String {
        let loopback = self
            .loopback
            .then(|| "a loopback name such as localhost".to_owned());
        let names: Vec<String> = loopback
            .into_iter()
            .chain(self.names.iter().map(|name| format!("`{name}`")))
            .collect();
        names.join(" or ")
    }
}

/// Returns the `Origin` of a request, unless `serves` accepts its host and port.
pub(super) fn foreign_origin(
    headers: &HeaderMap,
    serves: impl Fn(&str) -> bool,
) -> Option<&HeaderValue> {
    headers.get_all(ORIGIN).into_iter().find(|origin| {
        let site = origin
            .to_str()
            .ok()
            .and_then(|origin| origin.split_once("://"));
        let is_own = *origin == "null" && web::is_same_origin(headers);
        !is_own && !site.is_some_and(|(_, authority)| serves(authority))
    })
}

/// Returns the normalized name in `host[:port]`, or `None` for any other text.
pub(super) fn name_of(authority: &str) -> Option<String> {
    let (name, port) = authority.split_once(':').unwrap_or((authority, ""));
    if is_normalized_name(name) && port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(name.to_owned());
    }
    let parsed: Authority = authority.parse().ok()?;
    let port = authority.strip_prefix(parsed.host())?;
    let is_valid = !parsed.host().is_empty()
        && port
            .bytes()
            .all(|byte| byte == b':' || byte.is_ascii_digit());
    is_valid.then(|| normalize(parsed.host()))
}

/// Recognizes the usual names, which need no parser.
fn is_normalized_name(name: &str) -> bool {
    let is_plain = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-');
    matches!(name.as_bytes(), [b'a'..=b'z', .., last] if *last != b'.')
        && name.bytes().all(is_plain)
}

/// Returns the host of a request, from the request line, HTTP/2's `:authority` or `Host`.
///
/// # Errors
/// If the host is ambiguous or malformed.
pub(super) fn host_of(
    headers: &HeaderMap,
    authority: Option<&Authority>,
    version: Version,
) -> Result<Option<HeaderValue>, &'static str> {
    let mut hosts = headers.get_all(HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() {
        return Err("there is more than one Host");
    }
    let Some(authority) = authority else {
        return Ok(host.cloned());
    };
    let authority =
        HeaderValue::from_str(authority.as_str()).map_err(|_| "the authority is malformed")?;
    // HTTP/1 ignores `Host` if the request line has a complete URI (RFC 9112, section 3.2.2).
    let differs = |host: &HeaderValue| !host.as_bytes().eq_ignore_ascii_case(authority.as_bytes());
    if version >= Version::HTTP_2 && host.is_some_and(differs) {
        return Err("Host and :authority differ");
    }
    Ok(Some(authority))
}

/// Normalizes a host name or address: lower case, without brackets and final dot.
fn normalize(host: &str) -> String {
    let bare = without_brackets(host);
    match bare.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => bare.strip_suffix('.').unwrap_or(bare).to_ascii_lowercase(),
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    host_field,
    [
        "App.Test.:8080",
        "[::ffff:127.0.0.1]:80",
        "localhost@a.test"
    ],
    |text: &str| {
        let name = name_of(text);
        assert_eq!(name, name_of(&text.to_ascii_uppercase()));
        assert!(name.is_none() || !text.contains(['/', '@']));
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use proptest::prelude::*;

    use super::*;

    fn check(hosts: &Hosts, host: Option<&str>, origin: Option<&str>) -> Result<(), String> {
        let mut headers = HeaderMap::new();
        if let Some(origin) = origin {
            headers.insert(ORIGIN, origin.parse().unwrap());
        }
        let host = host.map(|host| host.parse().unwrap());
        hosts.check(host.as_ref(), &headers)
    }

    #[test]
    fn a_loopback_ingress_serves_loopback_names() {
        let hosts = Hosts::new("127.0.0.1:8123".parse().unwrap(), &[]);
        for (host, origin, served) in [
            (Some("localhost:8123"), None, true),
            (Some("LocalHost"), None, true),
            (Some("localhost.:1"), None, true),
            (Some("127.0.0.1:9"), None, true),
            (Some("127.8.8.8"), None, true),
            (Some("[::1]:8123"), None, true),
            (None, None, false),
            (Some(""), None, false),
            (Some("rebound.example.com:8123"), None, false),
            (Some("localhost.example.com"), None, false),
            (Some("x@localhost"), None, false),
            (Some("localhost:8123"), Some("http://127.0.0.1:3000"), true),
            (
                Some("localhost:8123"),
                Some("https://evil.example.com"),
                false,
            ),
            (Some("localhost:8123"), Some("null"), false),
            (Some("localhost:8123"), Some(""), false),
            (
                Some("localhost:8123"),
                Some("http://localhost@evil.example.com"),
                false,
            ),
        ] {
            let checked = check(&hosts, host, origin);
            assert_eq!(checked.is_ok(), served, "{host:?} {origin:?}");
            if let Err(why) = checked {
                assert!(why.contains("`hosts`"), "{why}");
            }
        }
        let named = Hosts::new("[::1]:8123".parse().unwrap(), &["mesh.test".into()]);
        assert!(check(&named, Some("Mesh.Test:8123"), Some("http://mesh.test")).is_ok());
        assert!(check(&named, Some("localhost"), None).is_ok());
        assert!(check(&named, Some("other.test"), None).is_err());
    }

    #[test]
    fn other_ingresses_serve_configured_names() {
        let any = Hosts::new("0.0.0.0:8123".parse().unwrap(), &[]);
        assert!(check(&any, Some("whatever"), Some("https://evil.example.com")).is_ok());
        assert!(check(&any, None, None).is_ok());

        let named = Hosts::new(
            "0.0.0.0:8123".parse().unwrap(),
            &["mesh.example.com".into(), "2001:db8::1".into()],
        );
        assert!(
            check(
                &named,
                Some("mesh.example.com:8123"),
                Some("https://elsewhere")
            )
            .is_ok()
        );
        assert!(check(&named, Some("[2001:DB8:0::1]:8123"), None).is_ok());
        assert!(check(&named, Some("localhost"), None).is_err());
        assert!(check(&named, None, None).is_err());
    }

    #[test]
    fn a_request_has_one_host() {
        let mut headers = HeaderMap::new();
        let authority: Authority = "a:1".parse().unwrap();
        let other: Authority = "b".parse().unwrap();
        let (http1, http2) = (Version::HTTP_11, Version::HTTP_2);
        assert_eq!(host_of(&headers, None, http1), Ok(None));
        let host = |headers: &HeaderMap, authority: Option<&Authority>, version| {
            host_of(headers, authority, version).unwrap().unwrap()
        };
        assert_eq!(host(&headers, Some(&authority), http2), "a:1");
        headers.append(HOST, "A:1".parse().unwrap());
        assert_eq!(host(&headers, None, http1), "A:1");
        assert_eq!(host(&headers, Some(&authority), http2), "a:1");
        assert_eq!(host(&headers, Some(&other), http1), "b");
        assert!(host_of(&headers, Some(&other), http2).is_err());
        headers.append(HOST, "A:1".parse().unwrap());
        assert!(host_of(&headers, None, http1).is_err());
    }

    proptest! {
        #[test]
        fn never_panics(host in "\\PC*") {
            let hosts = Hosts::new("127.0.0.1:1".parse().unwrap(), std::slice::from_ref(&host));
            let _ = hosts.serves(&host);
        }
    }
}
