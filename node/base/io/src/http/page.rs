//! Serves the files of a page that is compiled into the program. `page/` has the files that all pages share.

use axum::http::header;
use axum::response::IntoResponse;

/// Allows only scripts and styles that the listener serves as files. A script in a name or in an error text
/// therefore never runs. Other sites cannot embed the page in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub const HTML: &str = "text/html; charset=utf-8";
pub const CSS: &str = "text/css; charset=utf-8";
pub const JS: &str = "text/javascript; charset=utf-8";

/// The path, content type and content of a file.
pub type PageFile = (&'static str, &'static str, &'static str);

pub const ICON: PageFile = (
    "/page/icon.svg",
    "image/svg+xml",
    include_str!("page/icon.svg"),
);
pub const DOM: PageFile = ("/page/dom.js", JS, include_str!("page/dom.js"));

/// Responds with a file. A style sheet is preceded by the rules that all pages share.
pub fn file_response((_, content_type, content): PageFile) -> impl IntoResponse {
    let shared = if content_type == CSS {
        include_str!("page/base.css")
    } else {
        ""
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // After an upgrade, the browser must load the new files.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, [shared, content].concat())
}
