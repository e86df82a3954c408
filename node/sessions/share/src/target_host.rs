//! Rewrites the hosts in the requests and redirects of `mesh share`.
//!
//! Visitors reach a shared server through a *site* of a proxy, under a public host name. Many development servers
//! reject a host that they do not know. With `--target-host HOST`, the agent therefore makes each request look as if a
//! browser had sent it to `HOST`, and maps redirects back. For `--target-host app` and the site `https://shop.test`:
//!
//! | header | arrives as | is passed on as |
//! |---|---|---|
//! | `Host` | `shop.test` | `app` |
//! | `Origin`, `Referer` | `https://shop.test` | `http://app` |
//! | `Location`, `Content-Location`, `Refresh` of a response | `http://app/a` | `https://shop.test/a` |
//!
//! The option also removes `Forwarded` and the `X-Forwarded-*` headers that reveal the public URL. Rails rejects an
//! unknown name in `X-Forwarded-Host` too, and frameworks compare `Origin` with a URL that they build from those
//! headers. A site has a similar setting, `target_host`, which the proxy applies, and which keeps these headers.
//!
//! Without the option, [`HostRelay`] is used only if the shared server speaks HTTPS, and it rewrites only redirects.
//! The proxy cannot do that, because it does not know that the server's URLs begin with `https`.

use std::io;
use std::sync::Arc;

use http::header::{CONTENT_LOCATION, HOST, LOCATION};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use mesh_agent::targets::{CONNECT_TIMEOUT, TargetConnection, TargetConnector};
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::rewrite::{self, ListeningPort, UrlParts, WebOrigin};
use mesh_io::http::transparent::{self, Handler, RelayBody, Upstream};
use mesh_io::net::{BoxFuture, Socket, pipe};
use mesh_io::slots::ApplicationId;
use mesh_proto::target::Target;
use tokio::time::Instant;

use super::{SERVICE, SharedPort};

const X_FORWARDED_HOST: &str = "x-forwarded-host";
const X_FORWARDED_PROTO: &str = "x-forwarded-proto";

/// The headers that describe the public URL. A load balancer in front of the proxy may add the last three.
const PUBLIC_URL_HEADERS: [&str; 6] = [
    "forwarded",
    X_FORWARDED_HOST,
    X_FORWARDED_PROTO,
    "x-forwarded-port",
    "x-forwarded-scheme",
    "x-forwarded-ssl",
];

/// The [`Handler`] of an HTTP relay for one connection to the shared port. It applies a [`HostMapping`] to each request
/// and its response, and connects to `target` again if the relay needs a new connection.
pub(super) struct HostRelay {
    pub(super) port: Arc<SharedPort>,
    pub(super) connector: Arc<TargetConnector>,
    pub(super) target: Target,
    pub(super) server: ServerOrigin,
}

/// The parts from which the shared server builds its URLs.
pub(super) struct ServerOrigin {
    pub(super) scheme: &'static str,
    /// The value of `--target-host`. If it is `None`, the server receives the `Host` that the site sends.
    pub(super) host: Option<Authority>,
    /// The port on which the server listens. Servers such as nginx append it to the host of their redirects.
    pub(super) port: ListeningPort,
}

impl HostRelay {
    /// Puts the relay in front of `socket`, the connection to the shared server. Returns an in-memory pipe that the
    /// caller uses in place of `socket`, together with the future that runs the relay.
    pub(super) fn before(self, socket: Box<dyn Socket>) -> TargetConnection {
        let leaving = self.connector.leaving();
        let (near, relay) =
            pipe::through(|far| transparent::serve(far, Some(socket), Box::new(self), leaving));
        near.set_reset_on_close(true);
        TargetConnection {
            socket: near,
            relay: Some(relay),
        }
    }
}

impl Handler for HostRelay {
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            self.port
                .connect(
                    &self.connector,
                    &self.target,
                    Instant::now(),
                    CONNECT_TIMEOUT,
                    &mut None,
                )
                .await
                .map_err(|refused| io::Error::other(refused.message))
        })
    }

    /// Returns the counter of half-closed clients: those that have finished sending and still wait for a response.
    /// Their number is limited, because a server that hangs never ends their connections.
    fn half_closed_clients(&self) -> Option<(&HalfClosedClients, ApplicationId)> {
        Some((&self.port.half_closed, ApplicationId::of(SERVICE)))
    }

    fn exchange<'a>(
        &'a self,
        mut request: Request<RelayBody>,
        target: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            let mapping = HostMapping::new(&request, &self.server);
            mapping.to_target(&mut request).map_err(io::Error::other)?;
            let mut response = target.send(request, self).await?;
            mapping.to_client(response.headers_mut());
            Ok(response)
        })
    }
}

/// The difference between the URL that a client has requested and the one that the server sees.
struct HostMapping<'a> {
    public_scheme: &'static str,
    /// Empty if the request names no host.
    public_host: String,
    /// The host in the request as it reaches the agent. It differs from the public host if the site has `target_host`.
    received_host: String,
    server: &'a ServerOrigin,
}

impl<'a> HostMapping<'a> {
    /// Reads the public scheme and host from the `X-Forwarded-*` headers of `request`. Without them, these are `http`
    /// and the host of the request.
    fn new<B>(request: &Request<B>, server: &'a ServerOrigin) -> Self {
        let first = |name: &str| {
            let list = request.headers().get(name)?.to_str().ok()?;
            list.split(',').next().map(str::trim)
        };
        let authority = request.uri().authority().map(Authority::as_str);
        let received_host = authority.or(first(HOST.as_str())).unwrap_or_default();
        let has_tls = first(X_FORWARDED_PROTO).is_some_and(|scheme| {
            scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("wss")
        });
        Self {
            public_scheme: if has_tls { "https" } else { "http" },
            public_host: first(X_FORWARDED_HOST).unwrap_or(received_host).to_owned(),
            received_host: received_host.to_owned(),
            server,
        }
    }

    /// Rewrites a request for the shared server. It changes nothing without `--target-host`.
    fn to_target<B>(&self, request: &mut Request<B>) -> http::Result<()> {
        let ServerOrigin {
            scheme,
            host: Some(host),
            ..
        } = self.server
        else {
            return Ok(());
        };
        // HTTP/2 has the host in the URL. The URL of CONNECT has no scheme, and names another server.
        let has_url = request.uri().scheme().is_some();
        if has_url {
            let mut url = request.uri().clone().into_parts();
            url.authority = Some(host.clone());
            *request.uri_mut() = Uri::from_parts(url)?;
        }

        let headers = request.headers_mut();
        // `host_and_origin` below always sets `Host`. It is removed again if the request had its host only in the URL.
        let needs_host = !has_url || headers.contains_key(HOST);
        // `Origin` and `Referer` are replaced only if they name one of these origins, so that a request from another
        // website still looks foreign to the server.
        let mut own_origins = [self.public(); 2];
        // A site with `target_host` has already replaced the public origin, so its replacement counts as an own origin
        // too. Otherwise, both entries are the public one.
        if !self.received_host.eq_ignore_ascii_case(&self.public_host) {
            own_origins[1] = WebOrigin {
                scheme: "http",
                host: &self.received_host,
            };
        }

        let host = host.as_str();
        rewrite::host_and_origin(headers, &own_origins, scheme, HeaderValue::from_str(host)?);
        // The last argument could replace the path of the `Referer`, which stays unchanged here.
        rewrite::referer(headers, &own_origins, WebOrigin { scheme, host }, &|_| None);
        if !needs_host {
            headers.remove(HOST);
        }
        for name in PUBLIC_URL_HEADERS {
            headers.remove(name);
        }
        Ok(())
    }

    /// Replaces the server's own URLs in the headers of a response with public ones.
    fn to_client(&self, headers: &mut HeaderMap) {
        for name in [LOCATION, CONTENT_LOCATION] {
            rewrite::field(headers, name, &|url| self.public_url(url));
        }
        rewrite::refresh(headers, &|url| self.public_url(url));
    }

    fn public(&self) -> WebOrigin<'_> {
        WebOrigin {
            scheme: self.public_scheme,
            host: &self.public_host,
        }
    }

    /// Returns the public form of `url` if it points to the shared server, and `None` if it must stay unchanged.
    fn public_url(&self, url: &str) -> Option<String> {
        let url = UrlParts::parse(url)?;
        let ServerOrigin { scheme, host, port } = self.server;
        // A server that reads `X-Forwarded-Proto` may redirect its visitors to `https://PUBLIC_HOST/`. If that URL were
        // mapped back to the scheme of the request, the server would redirect again, without end.
        if host.is_none() && url.authority == self.public_host && !url.authority.contains(':') {
            return None;
        }
        let host = host
            .as_ref()
            .map_or(&*self.received_host, Authority::as_str);
        let is_own = WebOrigin { scheme, host }.is_target_of(url, *port);
        (is_own && !self.public_host.is_empty()).then(|| self.public().url(url.rest))
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    share_urls,
    ["https://shop.test/a?b", "//localhost:3000#a", "/a//b"],
    |url: &str| {
        let mapping = HostMapping {
            public_scheme: "https",
            public_host: "shop.test".into(),
            received_host: "shop.test".into(),
            server: &ServerOrigin {
                scheme: "http",
                host: Some(Authority::from_static("localhost")),
                port: ListeningPort::Known(3000),
            },
        };
        // A mapped URL never leads to a third host.
        let leads_to = |url: &str, host: &str| {
            UrlParts::parse(url).is_some_and(|parts| parts.authority == host)
        };
        assert!(
            mapping
                .public_url(url)
                .is_none_or(|url| leads_to(&url, "shop.test"))
        );
        if let Ok(mut request) = Request::get("/").header("referer", url).body(()) {
            assert!(mapping.to_target(&mut request).is_ok());
            let mapped = String::from_utf8_lossy(request.headers()["referer"].as_bytes());
            assert!(mapped == url || leads_to(&mapped, "localhost"));
        }
    }
);

#[cfg(test)]
mod tests {
    use http::header::{ORIGIN, REFERER, REFRESH};

    use super::*;

    fn server(host: &'static str) -> ServerOrigin {
        ServerOrigin {
            scheme: "http",
            host: Some(Authority::from_static(host)),
            port: ListeningPort::Known(3000),
        }
    }

    /// A request as it arrives from a site with HTTPS.
    fn from_site(host: &str) -> http::request::Builder {
        Request::get("/a")
            .header(HOST, host)
            .header("forwarded", "for=192.0.2.1;host=shop.test;proto=https")
            .header("x-forwarded-for", "192.0.2.1")
            .header(X_FORWARDED_HOST, "shop.test")
            .header(X_FORWARDED_PROTO, "https")
    }

    fn mapped(request: http::request::Builder) -> Request<()> {
        let mut request = request.body(()).unwrap();
        let host = server("app:81");
        HostMapping::new(&request, &host)
            .to_target(&mut request)
            .unwrap();
        request
    }

    #[test]
    fn only_the_address_of_the_client_remains() {
        let expected = Request::get("/")
            .header(HOST, "app:81")
            .header("x-forwarded-for", "192.0.2.1");
        assert_eq!(
            Some(mapped(from_site("shop.test")).headers()),
            expected.headers_ref()
        );
    }

    #[test]
    fn the_url_of_http2_gets_the_host() {
        let request = mapped(Request::get("http://shop.test/a?b"));
        assert_eq!(request.uri(), "http://app:81/a?b");
        assert!(request.headers().is_empty());
    }

    #[test]
    fn only_the_own_origin_is_mapped() {
        let request = mapped(from_site("shop.test").header(REFERER, "https://shop.test/?a"));
        assert_eq!(request.headers()[REFERER], "http://app:81/?a");
        for (host, url, expected) in [
            ("shop.test", "https://Shop.test", Some("http://app:81")),
            ("inner", "http://inner", Some("http://app:81")),
            ("shop.test", "http://shop.test", None),
            ("shop.test", "https://shop.test:444", None),
            ("shop.test", "https://shop.test.example", None),
            ("shop.test", "https://other.test//shop.test", None),
            ("shop.test", "null", None),
        ] {
            for name in [ORIGIN, REFERER] {
                let request = mapped(from_site(host).header(&name, url));
                assert_eq!(request.headers()[&name], expected.unwrap_or(url));
            }
        }
    }

    #[test]
    fn only_redirects_to_the_target_host_are_mapped_back() {
        let request = from_site("shop.test").body(()).unwrap();
        for (host, url, expected) in [
            ("app", "http://app/a?b", Some("https://shop.test/a?b")),
            ("app", "HTTP://App:3000#a", Some("https://shop.test#a")),
            ("app:80", "//app/ü", Some("https://shop.test/ü")),
            ("[::1]:81", "http://[::1]:81/", Some("https://shop.test/")),
            ("app:81", "http://app:82/", None),
            ("app", "http://app:8080/login", None),
            ("app", "http://app.example/", None),
            ("app", "/login?next=http://app/", None),
            ("app", "editor://app/", None),
        ] {
            let host = server(host);
            let mut headers = HeaderMap::new();
            headers.insert(LOCATION, HeaderValue::from_bytes(url.as_bytes()).unwrap());
            headers.insert(
                REFRESH,
                format!("0; url={url}").into_bytes().try_into().unwrap(),
            );
            HostMapping::new(&request, &host).to_client(&mut headers);
            assert_eq!(
                headers[REFRESH],
                format!("0; url={}", expected.unwrap_or(url))
            );
            assert_eq!(
                headers[LOCATION].as_bytes(),
                expected.unwrap_or(url).as_bytes()
            );
        }
    }
}
