//! The page that the browser shows at the end of a login.

use axum::response::{Html, IntoResponse as _, Response};
use http::{StatusCode, header};
use mesh_io::escape;

/// No script runs, and nothing is loaded.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";

const HEAD: &str = "<!doctype html>\n<html lang=en>\n<meta charset=utf-8>\n\
    <meta name=viewport content='width=device-width,initial-scale=1'>\n\
    <style>:root{color-scheme:light dark}\
    body{font:1rem/1.5 system-ui,sans-serif;max-width:36rem;margin:15vh auto;padding:0 1rem;overflow-wrap:anywhere}</style>";

/// What the page reports, as plain text. A success also has a title.
pub(super) type Outcome = Result<(&'static str, String), String>;

pub(super) fn response(outcome: &Outcome) -> Response {
    let status = if outcome.is_ok() {
        StatusCode::OK
    } else {
        StatusCode::FORBIDDEN
    };
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        // The address of the page contains the code.
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, Html(html(outcome))).into_response()
}

fn html(outcome: &Outcome) -> String {
    let (title, text, next) = match outcome {
        Ok((title, text)) => (*title, text, "You can close this page."),
        Err(text) => (
            "The login failed",
            text,
            "Return to the terminal to try again. For another account, add --switch-account.",
        ),
    };
    let text = escape::html(text);
    format!("{HEAD}\n<title>{title}</title>\n<h1>{title}</h1>\n<p>{text}</p>\n<p>{next}</p>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_others_stay_text() {
        let page = html(&Err("<script>&lt;".into()));
        assert!(page.contains("<p>&lt;script&gt;&amp;lt;</p>"), "{page}");
    }
}
