//! The cookies of a login. Their names are fixed, so that failed logins do not pile them up.

use data_encoding::BASE64URL_NOPAD;
use http::header::SET_COOKIE;
use http::{HeaderMap, HeaderValue};
use mesh_io::http::web;

use crate::ingress::IngressContext;
use crate::ingress::auth::COOKIE_PREFIX;
use crate::ingress::http::respond::ErrorResponse;

/// The longest value, in bytes. Browsers drop a cookie above 4,096.
pub(super) const VALUE_BYTES_MAX: usize = 3800;

/// How long a browser keeps a secret after its last login began, in seconds. No ticket lasts as long.
pub(super) const SECRET_SECS: i64 = 30 * 24 * 3600;

/// The length of 32 bytes in base64url.
pub(super) const SECRET_CHARS: usize = 43;

#[derive(Clone, Copy)]
pub(super) enum Cookie {
    /// At the login host: the secret from which each login derives its verifier.
    Login,
    /// At a site: the secret whose digest a ticket has.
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
            Self::Login => "login=",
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

    /// Returns the value if it has the length of a [`new_secret`].
    pub(super) fn secret(self, headers: &HeaderMap) -> Option<&str> {
        str::from_utf8(self.get(headers).filter(|it| it.len() == SECRET_CHARS)?).ok()
    }
}

pub(super) fn new_secret(context: &IngressContext) -> String {
    BASE64URL_NOPAD.encode(&context.env.random.bytes::<32>())
}

impl ErrorResponse {
    /// Sets a cookie for `secs` seconds. With `SameSite=Strict`, it would be missing after the provider's redirect.
    pub(super) fn with_cookie(self, cookie: Cookie, value: &str, secs: i64) -> Self {
        let name = cookie.name();
        let field = format!(
            "{COOKIE_PREFIX}{name}{value}; Path=/; Max-Age={secs}; Secure; HttpOnly; SameSite=Lax"
        );
        match HeaderValue::try_from(field.into_bytes()) {
            Ok(field) => self.with_field(SET_COOKIE, field),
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
        "a=b; __Host-mesh-browser=0123456789012345678901234567890123456789012; Domain=a.test",
        "__Host-mesh-browser=ü23456789012345678901234567890123456789012"
    ],
    |field: &[u8]| {
        let Ok(field) = HeaderValue::from_bytes(field) else {
            return;
        };
        let mut headers = HeaderMap::new();
        headers.insert(http::header::COOKIE, field);
        // A login returns the secret in `Set-Cookie`, where it must add no attribute.
        if let Some(secret) = Cookie::Browser.secret(&headers) {
            assert!(!secret.contains(';'));
            assert!(HeaderValue::from_bytes(secret.as_bytes()).is_ok());
        }
    }
);
