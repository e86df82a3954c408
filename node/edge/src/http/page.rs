//! The page that browsers get in place of the text of an [`ErrorResponse`].

use std::sync::LazyLock;

use bytes::Bytes;
use http::header::{
    ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, Method, Request, Response};
use mesh_config::{ErrorPage, Placeholder};
use mesh_io::escape;
use mesh_io::http::hop_by_hop;
use mesh_io::http::page::HTML;
use mesh_proto::refusal::Reason;
use mesh_proto::text::truncated;
use mesh_proto::wire::TraceId;

use super::hosts;
use super::respond::ErrorResponse;

/// The most characters of a value. Clients choose parts of the host and of the details.
const VALUE_CHARS_MAX: usize = 1000;

const BUILT_IN_TEXT: &str = include_str!("page.html");

static BUILT_IN: LazyLock<ErrorPage> =
    LazyLock::new(|| ErrorPage::parse(BUILT_IN_TEXT).unwrap_or_default());

/// Neither policy has `frame-ancestors`, because a site in a frame must show its errors there.
const BUILT_IN_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; form-action 'none'";

/// The operator's page may load images, fonts and styles. It has the origin of the site, and the escaping of its
/// placeholders would not be safe in a script.
const FILE_POLICY: &str = "script-src 'none'; object-src 'none'; base-uri 'none'";

/// The title and the message for a request that a page of another site has caused. Both hold with and without a login.
pub(super) const CROSS_SITE_WORDING: (&str, &str) = (
    "This request came from another site",
    "A login is not accepted from a page of another site. Open this site in a browser tab of its own.",
);

/// A page of a login at a site. It is always built in, because the operator's page has no place for its link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoginPage {
    pub(super) title: &'static str,
    pub(super) message: String,
    /// The text, and a URL whose query is percent-encoded.
    pub(super) link: Option<(&'static str, String)>,
}

impl LoginPage {
    fn template(&self, is_error: bool) -> ErrorPage {
        // A login cannot begin inside a frame.
        let link = self.link.as_ref().map(|(text, url)| {
            let url = escape::html(url);
            format!("<p><a href=\"{url}\" target=\"_top\">{text}</a></p>\n")
        });
        let footer = if is_error {
            "<footer>"
        } else {
            "<footer hidden>"
        };
        let text = BUILT_IN_TEXT.replace("<footer>", &(link.unwrap_or_default() + footer));
        ErrorPage::parse(&text).unwrap_or_default()
    }
}

/// What a page needs of a request that prefers HTML.
#[derive(Debug)]
pub(super) struct PageRequest {
    host: Option<HeaderValue>,
}

impl PageRequest {
    /// Returns `None` if the client gets plain text.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        let (headers, version) = (request.headers(), request.version());
        let accepted = headers.get_all(ACCEPT).iter();
        let wants_page = prefers_html(accepted.filter_map(|header| header.to_str().ok()))
            && request.method() != Method::CONNECT
            && hop_by_hop::wanted_upgrade(headers, version).is_none();
        wants_page.then(|| Self {
            host: hosts::host_of(headers, request.uri().authority(), version).unwrap_or_default(),
        })
    }

    /// Returns `error` with the operator's page, or else with the built-in one.
    pub(super) fn response(
        &self,
        error: &ErrorResponse,
        file: Option<&ErrorPage>,
        trace: TraceId,
    ) -> Response<Vec<Bytes>> {
        let login = error.page.as_deref();
        let template = login.map(|page| page.template(!error.status.is_success()));
        // The URL of a login's page may contain a code. On other pages, `no-referrer` would make a form send `Origin: null`.
        let (page, policy, referrer) = match (&template, file) {
            (Some(template), _) => (template, BUILT_IN_POLICY, "no-referrer"),
            (None, Some(file)) => (file, FILE_POLICY, "same-origin"),
            (None, None) => (&*BUILT_IN, BUILT_IN_POLICY, "same-origin"),
        };
        let (title, message) = match login {
            Some(page) => (page.title, page.message.as_str()),
            None => wording(error),
        };
        let host = self.host.as_ref().and_then(|host| host.to_str().ok());
        let name = host.and_then(hosts::name_of).unwrap_or_default();
        let pieces = page.render(|placeholder| match placeholder {
            Placeholder::Status => error.status.as_str().to_owned(),
            Placeholder::Title => title.to_owned(),
            Placeholder::Message => message.to_owned(),
            Placeholder::Host => truncated(&name, VALUE_CHARS_MAX),
            Placeholder::TraceId => trace.to_string(),
            Placeholder::Details => truncated(error.details().trim_end(), VALUE_CHARS_MAX),
        });
        let mut response = error.response(pieces, trace);
        for (name, value) in [
            (CONTENT_TYPE, HTML),
            (CONTENT_SECURITY_POLICY, policy),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, referrer),
            // For caches that are configured to ignore `no-store`.
            (VARY, "Accept"),
        ] {
            let value = HeaderValue::from_static(value);
            response.headers_mut().insert(name, value);
        }
        response
    }
}

/// Returns the title and the message for visitors. They reveal nothing about the agent or the target.
fn wording(error: &ErrorResponse) -> (&'static str, &'static str) {
    const UNAVAILABLE: &str = "This site is unavailable";
    match (error.status.as_u16(), error.reason) {
        (401, _) if error.asks_for_password() => (
            "This site needs a password",
            "Reload the page to enter it. If you have none, or yours is not accepted, ask the owner of the site.",
        ),
        (401, _) => (
            "This address needs an access token",
            "It is meant for programs, and has no login for browsers. Ask its owner how to connect.",
        ),
        (403, _) if error.is_cross_site => CROSS_SITE_WORDING,
        (403, _) => (
            "You do not have access",
            "If you think that you should, ask the owner of the site.",
        ),
        (404, _) => (
            "There is no site at this address",
            "Check the address for typing errors. If you followed a link, it may be out of date.",
        ),
        (421, _) => (
            "This site needs a new connection",
            "Reload the page. If that does not help, restart your browser.",
        ),
        (429, _) => (
            "Too many requests",
            "Your network has sent this site too many requests. Please try again in a moment.",
        ),
        (400..=499 | 501, _) => (
            "This request cannot be served",
            "Check the address for typing errors.",
        ),
        (_, Some(Reason::Overloaded)) => ("This site is busy", "Please try again in a moment."),
        (_, Some(Reason::Timeout)) => (
            "This site took too long to respond",
            "Please try again in a few minutes. If you have sent a form, check first whether it has arrived.",
        ),
        (_, Some(Reason::Lost)) => (
            UNAVAILABLE,
            "Please try again in a few minutes. If you have sent a form, check first whether it has arrived.",
        ),
        _ => (
            UNAVAILABLE,
            "The problem is not on your side. Please try again in a few minutes.",
        ),
    }
}

/// Whether the headers of `Accept` name `text/html`, and give no other type more weight (RFC 9110, section 12.5.1). Of
/// equal weights, the first type wins, and a wildcard loses.
fn prefers_html<'a>(headers: impl Iterator<Item = &'a str>) -> bool {
    let (mut best, mut is_html) = ((0.0, true), false);
    for entry in headers.flat_map(|header| header.split(',')) {
        let mut parts = entry.split(';').map(str::trim_ascii);
        let range = parts.next().unwrap_or_default();
        // No browser sends this invalid range. Java's HttpURLConnection does, after `text/html`.
        if range == "*" {
            return false;
        }
        // XHTML does not compete, because its clients show HTML too.
        if range.is_empty() || range.eq_ignore_ascii_case("application/xhtml+xml") {
            continue;
        }
        let weight = parts
            .find_map(|parameter| parameter.strip_prefix(['q', 'Q'])?.strip_prefix('='))
            .map_or(1.0, |weight| weight.parse::<f32>().unwrap_or(0.0));
        let rank = (weight, !range.ends_with('*'));
        if rank > best {
            (best, is_html) = (rank, range.eq_ignore_ascii_case("text/html"));
        }
    }
    is_html
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    accept_field,
    [
        "text/html,application/xml;q=0.9,*/*;q=0.8",
        "*/*; Q=.2, TEXT/HTML;level=1"
    ],
    |text: &str| {
        let is_preferred = prefers_html([text].into_iter());
        assert!(!is_preferred || text.to_ascii_lowercase().contains("text/html"));
        assert_eq!(is_preferred, prefers_html(text.split(',')));
    }
);

#[cfg(test)]
mod tests {
    use mesh_proto::wire::TraceContext;

    use super::*;
    use crate::auth::AuthError;

    #[test]
    fn html_is_preferred_by_weight() {
        for accept in [
            "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8",
            "text/html, text/plain, */*;q=0.01",
            "*/*, TEXT/HTML; charset=utf-8",
            "application/xhtml+xml, text/html;q=0.9",
            "application/json; Q=0.5, , text/html;q=0.6",
        ] {
            assert!(prefers_html([accept].into_iter()), "{accept}");
        }
        for accept in [
            "",
            "*/*",
            "text/*",
            "text/html;q=0",
            "text/html;q=high",
            "text/html;q=NaN",
            "text/html;q=0.9, */*",
            "text/html;q=0.5, text/plain",
            "application/json, text/html",
            "application/xhtml+xml",
            "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2",
            "image/avif,image/*,*/*;q=0.8",
        ] {
            assert!(!prefers_html([accept].into_iter()), "{accept}");
        }
    }

    #[test]
    fn tunnels_and_upgrades_get_no_page() {
        let request = || Request::builder().header(ACCEPT, "text/html");
        let upgrade = request()
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        for (request, expected) in [
            (request(), true),
            (request().method("POST"), true),
            (request().method("CONNECT"), false),
            (upgrade, false),
        ] {
            let request = request.body(()).unwrap();
            assert_eq!(PageRequest::of(&request).is_some(), expected, "{request:?}");
        }
    }

    fn page(error: &ErrorResponse) -> String {
        let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let trace = trace.parse::<TraceContext>().unwrap().id();
        let response = PageRequest { host: None }.response(error, None, trace);
        String::from_utf8(response.body().concat()).unwrap()
    }

    #[test]
    fn refused_logins_get_no_advice_about_header_fields() {
        for error in [AuthError::Missing, AuthError::Unknown, AuthError::CrossSite] {
            let at_site = page(&ErrorResponse::unauthorized_at_site(error, "/"));
            assert_eq!(
                at_site.contains("Reload the page"),
                error != AuthError::CrossSite
            );
            let by_path = page(&ErrorResponse::unauthorized(error));
            assert!(by_path.contains("needs an access token"), "{by_path}");
            assert!(!(at_site + &by_path).contains("X-Mesh-Token"));
        }
    }

    #[test]
    fn a_long_path_is_text_and_is_shortened() {
        let page = page(&ErrorResponse::no_site(&"<ü>".repeat(20_000)));
        assert!(page.contains("no site for &lt;ü&gt;") && page.contains("…</pre>"));
        assert!(page.len() < 8 << 10, "{}", page.len());
    }
}
