//! The reach of WebDAV's methods, and the URLs in `Destination` and `If` (RFC 4918, section 10). A server rejects those that are not its own.

use http::header::CONNECTION;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use mesh_io::http::hop_by_hop::list_has;

use super::hosts;
use super::respond::ErrorResponse;
use super::route::Route;

const DEPTH: HeaderName = HeaderName::from_static("depth");
const DESTINATION: HeaderName = HeaderName::from_static("destination");
const IF: HeaderName = HeaderName::from_static("if");

/// Maps the URLs of a request to those of the target.
///
/// `map_path` returns the target's path for a requested one, or `None` if the request must not reach it. It is called
/// for the URLs of all hosts, because some servers ignore the host.
pub(super) fn map_urls<B>(
    request: &mut Request<B>,
    route: &Route,
    map_path: impl Fn(&str) -> Option<String>,
) -> Result<(), ErrorResponse> {
    let is_transfer = is_transfer(request.method());
    let headers = request.headers_mut();
    let map = |url: &str| {
        let Some((authority, path)) = split(url) else {
            return map_path(url);
        };
        let (origin, path) = (&url[..url.len() - path.len()], map_path(path)?);
        if route
            .client
            .host()
            .is_none_or(|own| hosts::name_of(own) != hosts::name_of(authority))
        {
            return Some(format!("{origin}{path}"));
        }
        Some(format!(
            "{}://{}{path}",
            route.scheme,
            route.host.to_str().ok()?
        ))
    };
    if !replace(headers, DESTINATION, map) && is_transfer {
        return Err(ErrorResponse::outside_site());
    }
    replace(headers, IF, |conditions| {
        // Lock tokens have angle brackets too, and are not changed.
        let parts = conditions.split_inclusive(['<', '>']).map(|part| {
            let url = part
                .strip_suffix('>')
                .filter(|url| url.starts_with('/') || split(url).is_some());
            url.and_then(map)
                .map_or_else(|| part.to_owned(), |url| url + ">")
        });
        Some(parts.collect())
    });
    Ok(())
}

/// Whether a request copies or moves its resource, with all that is below it.
pub(super) fn is_transfer(method: &Method) -> bool {
    let method = method.as_str().to_ascii_uppercase();
    method.ends_with("COPY") || method.ends_with("MOVE")
}

/// Whether a request deletes, lists or locks all that is below its path. Without `Depth`, there is no limit.
pub(super) fn is_recursive(method: &Method, headers: &HeaderMap) -> bool {
    let is = |name: &str| method.as_str().eq_ignore_ascii_case(name);
    // `noroot` is an extension of Microsoft's clients.
    let is_limit = |depth: &HeaderValue| matches!(depth.as_bytes(), b"0" | b"1" | b"1,noroot");
    let is_limited = || {
        headers.contains_key(DEPTH) && headers.get_all(DEPTH).iter().all(is_limit)
        // A header that `Connection` names does not reach the target.
        && !list_has(headers, &CONNECTION, "depth")
    };
    is("DELETE") || ((is("PROPFIND") || is("LOCK")) && !is_limited())
}

/// Whether a request has a header with URLs.
pub(super) fn has_urls(headers: &HeaderMap) -> bool {
    headers.contains_key(DESTINATION) || headers.contains_key(IF)
}

/// Returns the authority and the path of an absolute URL.
fn split(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let is_http = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
    is_http.then(|| rest.split_at(rest.find(['/', '\\', '?', '#']).unwrap_or(rest.len())))
}

/// Replaces a header by the mapping of its first value. Returns false if there is no mapping.
fn replace(
    headers: &mut HeaderMap,
    name: HeaderName,
    map: impl FnOnce(&str) -> Option<String>,
) -> bool {
    let Some(value) = headers.get(&name) else {
        return true;
    };
    // Each byte is one character, because some clients do not encode names.
    let text: String = value.as_bytes().iter().copied().map(char::from).collect();
    let bytes = map(&text).and_then(|text| {
        text.chars()
            .map(|c| u8::try_from(c).ok())
            .collect::<Option<Vec<_>>>()
    });
    let mapped = bytes.and_then(|bytes| HeaderValue::try_from(bytes).ok());
    mapped.map(|mapped| headers.insert(name, mapped)).is_some()
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    webdav_url,
    ["https://a.test:1/b?c", "HTTP://a.test\\b"],
    |text: &str| {
        if let Some((authority, path)) = split(text) {
            assert!(text.ends_with(&format!("://{authority}{path}")));
            assert!(!authority.contains(['/', '\\']));
        }
    }
);
