//! Explains why a CONNECT or an upgrade was rejected. Each text continues a sentence, and ends with a remedy.

use http::{HeaderMap, StatusCode, Uri, header, response};
use mesh_config::HttpProxy;
use mesh_proto::text::truncated;
use mesh_proto::wire::websocket::{PATH, PROXY_HEADER};

/// The most authentication schemes in a message, and the longest name of one.
const SCHEMES_MAX: usize = 4;
const SCHEME_BYTES_MAX: usize = 32;

/// The most characters of a redirect's destination in a message.
const LOCATION_CHARS_MAX: usize = 120;

/// Explains the response of an HTTP proxy to a CONNECT to `port`.
pub(super) fn of_connect(head: &response::Parts, proxy: &HttpProxy, port: u16) -> String {
    let status = head.status;
    if let Some(location) = redirect_location(head) {
        return format!(
            "redirected the request to {location} ({status}): log in there, or check that {} names an HTTP proxy",
            proxy.origin()
        );
    }
    match status {
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => of_login(&head.headers, proxy),
        StatusCode::FORBIDDEN if port == 443 => {
            "does not allow this address (403): allow it there".to_owned()
        }
        StatusCode::FORBIDDEN => format!(
            "does not allow port {port} (403): allow it there, or move the proxy to port 443 (quic.listen)"
        ),
        _ => format!(
            "did not connect ({status}): check that the proxy runs and that TCP port {port} is open"
        ),
    }
}

/// Explains the response to a request for a WebSocket.
pub(super) fn of_upgrade(head: &response::Parts) -> String {
    let status = head.status;
    match redirect_location(head) {
        Some(location) => {
            let remedy = match location.strip_suffix(PATH) {
                Some(address) if address.contains("://") => format!("dial {address} instead"),
                Some(_) | None => {
                    format!("let the load balancer forward {PATH} to the proxy, without a login")
                }
            };
            format!(
                "was redirected to {location} ({status}), and nodes follow no redirects: {remedy}"
            )
        }
        None if status == StatusCode::UPGRADE_REQUIRED => {
            "arrived without its upgrade (426): let the load balancer use HTTP/1.1, and forward the headers Upgrade, \
             Connection and Sec-WebSocket-*"
                .to_owned()
        }
        None if status == StatusCode::INTERNAL_SERVER_ERROR
            && head.headers.contains_key(PROXY_HEADER) =>
        {
            "reached the proxy without the client's address (500): the program that embeds the proxy must serve its \
             router with into_make_service_with_connect_info::<SocketAddr>()"
                .to_owned()
        }
        None => format!(
            "was answered with {status}: check that the address leads to a proxy that accepts connections, and that a load balancer forwards the header Upgrade"
        ),
    }
}

fn of_login(headers: &HeaderMap, proxy: &HttpProxy) -> String {
    let origin = proxy.origin();
    let mut schemes = offered_schemes(headers);
    let has_basic = schemes.iter().any(|it| it.eq_ignore_ascii_case("basic"));
    if !has_basic && !schemes.is_empty() {
        schemes.truncate(SCHEMES_MAX);
        format!(
            "requires {} authentication (407), but nodes support only Basic: enable Basic there, or name a local relay that logs in for the node in {origin}",
            schemes.join(" or ")
        )
    } else if proxy.authorization().is_some() {
        format!("rejected the user or password (407): check {origin}")
    } else {
        format!("requires a login (407): add a user and a password to {origin}")
    }
}

/// Returns the schemes of all challenges. Commas separate both challenges and their parameters (RFC 9110, 11.7.1).
fn offered_schemes(headers: &HeaderMap) -> Vec<&str> {
    let mut schemes = Vec::new();
    for value in headers.get_all(header::PROXY_AUTHENTICATE) {
        let (mut is_quoted, mut is_escaped) = (false, false);
        let elements = value.as_bytes().split(|byte| {
            is_quoted ^= *byte == b'"' && !is_escaped;
            is_escaped = is_quoted && *byte == b'\\' && !is_escaped;
            *byte == b',' && !is_quoted
        });
        schemes.extend(elements.filter_map(scheme_of));
    }
    schemes
}

/// Returns `None` for a parameter.
fn scheme_of(element: &[u8]) -> Option<&str> {
    let mut words = element
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    let name = words.next().filter(|name| {
        name.len() <= SCHEME_BYTES_MAX
            && name
                .iter()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
    })?;
    let is_parameter = words.next().is_some_and(|word| word.starts_with(b"="));
    str::from_utf8(name).ok().filter(|_| !is_parameter)
}

/// Returns the destination of a redirect without its user and query, which can contain secrets.
fn redirect_location(head: &response::Parts) -> Option<String> {
    let location = head
        .headers
        .get(header::LOCATION)
        .filter(|_| head.status.is_redirection())?;
    let uri: Uri = location.to_str().ok()?.parse().ok()?;
    let scheme = uri.scheme().map(|scheme| format!("{scheme}://"));
    let host = uri
        .authority()
        .and_then(|it| it.as_str().rsplit('@').next());
    let text = [
        &scheme.unwrap_or_default(),
        host.unwrap_or_default(),
        uri.path(),
    ]
    .concat();
    Some(truncated(&text, LOCATION_CHARS_MAX))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    proxy_rejection,
    [
        "Basic realm=\"a, \\\"b\", charset = c, NTLM",
        "https://a:b@login.test/c?d"
    ],
    |data: &[u8]| {
        let Ok(value) = http::HeaderValue::from_bytes(data) else {
            return;
        };
        let (mut head, ()) = http::Response::new(()).into_parts();
        head.status = StatusCode::FOUND;
        head.headers.insert(header::LOCATION, value.clone());
        head.headers.insert(header::PROXY_AUTHENTICATE, value);
        assert!(
            !offered_schemes(&head.headers)
                .concat()
                .contains(char::is_control)
        );
        assert!(redirect_location(&head).is_none_or(|url| !url.contains('?')));
    }
);

#[cfg(test)]
mod tests {
    use http::{HeaderName, Response};

    use super::*;

    fn head(status: u16, name: &HeaderName, values: &[&str]) -> response::Parts {
        let mut response = Response::builder().status(status);
        for value in values {
            response = response.header(name, value.as_bytes());
        }
        response.body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_407_names_what_is_missing() {
        let (login, anonymous) = ("http://me:secret@a:1", "http://a:1");
        for (url, challenges, expected) in [
            (login, &["NTLM"][..], "requires NTLM auth"),
            (
                anonymous,
                &["Negotiate", "NTLM"],
                "requires Negotiate or NTLM auth",
            ),
            (
                login,
                &["Negotiate YQ==,, NTLM"],
                "requires Negotiate or NTLM auth",
            ),
            (
                login,
                &[r#"Digest realm="ä\", Basic x", basic = y"#],
                "requires Digest auth",
            ),
            (login, &["A, B, C, D, E"], "requires A or B or C or D auth"),
            (
                login,
                &["A, B, C, D", r#"E realm="\\", basic"#],
                "rejected the user",
            ),
            (login, &[], "rejected the user"),
            (
                anonymous,
                &["NTLM", "Basic realm=office"],
                "requires a login",
            ),
            (anonymous, &[], "requires a login"),
        ] {
            let head = head(407, &header::PROXY_AUTHENTICATE, challenges);
            let text = of_connect(&head, &url.parse().unwrap(), 443);
            assert!(
                text.starts_with(expected) && text.ends_with("quic.http_proxy"),
                "{challenges:?}: {text}"
            );
        }
    }

    #[test]
    fn redirects_are_named_without_secrets() {
        for (location, shown, remedy) in [
            (
                "https://a.test:8443/x/mesh-transport",
                "https://a.test:8443/x/mesh-transport",
                "dial https://a.test:8443/x instead",
            ),
            (
                "https://me:secret@sso.test/in?state=secret#secret",
                "https://sso.test/in",
                "without a login",
            ),
            ("/login?to=/mesh-transport", "/login", "without a login"),
        ] {
            let head = head(302, &header::LOCATION, &[location]);
            let named = format!("to {shown} (302 Found)");
            let text = of_upgrade(&head);
            assert!(text.contains(&named) && text.ends_with(remedy), "{text}");
            let text = of_connect(&head, &"http://a:1".parse().unwrap(), 443);
            assert!(text.contains(&named), "{text}");
        }
    }

    #[test]
    fn other_responses_are_not_called_redirects() {
        for (status, location, expected) in [
            (426, "/", "arrived without its upgrade"),
            (201, "/", "was answered with 201"),
            (302, "not a URL", "was answered with 302"),
        ] {
            let text = of_upgrade(&head(status, &header::LOCATION, &[location]));
            assert!(text.starts_with(expected), "{text}");
        }
    }
}
