//! The redirects and the pages of a login.

use http::header::{LOCATION, REFERRER_POLICY, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use mesh_io::http::web;
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::Secret;

use crate::http::page::{CROSS_SITE_WORDING, LoginPage};
use crate::http::respond::ErrorResponse;

const TRY_AGAIN: &str = "Try again";

fn with_status(status: StatusCode, text: &str) -> ErrorResponse {
    let mut response = ErrorResponse::bad_request(text);
    response.status = status;
    response
}

fn page(
    status: StatusCode,
    title: &'static str,
    message: &str,
    link: Option<(&'static str, String)>,
) -> ErrorResponse {
    let mut response = with_status(status, message);
    let message = message.to_owned();
    response.page = Some(Box::new(LoginPage {
        title,
        message,
        link,
    }));
    response
}

pub(super) fn redirect(url: String) -> ErrorResponse {
    let Ok(location) = HeaderValue::try_from(url.into_bytes()) else {
        return ErrorResponse::bad_request("the URL is malformed");
    };
    with_status(StatusCode::FOUND, "log in with a browser")
        .with_header(LOCATION, location)
        .with_header(REFERRER_POLICY, HeaderValue::from_static("no-referrer"))
}

/// For a request that cannot follow a login.
pub(super) fn login_needed(start: String) -> ErrorResponse {
    let message = "You are not logged in, or your login has expired. Open the site in a browser tab of its own.";
    unauthorized("This site needs a login", message, start)
}

/// For a request from a page of another site that has no valid ticket. The person may be logged in all the same, because
/// a browser sends no cookie with such a request unless both sites are in one domain.
pub(super) fn cross_site_without_ticket(start: String) -> ErrorResponse {
    let (title, message) = CROSS_SITE_WORDING;
    unauthorized(title, message, start)
}

/// For a request from a page of another site that has a valid ticket, or that would begin or end a login.
pub(super) fn cross_site() -> ErrorResponse {
    let mut response = ErrorResponse::new(
        Reason::NotAllowed,
        "a login is not accepted from a page of another site",
    );
    response.is_cross_site = true;
    response
}

fn unauthorized(title: &'static str, message: &str, start: String) -> ErrorResponse {
    let mut response = page(
        StatusCode::UNAUTHORIZED,
        title,
        message,
        Some(("Log in", start)),
    );
    (response.reason, response.secret) = (Some(Reason::NotAllowed), Some(Secret::Missing));
    response.with_header(
        WWW_AUTHENTICATE,
        HeaderValue::from_static(web::bearer_challenge(false)),
    )
}

pub(super) fn no_access(message: &str, switch: String) -> ErrorResponse {
    page(
        StatusCode::FORBIDDEN,
        "You do not have access",
        message,
        Some(("Use another account", switch)),
    )
}

pub(super) fn not_completed(start: Option<String>) -> ErrorResponse {
    let message = "Check that your browser accepts cookies, and open the site again.";
    page(
        StatusCode::BAD_REQUEST,
        "The login could not be completed",
        message,
        start.map(|url| (TRY_AGAIN, url)),
    )
}

pub(super) fn login_unavailable(status: StatusCode, start: String) -> ErrorResponse {
    let message = "The problem is not on your side. Please try again in a few minutes.";
    page(
        status,
        "The login is unavailable",
        message,
        Some((TRY_AGAIN, start)),
    )
}

pub(super) fn site_unavailable(host: &str) -> ErrorResponse {
    let message =
        format!("Nothing answers at {host}. Check the address, or try again in a few minutes.");
    let mut response = page(
        StatusCode::SERVICE_UNAVAILABLE,
        "This site is unavailable",
        &message,
        None,
    );
    // With this reason, it is no outage of the login's own site.
    response.reason = Some(Reason::BadTarget);
    response
}

pub(super) fn logged_out(start: String) -> ErrorResponse {
    let message = "This applies only to this site. On a shared computer, also log out of the other sites and of your company account.";
    page(
        StatusCode::OK,
        "You have logged out",
        message,
        Some(("Log in again", start)),
    )
}
