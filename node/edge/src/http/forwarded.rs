//! The client of a request, which may be behind trusted proxies, and the headers that describe it to the target.

use std::net::{IpAddr, SocketAddr};

use http::header::{FORWARDED, HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use mesh_io::digits;
use mesh_io::http::rewrite::WebOrigin;

use super::headers::append;
use super::path::Scheme;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The headers besides `X-Forwarded-*` from which applications and their libraries take the client's address.
const ADDRESS_HEADERS: [&str; 32] = [
    "cf-connecting-ip",
    "cf-connecting-ipv6",
    "cf-pseudo-ipv4",
    "client-ip",
    "cloudfront-viewer-address",
    "do-connecting-ip",
    "fastly-client-ip",
    "fly-client-ip",
    "forwarded",
    "forwarded-for",
    "incap-client-ip",
    "proxy-client-ip",
    "remote-addr",
    "true-client-ip",
    "wl-proxy-client-ip",
    "x-appengine-remote-addr",
    "x-appengine-user-ip",
    "x-azure-clientip",
    "x-azure-socketip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-external-address",
    "x-nf-client-connection-ip",
    "x-original-forwarded-for",
    "x-originating-ip",
    "x-proxyuser-ip",
    "x-real-ip",
    "x-remote-addr",
    "x-remote-ip",
    "x-sucuri-clientip",
    "x-true-client-ip",
    "x-vercel-forwarded-for",
];

const UNKNOWN: HeaderValue = HeaderValue::from_static("unknown");

/// The first capacity of the buffer for an element of a list, in bytes.
const ELEMENT_BYTES_USUAL: usize = 96;

/// The sender of a request, and the scheme and host of the URL that it used.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) address: Option<IpAddr>,
    pub(super) scheme: Scheme,
    pub(super) host: Option<HeaderValue>,
    /// The other end of the connection: the client, or a proxy in front.
    peer: Option<IpAddr>,
    sender: Sender,
}

/// The role of the peer, which decides whether the forwarded headers of its request are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sender {
    Client,
    /// A trusted proxy that has named no client.
    Front,
    /// A trusted proxy that has named its client.
    FrontForClient,
}

impl Client {
    /// Returns the peer as the client.
    pub(super) fn new(peer: Option<IpAddr>, scheme: Scheme, host: Option<HeaderValue>) -> Self {
        let peer = peer.map(|peer| peer.to_canonical());
        Self {
            address: peer,
            scheme,
            host,
            peer,
            sender: Sender::Client,
        }
    }

    /// Takes the client from the forwarded headers if the peer is one of `proxies`.
    pub(super) fn apply_trusted_proxies(&mut self, proxies: &[IpNet], headers: &HeaderMap) {
        let is_trusted = |address: Option<IpAddr>| {
            address.is_some_and(|address| proxies.iter().any(|network| network.contains(&address)))
        };
        if !is_trusted(self.peer) {
            return;
        }
        self.sender = Sender::Front;
        let (mut scheme, mut host) = (None, None);
        let has_addresses = headers.contains_key(X_FORWARDED_FOR);
        // From the end, because the client can write anything before its own address.
        for hop in elements(
            headers,
            if has_addresses {
                X_FORWARDED_FOR
            } else {
                FORWARDED
            },
        )
        .rev()
        {
            self.sender = Sender::FrontForClient;
            if has_addresses {
                self.address = parse_address(hop);
            } else {
                self.address = parameter(hop, "for").and_then(parse_address);
                scheme = parameter(hop, "proto").or(scheme);
                host = parameter(hop, "host").or(host);
            }
            if !is_trusted(self.address) {
                break;
            }
        }
        if let Some(scheme) = elements(headers, X_FORWARDED_PROTO).next().or(scheme) {
            let has_tls =
                scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss");
            self.scheme = if has_tls { Scheme::Https } else { Scheme::Http };
        }
        if let Some(host) = elements(headers, X_FORWARDED_HOST).next().or(host) {
            self.host = host.parse().ok();
        }
    }

    /// Whether the client is on this host. A proxy on this host, trusted or not, may serve any client.
    pub(super) fn is_local(&self, headers: &HeaderMap) -> bool {
        self.peer.is_some_and(|peer| peer.is_loopback()) && !headers.keys().any(is_forwarded_header)
    }

    /// Whether `address` is that of a trusted proxy which has named no client, and so represents all its clients.
    pub(super) fn is_front(&self) -> bool {
        self.sender == Sender::Front
    }

    pub(super) fn host(&self) -> Option<&str> {
        self.host.as_ref()?.to_str().ok()
    }

    /// Whether `origin` is that of the requested URL.
    pub(super) fn is_own_origin(&self, origin: &HeaderValue) -> bool {
        self.origin().is_some_and(|own| own.matches(origin))
    }

    /// Returns the origin of the requested URL.
    pub(super) fn origin(&self) -> Option<WebOrigin<'_>> {
        Some(WebOrigin {
            scheme: self.scheme.as_str(),
            host: self.host()?,
        })
    }

    /// Removes the forwarded headers that a client may have chosen, and writes `Forwarded` and `X-Forwarded-*`. An empty
    /// `prefix` is not sent.
    pub(super) fn write_headers(&self, headers: &mut HeaderMap, prefix: &str) {
        match self.sender {
            Sender::Client => remove_headers(headers),
            // A proxy overwrites only the usual spelling, so any other is from its client.
            Sender::Front | Sender::FrontForClient => remove_if(headers, |name| {
                is_forwarded_header(name) && (name == FORWARDED || has_unusual_separator(name))
            }),
        }
        if self.sender == Sender::FrontForClient {
            self.remove_other_addresses(headers);
        }
        if self.address != self.peer && !headers.contains_key(X_FORWARDED_FOR) {
            append(headers, X_FORWARDED_FOR, address_value(self.address));
        }
        append(headers, X_FORWARDED_FOR, address_value(self.peer));
        let element = element(self.address, self.scheme, self.host());
        append(headers, FORWARDED, field_value(element));
        headers
            .entry(X_FORWARDED_PROTO)
            .or_insert(HeaderValue::from_static(self.scheme.as_str()));
        if let Some(host) = &self.host {
            headers
                .entry(X_FORWARDED_HOST)
                .or_insert_with(|| host.clone());
        }
        if !prefix.is_empty()
            && let Ok(prefix) = HeaderValue::from_str(prefix)
        {
            headers.entry(X_FORWARDED_PREFIX).or_insert(prefix);
        }
    }

    /// A proxy passes on the address headers that it does not know, so only those that name its client may stay.
    fn remove_other_addresses(&self, headers: &mut HeaderMap) {
        let is_client = |value: &HeaderValue| {
            self.address.is_some() && value.to_str().ok().and_then(parse_address) == self.address
        };
        for name in ADDRESS_HEADERS {
            if !headers.get_all(name).iter().all(is_client) {
                headers.remove(name);
            }
        }
    }
}

/// Removes all headers with which a proxy describes its client.
pub(super) fn remove_headers(headers: &mut HeaderMap) {
    remove_if(headers, is_forwarded_header);
}

fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_removed(name))
        .cloned()
        .collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns an element of `X-Forwarded-For`.
fn address_value(address: Option<IpAddr>) -> HeaderValue {
    let Some(address) = address else {
        return UNKNOWN;
    };
    let mut text = String::with_capacity(ELEMENT_BYTES_USUAL);
    digits::push_ip(&mut text, address);
    field_value(text)
}

/// Addresses, and hosts from a header, are valid in a header.
fn field_value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).unwrap_or(UNKNOWN)
}

/// Whether a proxy describes its client in this header.
fn is_forwarded_header(name: &HeaderName) -> bool {
    const FAMILY: &str = "x-forwarded";
    let name = name.as_str().as_bytes();
    let is_in_family = name
        .split_at_checked(FAMILY.len())
        .is_some_and(|(start, rest)| {
            is_spelling_of(start, FAMILY) && !rest.first().is_some_and(u8::is_ascii_alphanumeric)
        });
    is_in_family
        || ADDRESS_HEADERS
            .iter()
            .any(|usual| is_spelling_of(name, usual))
}

/// CGI and its successors do not distinguish `_` from `-` in names, and some treat all punctuation alike.
fn is_spelling_of(name: &[u8], usual: &str) -> bool {
    let folded = |byte: &u8| {
        if byte.is_ascii_alphanumeric() {
            *byte
        } else {
            b'-'
        }
    };
    name.len() == usual.len() && name.iter().map(folded).eq(usual.bytes())
}

fn has_unusual_separator(name: &HeaderName) -> bool {
    let mut bytes = name.as_str().bytes();
    bytes.any(|byte| !byte.is_ascii_alphanumeric() && byte != b'-')
}

/// Returns the elements of a list. Quotes are ignored, so that an open quote of a client cannot hide later elements.
fn elements(headers: &HeaderMap, name: HeaderName) -> impl DoubleEndedIterator<Item = &str> {
    headers
        .get_all(name)
        .into_iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .map(|element| std::str::from_utf8(element).unwrap_or("unknown").trim())
        .filter(|element| !element.is_empty())
}

fn parameter<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    element.split(';').find_map(|pair| {
        let (key, value) = pair.trim().split_once('=')?;
        key.eq_ignore_ascii_case(name)
            .then(|| value.trim_matches('"'))
    })
}

/// Parses an address with or without brackets and a port.
fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = text.parse::<SocketAddr>().map(|address| address.ip());
    let address = with_port.or_else(|_| text.trim_matches(['[', ']']).parse());
    Some(address.ok()?.to_canonical())
}

/// Formats an element of `Forwarded` (RFC 7239, section 4).
pub(super) fn element(peer: Option<IpAddr>, scheme: Scheme, host: Option<&str>) -> String {
    let mut element = String::with_capacity(ELEMENT_BYTES_USUAL);
    let [before, after] = match peer {
        Some(IpAddr::V4(_)) => ["for=", ""],
        Some(IpAddr::V6(_)) => ["for=\"[", "]\""],
        None => ["for=unknown", ""],
    };
    element.push_str(before);
    if let Some(peer) = peer {
        digits::push_ip(&mut element, peer);
    }
    element.push_str(after);
    if let Some(host) = host {
        element.push_str(";host=");
        if !host.is_empty() && host.bytes().all(is_tchar) {
            element.push_str(host);
        } else {
            element.push('"');
            for character in host.chars() {
                if matches!(character, '"' | '\\') {
                    element.push('\\');
                }
                element.push(character);
            }
            element.push('"');
        }
    }
    element.extend([";proto=", scheme.as_str()]);
    element
}

/// Whether a byte is allowed in a token (RFC 9110, section 5.6.2).
fn is_tchar(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    forwarded_fields,
    [
        "for=\"[2001:db8::1]:1\";proto=https;host=a.test, for=192.0.2.1",
        "198.51.100.1:80, unknown, ::ffff:192.0.2.1"
    ],
    |data: &[u8]| {
        let Ok(value) = HeaderValue::from_bytes(data) else {
            return;
        };
        let [proxy, user] = [[192_u8, 0, 2, 1], [192, 0, 2, 2]].map(IpAddr::from);
        let address = |headers: &HeaderMap| {
            let mut client = Client::new(Some(proxy), Scheme::Http, None);
            client.apply_trusted_proxies(&[IpNet::from(proxy)], headers);
            client.address
        };
        for (name, last) in [(FORWARDED, "for=192.0.2.2"), (X_FORWARDED_FOR, "192.0.2.2")] {
            let mut headers = HeaderMap::new();
            headers.append(&name, value.clone());
            assert!(address(&headers).is_none_or(|ip| ip == ip.to_canonical()));
            // A user cannot override the element that the trusted proxy appends.
            headers.append(name, HeaderValue::from_static(last));
            assert_eq!(address(&headers), Some(user));
        }
    }
);

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    forwarded_name,
    ["X_Forwarded.For", "x-forwardedx", "cf_connecting-ipv6"],
    |data: &[u8]| {
        let Ok(name) = HeaderName::from_bytes(data) else {
            return;
        };
        let usual = name
            .as_str()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let is_listed = ADDRESS_HEADERS.contains(&usual.as_str());
        let is_in_family = usual == "x-forwarded" || usual.starts_with("x-forwarded-");
        assert_eq!(is_forwarded_header(&name), is_listed || is_in_family);
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(peer: &str, fields: &[(&str, &str)]) -> HeaderMap {
        let mut headers: HeaderMap = fields
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
            .collect();
        let mut client = Client::new(peer.parse().ok(), Scheme::Http, "shop".parse().ok());
        client.apply_trusted_proxies(&["10.0.0.0/8".parse().unwrap()], &headers);
        client.write_headers(&mut headers, "");
        headers
    }

    #[test]
    fn the_client_is_the_last_untrusted_address() {
        for (list, client) in [
            ("192.0.2.9, 192.0.2.1, 10.0.0.2", "192.0.2.1"),
            ("10.0.0.3,10.0.0.2", "10.0.0.3"),
            ("192.0.2.1:5000", "192.0.2.1"),
            ("[2001:db8::1]", "\"[2001:db8::1]\""),
            ("192.0.2.9, hidden", "unknown"),
        ] {
            let headers = convert(
                "::ffff:10.0.0.1",
                &[
                    ("x-forwarded-for", list),
                    ("x_forwarded_for", "192.0.2.7"),
                    ("x-forwarded-proto", "https"),
                    ("forwarded", "for=192.0.2.7;host=forged"),
                ],
            );
            assert_eq!(
                headers[FORWARDED],
                format!("for={client};host=shop;proto=https")
            );
            assert_eq!(headers[X_FORWARDED_FOR], format!("{list}, 10.0.0.1"));
            assert_eq!(headers[X_FORWARDED_PROTO], "https");
            assert!(!headers.contains_key("x_forwarded_for"));
        }
    }

    #[test]
    fn forwarded_is_read_without_x_forwarded_for() {
        let headers = convert(
            "10.0.0.1",
            &[(
                "forwarded",
                "for=\"open, For=192.0.2.1;proto=https;host=\"a:1\"",
            )],
        );
        assert_eq!(headers[FORWARDED], "for=192.0.2.1;host=\"a:1\";proto=https");
        assert_eq!(headers[X_FORWARDED_FOR], "192.0.2.1, 10.0.0.1");
        assert_eq!(headers[X_FORWARDED_HOST], "a:1");
    }

    #[test]
    fn a_trusted_proxy_passes_address_fields_in_their_usual_spelling() {
        let plain = convert("10.0.0.1", &[]);
        for name in ADDRESS_HEADERS
            .into_iter()
            .filter(|name| name.contains('-'))
        {
            assert_eq!(
                convert("10.0.0.1", &[(name, "192.0.2.1")])[name],
                "192.0.2.1"
            );
            let variant = name.replace('-', "_");
            assert_eq!(convert("10.0.0.1", &[(&variant, "192.0.2.1")]), plain);
        }
    }

    #[test]
    fn a_visitor_cannot_name_another_address_through_a_trusted_proxy() {
        let client = ("x-forwarded-for", "127.0.0.1, 192.0.2.1");
        let plain = convert("10.0.0.1", &[client]);
        for name in ADDRESS_HEADERS
            .into_iter()
            .filter(|name| name.contains('-'))
        {
            let real = (name, "192.0.2.1");
            let claimed = (name, "127.0.0.1");
            assert_eq!(convert("10.0.0.1", &[client, real])[name], "192.0.2.1");
            assert_eq!(convert("10.0.0.1", &[client, claimed]), plain);
            assert_eq!(convert("10.0.0.1", &[client, real, claimed]), plain);
        }
    }

    #[test]
    fn similar_names_pass() {
        for name in [
            "x-real-ips",
            "x-realxip",
            "x-forwardedx",
            "x-client-id",
            "x",
        ] {
            assert!(convert("192.0.2.1", &[(name, "a")]).contains_key(name));
        }
    }

    #[test]
    fn fields_of_other_peers_are_removed() {
        let names = [
            "forwarded",
            "x-forwarded-for",
            "x_forwarded_for",
            "x-forwarded-user",
            "x-forwarded-prefix",
            "x-forwarded-host",
            "x.forwarded.for",
            "x-real-ip",
            "x_real_ip",
            "x.real-ip",
            "true-client-ip",
            "cf_connecting_ip",
        ];
        let headers = convert("192.0.2.1", &names.map(|name| (name, "10.0.0.1")));
        assert_eq!(headers, convert("192.0.2.1", &[]));
        assert_eq!(headers[X_FORWARDED_FOR], "192.0.2.1");
    }
}
