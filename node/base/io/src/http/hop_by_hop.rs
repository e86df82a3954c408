//! The headers that apply to one connection only (RFC 9110, section 7.6.1), and the kind of connection that a request
//! needs.

use std::time::Duration;

use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, HeaderMap, HeaderName,
    HeaderValue, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::{Request, StatusCode, Uri, Version};
use http_body::Body;

use super::request_target;

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");

/// Replaces the hop-by-hop headers of a request of `version` by those for HTTP/1.1. `has_body` is true if there is or
/// may be a body.
pub fn to_target(
    headers: &mut HeaderMap,
    version: Version,
    upgrade: Option<HeaderValue>,
    has_body: bool,
) {
    let trailers = list_has(headers, &TE, "trailers");
    strip_hop_by_hop(headers);
    // `Connection` must list both headers (RFC 9110, section 7.6.1).
    let mut connection = Vec::new();
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        connection.push("upgrade");
    }
    if trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
        connection.push("te");
    }
    if !connection.is_empty()
        && let Ok(value) = HeaderValue::from_str(&connection.join(", "))
    {
        headers.insert(CONNECTION, value);
    }
    if has_body && !headers.contains_key(CONTENT_LENGTH) {
        // Without this header, hyper would drop the body of a GET request.
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    if version >= Version::HTTP_2 {
        join_cookies(headers);
    }
}

/// Converts the head of a request from HTTP/1.1 to HTTP/2.
pub fn to_http2(head: &mut http::request::Parts, scheme: &str) -> http::Result<()> {
    let host = head.headers.remove(HOST);
    let authority = host.as_ref().map(HeaderValue::as_bytes).unwrap_or_default();
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    head.uri = Uri::builder()
        .scheme(scheme)
        .authority(authority)
        .path_and_query(&*request_target::encoded(path))
        .build()?;
    head.version = Version::HTTP_2;
    // HTTP/2 forbids them (RFC 9113, section 8.2.2).
    head.headers.remove(CONNECTION);
    head.headers.remove(TRANSFER_ENCODING);
    Ok(())
}

/// Replaces the hop-by-hop headers of a response by those for a user with `version`.
pub fn to_user(headers: &mut HeaderMap, status: StatusCode, version: Version) {
    // With status 426, the target offers protocols that the user can request.
    let offer = matches!(
        status,
        StatusCode::SWITCHING_PROTOCOLS | StatusCode::UPGRADE_REQUIRED
    ) && version == Version::HTTP_11;
    let upgrades: Vec<_> = if offer {
        headers.get_all(UPGRADE).iter().cloned().collect()
    } else {
        Vec::new()
    };
    strip_hop_by_hop(headers);
    repair_length(headers, status);
    if !upgrades.is_empty() {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        for upgrade in upgrades {
            headers.append(UPGRADE, upgrade);
        }
    }
}

/// Leaves at most one number in the `Content-Length` of a response, and none if its status forbids the header (RFC
/// 9110, section 8.6). HTTP/1.1 clients tolerate both mistakes, but HTTP/2 clients reject them.
fn repair_length(headers: &mut HeaderMap, status: StatusCode) {
    if status.is_informational() || status == StatusCode::NO_CONTENT {
        headers.remove(CONTENT_LENGTH);
        return;
    }
    let values = headers.get_all(CONTENT_LENGTH).iter();
    let mut lengths = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    // The body is read by the first length.
    let first = lengths.next();
    if lengths.next().is_some()
        && let Some(Ok(first)) = first.map(|first| HeaderValue::from_bytes(first.trim_ascii()))
    {
        headers.insert(CONTENT_LENGTH, first);
    }
}

/// Removes a `Content-Length` that `Transfer-Encoding` overrides (RFC 9112, section 6.3). The next recipient would
/// cut the body at that length.
pub fn remove_overridden_length(headers: &mut HeaderMap) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
}

/// Whether a body has a transfer coding other than `chunked`, which would be forwarded without its header. hyper also
/// decodes no chunks if the list ends with an empty element.
pub fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let codings = headers.get_all(TRANSFER_ENCODING).iter();
    let mut codings = codings
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii);
    let is_other = |coding: &[u8]| !coding.eq_ignore_ascii_case(b"chunked");
    codings.next_back().is_some_and(is_other)
        || codings.any(|coding| !coding.is_empty() && is_other(coding))
}

/// Returns how long a target keeps idle connections open, if it specifies that.
pub(crate) fn keep_alive_timeout(headers: &HeaderMap) -> Option<Duration> {
    let values = headers.get_all(KEEP_ALIVE).iter();
    let mut parameters = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    parameters.find_map(|parameter| {
        let (name, value) = std::str::from_utf8(parameter).ok()?.split_once('=')?;
        let seconds = value.trim().trim_matches('"').parse().ok()?;
        name.trim()
            .eq_ignore_ascii_case("timeout")
            .then_some(Duration::from_secs(seconds))
    })
}

/// Returns the protocols that a user wants to switch to. Unless all of them may be forwarded, the header is ignored,
/// and the request is served with HTTP/1.1.
pub fn wanted_upgrade(headers: &HeaderMap, version: Version) -> Option<HeaderValue> {
    if version != Version::HTTP_11 || !list_has(headers, &CONNECTION, "upgrade") {
        return None;
    }
    let mut upgrades = headers.get_all(UPGRADE).iter();
    let upgrade = upgrades.next()?;
    let one = upgrades.next().is_none();
    let mut protocols = upgrade.to_str().ok()?.split(',').map(str::trim_ascii);
    (one && protocols.all(may_upgrade_to)).then(|| upgrade.clone())
}

/// Whether `protocol` is well-formed (RFC 9110, section 7.8), and carries no further HTTP requests, which would reach
/// the target without a check of their paths and headers. Targets repair malformed names in different ways.
fn may_upgrade_to(protocol: &str) -> bool {
    let is_token = |text: &str| {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        !text.is_empty() && text.bytes().all(is_allowed)
    };
    let protocol = protocol.to_ascii_lowercase();
    // Without a version or a draft number, as in `TLS/1.2` (RFC 2817) and `h2-14`.
    let name = protocol.split(['/', '-']).next().unwrap_or_default();
    protocol.splitn(2, '/').all(is_token)
        && !matches!(name, "h2" | "http" | "tls")
        // A target may search for the name instead of comparing it.
        && !protocol.contains("h2c")
}

/// Whether a request is part of an authentication that applies to its connection.
pub fn authenticates_connection(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| {
        let scheme = value.as_bytes().trim_ascii_start();
        let end = scheme.iter().position(|byte| !byte.is_ascii_alphanumeric());
        let scheme = &scheme[..end.unwrap_or(scheme.len())];
        [&b"ntlm"[..], b"negotiate"]
            .iter()
            .any(|scheme_of_connection| scheme.eq_ignore_ascii_case(scheme_of_connection))
    })
}

/// Whether a request may be sent again although the target may have received it (RFC 9110, section 9.2.2). A body would
/// not be available again.
pub fn is_repeatable(request: &Request<impl Body>) -> bool {
    request.body().is_end_stream() && request.method().is_idempotent()
}

/// Whether a request is a gRPC call, which needs HTTP/2 to the target. gRPC-Web does not.
pub fn is_grpc(headers: &HeaderMap, version: Version) -> bool {
    version == Version::HTTP_2
        && headers.get(CONTENT_TYPE).is_some_and(|value| {
            let mut parts = value.as_bytes().split(|byte| b"+; ".contains(byte));
            parts
                .next()
                .is_some_and(|base| base.eq_ignore_ascii_case(b"application/grpc"))
        })
}

/// Removes hop-by-hop headers, including those that `Connection` lists.
fn strip_hop_by_hop(headers: &mut HeaderMap) {
    // Most messages have at most `Connection: keep-alive`, and one pass costs less than a search for each name.
    let is_usual = |(name, value): (&HeaderName, &HeaderValue)| match name.as_str() {
        "connection" => value.as_bytes().eq_ignore_ascii_case(b"keep-alive"),
        "keep-alive" | "te" | "transfer-encoding" | "upgrade" => false,
        name => !name.starts_with("proxy-"),
    };
    if headers.iter().all(is_usual) {
        headers.remove(CONNECTION);
        return;
    }
    remove_overridden_length(headers);
    let named: Vec<HeaderName> = headers
        .get_all(CONNECTION)
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok())
        .collect();
    let proxy: Vec<HeaderName> = headers
        .keys()
        // `Proxy-Status` is the only end-to-end header with this prefix (RFC 9209).
        .filter(|name| name.as_str().starts_with("proxy-") && **name != PROXY_STATUS)
        .cloned()
        .collect();
    for name in named.iter().chain(&proxy) {
        headers.remove(name);
    }
    for name in [CONNECTION, KEEP_ALIVE, TE, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }
}

/// Whether a comma-separated list has an element, ignoring case and parameters.
pub fn list_has(headers: &HeaderMap, name: &HeaderName, element: &str) -> bool {
    headers.get_all(name).iter().any(|value| {
        value.as_bytes().split(|byte| *byte == b',').any(|item| {
            let item = item.split(|byte| *byte == b';').next().unwrap_or_default();
            item.trim_ascii().eq_ignore_ascii_case(element.as_bytes())
        })
    })
}

/// Joins cookies, which HTTP/2 may split and HTTP/1.1 may not (RFC 9113, section 8.2.3).
pub fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<_> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    http_fields,
    [
        "connection:upgrade, a\nupgrade:websocket\nte:trailers;q=1\nproxy-a:b\na:b",
        "transfer-encoding:gzip, chunked\ncontent-length:1\nkeep-alive:timeout=5",
        "authorization:NTLM a\ncookie:a=b\ncookie:c=d\ncontent-type:application/grpc"
    ],
    |text: &str| {
        let parsed = text.lines().filter_map(|line| {
            let (name, value) = line.split_once(':')?;
            name.parse::<HeaderName>()
                .ok()
                .zip(value.parse::<HeaderValue>().ok())
        });
        let mut headers: HeaderMap = parsed.collect();
        std::hint::black_box((
            has_unknown_coding(&headers),
            keep_alive_timeout(&headers),
            authenticates_connection(&headers),
            is_grpc(&headers, Version::HTTP_2),
        ));
        to_user(&mut headers.clone(), StatusCode::OK, Version::HTTP_2);
        let upgrade = wanted_upgrade(&headers, Version::HTTP_11);
        to_target(&mut headers, Version::HTTP_2, upgrade, true);
        assert!(!list_has(&headers, &UPGRADE, "h2c"));
        assert_ne!(
            headers.contains_key(CONTENT_LENGTH),
            headers.contains_key(TRANSFER_ENCODING)
        );
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn upgrades_cannot_carry_unchecked_requests() {
        let is_forwarded = |value: &[u8]| {
            let headers = HeaderMap::from_iter([
                (CONNECTION, HeaderValue::from_static("upgrade")),
                (UPGRADE, HeaderValue::from_bytes(value).unwrap()),
            ]);
            wanted_upgrade(&headers, Version::HTTP_11).is_some()
        };
        for value in ["WebSocket", "SPDY/3.1", "tcp", "a-b/1, websocket"] {
            assert!(is_forwarded(value.as_bytes()), "{value}");
        }
        let ignored = b"H2C|h2c,|,h2c|websocket, h2c|h2c\xa0|\x85h2c|h2c;a|\"h2c\"|h2c/1|h2c-14|h2|h2-14|HTTP/2.0|\
            TLS/1.2, HTTP/1.1|web socket|websocket\xa0|a/|a/1/2|";
        for value in ignored.split(|byte| *byte == b'|') {
            assert!(!is_forwarded(value), "{}", value.escape_ascii());
        }
    }

    #[test]
    fn a_response_gets_one_valid_length() {
        for (status, sent, expected) in [
            (200, &["2"][..], &["2"][..]),
            (302, &["2", "2"], &["2"]),
            (200, &["2 , 2"], &["2"]),
            (204, &["2"], &[]),
            (304, &["2"], &["2"]),
            (200, &[], &[]),
        ] {
            let mut headers: HeaderMap = sent
                .iter()
                .map(|length| (CONTENT_LENGTH, HeaderValue::from_static(length)))
                .collect();
            to_user(&mut headers, status.try_into().unwrap(), Version::HTTP_2);
            let lengths: Vec<_> = headers.get_all(CONTENT_LENGTH).iter().collect();
            assert_eq!(lengths, expected, "{status} {sent:?}");
        }
    }

    #[test]
    fn authentication_of_connections() {
        for (value, expected) in [
            ("NTLM TlRMTVNTUAAB", true),
            ("ntlm", true),
            ("Negotiate YII=", true),
            (" negotiate  YII=", true),
            ("Basic bnRsbTp4", false),
            ("Bearer ntlm", false),
            ("NTLMv3 x", false),
        ] {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, value.parse().unwrap())]);
            assert_eq!(authenticates_connection(&headers), expected, "{value}");
        }
        assert!(!authenticates_connection(&HeaderMap::new()));
    }

    #[test]
    fn grpc_is_recognized_by_version_and_content_type() {
        for (value, expected) in [
            ("application/grpc", true),
            ("application/grpc+proto", true),
            ("Application/GRPC; x=y", true),
            ("application/grpc-web+proto", false),
            ("text/plain", false),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, value.parse().unwrap())]);
            assert_eq!(is_grpc(&headers, Version::HTTP_2), expected, "{value}");
            assert!(!is_grpc(&headers, Version::HTTP_11));
        }
    }
}
