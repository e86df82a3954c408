//! Checks of requests that all HTTP listeners share: host names, origins and tokens.

use std::net::IpAddr;

use data_encoding::BASE64;
use http::header::{AUTHORIZATION, COOKIE, HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue};
use mesh_proto::target::without_brackets;

/// The value of `WWW-Authenticate` that makes a browser show its dialog.
pub const BASIC_CHALLENGE: &str =
    "Basic realm=\"mesh: any name, and a token as the password\", charset=\"UTF-8\"";

/// Returns whether a host name without a port is a loopback name or address.
pub fn is_loopback_name(host: &str) -> bool {
    let host = without_brackets(host);
    host.eq_ignore_ascii_case("localhost")
        || host
            .parse::<IpAddr>()
            .is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Returns whether the browser marked the request as same-origin. Such a request has `Origin: null` if the page's
/// referrer policy hides the origin. Pages cannot set `Sec-Fetch-Site` themselves (W3C Fetch Metadata).
pub fn is_same_origin(headers: &HeaderMap) -> bool {
    let mut sites = headers.get_all("sec-fetch-site").iter();
    sites.next().is_some_and(|site| site == "same-origin") && sites.next().is_none()
}

/// Returns whether `allowed` accepts the hosts in `Host` and, if present, in `Origin`. Ports are ignored.
pub fn is_same_site(headers: &HeaderMap, allowed: impl Fn(&str) -> bool) -> bool {
    let host = headers
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .and_then(host_of);
    let host_allowed = host.is_some_and(|host| allowed(&host));
    let origin_allowed = headers.get_all(ORIGIN).iter().all(|origin| {
        (origin == "null" && is_same_origin(headers))
            || origin
                .to_str()
                .ok()
                .and_then(|origin| origin.split_once("://"))
                .and_then(|(_, authority)| host_of(authority))
                .is_some_and(|host| allowed(&host))
    });
    host_allowed && origin_allowed
}

fn host_of(authority: &str) -> Option<String> {
    let authority: Authority = authority.parse().ok()?;
    // Neither header may contain user information.
    (!authority.as_str().contains('@')).then(|| authority.host().to_owned())
}

/// Returns the cookies of a request, each as `name=value`.
pub fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(COOKIE).into_iter();
    values.flat_map(|value| {
        let value = value.as_bytes();
        let mut start = 0;
        let ends = memchr::memchr_iter(b';', value).chain([value.len()]);
        ends.map(move |end| value[std::mem::replace(&mut start, end + 1)..end].trim_ascii())
    })
}

/// Returns the token of a request, from `X-Mesh-Token` or from `Authorization: Bearer`.
pub fn presented_token(headers: &HeaderMap) -> Option<&[u8]> {
    if let Some(token) = headers.get("x-mesh-token") {
        return Some(token.as_bytes());
    }
    let value = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked("bearer ".len())?;
    scheme
        .eq_ignore_ascii_case(b"bearer ")
        .then(|| token.trim_ascii())
}

/// Returns the value of `WWW-Authenticate` that requests a token (RFC 6750, section 3). `has_token` means that the
/// request had an invalid token.
pub fn bearer_challenge(has_token: bool) -> &'static str {
    if has_token {
        "Bearer realm=\"mesh\", error=\"invalid_token\""
    } else {
        "Bearer realm=\"mesh\""
    }
}

/// Returns whether a request has Basic credentials, valid or not.
pub fn has_basic_credentials(headers: &HeaderMap) -> bool {
    headers
        .get_all(AUTHORIZATION)
        .iter()
        .filter_map(|value| value.as_bytes().get(.."basic ".len()))
        .any(|scheme| scheme.eq_ignore_ascii_case(b"basic "))
}

/// Returns the password that a browser sends after its dialog (RFC 7617).
pub fn browser_password(headers: &HeaderMap) -> Option<Vec<u8>> {
    basic_credentials(headers.get(AUTHORIZATION)?).map(|(_, password)| password)
}

/// Returns the user name and the password in the value of an authorization header.
pub fn basic_credentials(value: &HeaderValue) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, credentials) = value.as_bytes().split_at_checked("basic ".len())?;
    if !scheme.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let credentials = BASE64.decode(credentials.trim_ascii()).ok()?;
    let colon = credentials.iter().position(|byte| *byte == b':')?;
    Some((
        credentials[..colon].to_vec(),
        credentials[colon + 1..].to_vec(),
    ))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    http_credentials,
    ["Basic YTpiOmM=", "Bearer token", "a=b; c=d"],
    |data: &[u8]| {
        let Ok(value) = HeaderValue::from_bytes(data) else {
            return;
        };
        if let Some((user, password)) = basic_credentials(&value) {
            assert!(!user.contains(&b':'));
            assert!(user.len() + password.len() < data.len());
        }
        let headers: HeaderMap =
            HeaderMap::from_iter([AUTHORIZATION, COOKIE].map(|name| (name, value.clone())));
        assert!(presented_token(&headers).is_none() || !has_basic_credentials(&headers));
        assert!(cookies(&headers).all(|cookie| !cookie.contains(&b';')));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_names() {
        for name in [
            "localhost",
            "LocalHost",
            "127.0.0.1",
            "127.8.8.8",
            "[::1]",
            "::1",
            "[::ffff:127.0.0.1]",
        ] {
            assert!(is_loopback_name(name), "{name}");
        }
        for name in [
            "",
            "localhost.example.com",
            "128.0.0.1",
            "[::2]",
            "0.0.0.0",
            "example.com",
        ] {
            assert!(!is_loopback_name(name), "{name}");
        }
    }
}
