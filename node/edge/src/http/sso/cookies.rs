//! The cookies of a login.

use data_encoding::BASE64URL_NOPAD;
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue, Method, Request};
use mesh_api::sso::web::digest_of;
use mesh_io::http::web;
use mesh_proxy::edge::IngressContext;

use crate::auth::COOKIE_PREFIX;
use crate::http::respond::ErrorResponse;

/// The longest value, in bytes. Browsers drop a cookie above 4,096.
pub(super) const VALUE_BYTES_MAX: usize = 3800;

/// How long a browser keeps a secret after its last login, in seconds. No ticket lasts as long.
pub(super) const SECRET_SECS: i64 = 30 * 24 * 3600;

/// The length of 32 bytes in base64url.
pub(super) const SECRET_CHARS: usize = 43;

/// How long a login may wait at the provider before it has to begin again, in seconds.
const LOGIN_SECS: i64 = 24 * 3600;

/// The most [`LoginSecrets`] that are read. The logins of further ones begin again. A logout removes them in one
/// response, which must fit into the 4 KiB that an nginx in front accepts.
const LOGIN_SECRETS_MAX: usize = 24;

/// Follows [`COOKIE_PREFIX`] in the names of [`LoginSecrets`].
const LOGIN_PREFIX: &str = "login-";

/// A cookie of a site.
#[derive(Clone, Copy)]
pub(super) enum Cookie {
    /// The secret whose digest the stored ticket has.
    Browser,
    Ticket,
    /// What does not fit into `Ticket`, as with the intermediates of a company's authority.
    TicketRest,
    /// A login has just ended, so another one would only loop.
    Fresh,
    /// A first URL that is too long for the state.
    Return,
}

impl Cookie {
    fn name(self) -> &'static str {
        match self {
            Self::Browser => "browser=",
            Self::Ticket => "ticket=",
            Self::TicketRest => "ticket-2=",
            Self::Fresh => "fresh=",
            Self::Return => "return=",
        }
    }

    pub(super) fn get(self, headers: &HeaderMap) -> Option<&[u8]> {
        web::cookies(headers).find_map(|cookie| {
            let rest = cookie.strip_prefix(COOKIE_PREFIX.as_bytes())?;
            rest.strip_prefix(self.name().as_bytes())
        })
    }

    pub(super) fn secret(self, headers: &HeaderMap) -> Option<&str> {
        as_secret(self.get(headers)?)
    }
}

/// The secrets with which a browser has begun logins at one host.
///
/// Tabs that open at the same time each get a new secret. Each has its own cookie, so that a late response overwrites
/// none that is in use. Later logins use an existing one, so that failed logins do not pile up cookies.
pub(super) struct LoginSecrets {
    secrets: Vec<String>,
    /// Another site's form is posted without cookies, so each post would add one.
    may_store: bool,
}

impl LoginSecrets {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        let secrets = web::cookies(request.headers()).filter_map(|cookie| {
            let rest = cookie.strip_prefix(COOKIE_PREFIX.as_bytes())?;
            let rest = rest.strip_prefix(LOGIN_PREFIX.as_bytes())?;
            as_secret(rest.split(|it| *it == b'=').nth(1)?)
        });
        Self {
            secrets: secrets.take(LOGIN_SECRETS_MAX).map(str::to_owned).collect(),
            may_store: request.method() == Method::GET,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.secrets.is_empty()
    }

    pub(super) fn find(&self, matches: impl Fn(&str) -> bool) -> Option<&str> {
        self.secrets
            .iter()
            .map(String::as_str)
            .find(|it| matches(it))
    }

    pub(super) fn existing_or_new(&self, context: &IngressContext) -> String {
        self.secrets
            .first()
            .cloned()
            .unwrap_or_else(|| new_secret(context))
    }

    pub(super) fn store(&self, response: ErrorResponse, secret: &str) -> ErrorResponse {
        if !self.may_store {
            return response;
        }
        response.with_named_cookie(&Self::cookie_name(secret), secret, LOGIN_SECS)
    }

    pub(super) fn remove_all(&self, response: ErrorResponse) -> ErrorResponse {
        self.secrets.iter().fold(response, |response, secret| {
            response.with_named_cookie(&Self::cookie_name(secret), "", 0)
        })
    }

    fn cookie_name(secret: &str) -> String {
        format!("{LOGIN_PREFIX}{:.6}=", digest_of(secret))
    }
}

/// Returns the value if it has the length of a [`new_secret`].
fn as_secret(value: &[u8]) -> Option<&str> {
    str::from_utf8(value)
        .ok()
        .filter(|it| it.len() == SECRET_CHARS)
}

pub(super) fn new_secret(context: &IngressContext) -> String {
    BASE64URL_NOPAD.encode(&context.env.random.bytes::<32>())
}

impl ErrorResponse {
    /// Sets a cookie for `secs` seconds.
    pub(super) fn with_cookie(self, cookie: Cookie, value: &str, secs: i64) -> Self {
        self.with_named_cookie(cookie.name(), value, secs)
    }

    /// With `SameSite=Strict`, the cookie would be missing after the provider's redirect.
    fn with_named_cookie(self, name: &str, value: &str, secs: i64) -> Self {
        let header = format!(
            "{COOKIE_PREFIX}{name}{value}; Path=/; Max-Age={secs}; Secure; HttpOnly; SameSite=Lax"
        );
        match HeaderValue::try_from(header.into_bytes()) {
            Ok(header) => self.with_header(SET_COOKIE, header),
            Err(_) => self,
        }
    }

    pub(super) fn without_cookie(self, cookie: Cookie) -> Self {
        self.with_cookie(cookie, "", 0)
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_login_cookies,
    [
        "a=b; __Host-mesh-login-abcdef=0123456789012345678901234567890123456789012; Domain=a.test",
        "__Host-mesh-login-=ü23456789012345678901234567890123456789012"
    ],
    |header: &[u8]| {
        let Ok(header) = HeaderValue::from_bytes(header) else {
            return;
        };
        let mut request = Request::new(());
        request.headers_mut().insert(http::header::COOKIE, header);
        // A login returns the secret in `Set-Cookie`, where it must add no attribute.
        for secret in LoginSecrets::of(&request).secrets {
            assert!(!secret.contains(';'));
            assert!(HeaderValue::from_bytes(secret.as_bytes()).is_ok());
        }
    }
);
