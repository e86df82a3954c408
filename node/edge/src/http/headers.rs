//! Conversion of headers between the two connections of the proxy (RFC 9110, section 7.6).

use std::net::IpAddr;

use http::header::{Entry, HeaderMap, HeaderName, HeaderValue, ORIGIN, REFERER, SET_COOKIE, VIA};
use http::{StatusCode, Version};
use mesh_io::http::{hop_by_hop, refusal, rewrite, web};
use mesh_proto::target::Target;

use super::caching;
use super::forwarded::Client;
use super::path::Scheme;

/// The user's token for the ingress. Never forwarded.
pub(super) const X_MESH_TOKEN: HeaderName = HeaderName::from_static("x-mesh-token");

/// The number of headers that [`to_target`] usually adds.
const ADDED_HEADERS: usize = 6;

/// The properties of a user's request that the target receives in headers.
#[derive(Debug, Clone)]
pub(super) struct Arrival<'a> {
    pub(super) client: Client,
    /// The scheme between the agent and the target.
    pub(super) target_scheme: Scheme,
    /// The HTTP version of the user's request.
    pub(super) version: Version,
    /// Whether the target receives a `Host` of its own, and not the user's.
    pub(super) replaces_host: bool,
    /// The part of the path that is not forwarded. Empty if the path is unchanged.
    pub(super) prefix: &'a str,
    /// Not at a site, because servers such as nginx do not compress for a request with `Via`.
    pub(super) adds_via: bool,
}

/// Converts the headers of a user's request to those of the request to the target. `has_body`
/// is true if there is or may be a body. Returns whether `Origin` was replaced by that of the target.
pub(super) fn to_target(
    headers: &mut HeaderMap,
    arrival: &Arrival<'_>,
    host: HeaderValue,
    upgrade: Option<HeaderValue>,
    has_body: bool,
) -> bool {
    hop_by_hop::to_target(headers, arrival.version, upgrade, has_body);
    headers.remove(X_MESH_TOKEN);
    // Fails only far above the limit of headers in a request.
    let _ = headers.try_reserve(ADDED_HEADERS);
    if arrival.adds_via {
        append(headers, VIA, via(arrival.version));
    }
    arrival.client.write_headers(headers, arrival.prefix);
    let public = arrival
        .replaces_host
        .then(|| arrival.client.origin())
        .flatten();
    rewrite::host_and_origin(
        headers,
        public.as_slice(),
        arrival.target_scheme.as_str(),
        host,
    )
}

/// Replaces the mapped `Origin` of a request for Django, which it recognizes by its cookie.
///
/// Django compares the scheme of `Origin` with its own. `runserver` takes that from the connection and gunicorn from
/// `X-Forwarded-Proto`, so no value suits both. Without `Origin`, Django checks `Referer`, and only under HTTPS. Other
/// applications may require `Origin`, or a true `X-Forwarded-Proto`.
pub(super) fn adapt_to_django(headers: &mut HeaderMap, host: &HeaderValue) {
    let mut names =
        web::cookies(headers).filter_map(|cookie| cookie.split(|byte| *byte == b'=').next());
    if !names.any(|name| name.ends_with(b"csrftoken")) {
        return;
    }
    drop(names);
    let page = headers
        .get(REFERER)
        .and_then(|url| url.to_str().ok()?.splitn(4, '/').nth(3));
    let referer = format!(
        "https://{}/{}",
        host.to_str().unwrap_or_default(),
        page.unwrap_or_default()
    );
    if let Ok(referer) = referer.try_into() {
        headers.insert(REFERER, referer);
        headers.remove(ORIGIN);
    }
}

/// Adds cookies of the ingress or a login service to a response, which a shared cache then must not store.
pub(super) fn add_cookies(headers: &mut HeaderMap, cookies: Vec<HeaderValue>) {
    if !cookies.is_empty() {
        caching::set_private(headers);
        // First, so that the target's own cookie of the same name wins, as after a logout.
        let own: Vec<_> = headers.get_all(SET_COOKIE).iter().cloned().collect();
        headers.remove(SET_COOKIE);
        for cookie in cookies.into_iter().chain(own) {
            headers.append(SET_COOKIE, cookie);
        }
    }
}

/// Converts the headers of a target's response to those of the response to the user.
pub(super) fn to_user(headers: &mut HeaderMap, status: StatusCode, version: Version) {
    hop_by_hop::to_user(headers, status, version);
    // Only the mesh may set these headers.
    refusal::remove_own_fields(headers);
}

/// Returns the `Host` of a request to a target, without the default port of the scheme.
pub(super) fn host_of(target: &Target, scheme: Scheme) -> HeaderValue {
    let default = scheme.default_port();
    let text = match target {
        Target::Address(address) if address.port() == default => match address.ip() {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        },
        Target::Address(address) => address.to_string(),
        Target::Host { host, port } if *port == default => host.to_string(),
        Target::Host { host, port } => format!("{host}:{port}"),
        Target::Service(name) => name.to_string(),
        Target::Unix(_) => "localhost".to_owned(),
    };
    // All of these are ASCII without spaces, so the conversion succeeds.
    HeaderValue::try_from(text).unwrap_or_else(|_| HeaderValue::from_static("localhost"))
}

/// Appends an element to a comma-separated list, and joins the list to one header.
pub(super) fn append(headers: &mut HeaderMap, name: HeaderName, element: HeaderValue) {
    let mut entry = match headers.entry(name) {
        Entry::Occupied(entry) => entry,
        Entry::Vacant(entry) => {
            entry.insert(element);
            return;
        }
    };
    let mut list = Vec::new();
    for value in entry.iter() {
        if !value.as_bytes().trim_ascii().is_empty() {
            list.extend_from_slice(value.as_bytes());
            list.extend_from_slice(b", ");
        }
    }
    list.extend_from_slice(element.as_bytes());
    match HeaderValue::from_bytes(&list) {
        Ok(value) => entry.insert(value),
        // Unreachable: joining valid values gives a valid one.
        Err(_) => entry.remove(),
    };
}

/// Returns the element of the mesh in `Via`.
fn via(version: Version) -> HeaderValue {
    HeaderValue::from_static(match version {
        Version::HTTP_10 => "1.0 mesh",
        Version::HTTP_2 => "2 mesh",
        _ => "1.1 mesh",
    })
}

#[cfg(test)]
mod tests;
