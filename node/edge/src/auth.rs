//! Authentication of users by token.

use http::header::{AUTHORIZATION, COOKIE, ORIGIN};
use http::{HeaderMap, HeaderValue, Method};
use mesh_config::secret::Digest;
use mesh_config::{IngressAuth, TokenTable};
use mesh_io::http::web;
use mesh_proto::name::TokenName;
use mesh_proto::principal::Principal;
use mesh_proxy::edge::Secret;

/// The preferred header for the token, because `Authorization` may be meant for the target.
pub(super) const TOKEN_HEADER: &str = "x-mesh-token";

/// Begins the names of the proxy's own cookies. Browsers let only the host itself set a cookie with `__Host-`.
pub(super) const COOKIE_PREFIX: &str = "__Host-mesh-";

/// The cookie with the proof of a token.
const PROOF_COOKIE: &str = "__Host-mesh-token=";

/// The token of an authenticated request.
pub(super) struct AcceptedToken {
    pub(super) principal: Principal,
    pub(super) digest: Digest,
}

impl AcceptedToken {
    fn of(found: Option<(Digest, &TokenName)>) -> Result<Self, AuthError> {
        let (digest, name) = found.ok_or(AuthError::Unknown)?;
        let principal = Principal::Token(name.clone());
        Ok(Self { principal, digest })
    }
}

/// Why a request could not be authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}: {}", self.cause(), self.remedy())]
pub(super) enum AuthError {
    /// The request has no token.
    Missing,
    /// The token is not in the ingress's `tokens_file`.
    Unknown,
    /// A browser has added its stored password to a request of another site's page.
    CrossSite,
}

impl AuthError {
    pub(super) fn cause(self) -> &'static str {
        match self {
            Self::Missing => "there is no token",
            Self::Unknown => "the token is not in the ingress's tokens_file",
            Self::CrossSite => "a password is not accepted from a page of another site",
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Missing => {
                "send one from the ingress's tokens_file as `X-Mesh-Token: <token>` or `Authorization: Bearer <token>`"
            }
            Self::Unknown => {
                "check that it was copied completely, and that the file of this proxy contains it"
            }
            Self::CrossSite => "send the token as `X-Mesh-Token: <token>`",
        }
    }

    /// A password from another site's page counts as missing, because it is not compared.
    pub(super) fn secret(self) -> Secret {
        Secret::wrong_if(self == Self::Unknown)
    }

    /// Returns the value of `WWW-Authenticate`.
    pub(super) fn challenge(self) -> &'static str {
        web::bearer_challenge(self == Self::Unknown)
    }
}

/// Returns the request's token, and removes it, so that the target does not
/// receive it.
///
/// `Authorization` is used only without an `X-Mesh-Token`, and is otherwise forwarded to the target.
///
/// # Errors
/// Returns [`AuthError`] if the token is missing or unknown. The headers are then unchanged.
pub(super) fn by_token(
    tokens: &TokenTable,
    headers: &mut HeaderMap,
) -> Result<AcceptedToken, AuthError> {
    let token = web::presented_token(headers).ok_or(AuthError::Missing)?;
    let token = AcceptedToken::of(tokens.find(token))?;
    if headers.remove(TOKEN_HEADER).is_none() {
        headers.remove(AUTHORIZATION);
    }
    Ok(token)
}

/// Like [`by_token_or_password`], for a site of the name `host`. Also returns a `Set-Cookie` for the response.
///
/// The `Authorization` of an application replaces the password that a browser has stored. A browser therefore gets a
/// cookie with a proof of its token, which counts beside such a field.
pub(super) fn at_site(
    tokens: &TokenTable,
    host: &str,
    method: &Method,
    headers: &mut HeaderMap,
    is_own_origin: impl Fn(&HeaderValue) -> bool,
) -> Result<(AcceptedToken, Option<HeaderValue>), AuthError> {
    let is_page = headers
        .get("sec-fetch-dest")
        .is_some_and(|destination| destination == "document");
    let password = is_page.then(|| web::browser_password(headers)).flatten();
    match by_token_or_password(tokens, method, headers, &is_own_origin) {
        Ok(token) => {
            let cookie = password
                .filter(|password| tokens.matches(password).is_some())
                .map(|password| TokenTable::proof(&password, host))
                .filter(|proof| presented_proof(headers) != Some(proof.as_bytes()))
                .map(|proof| {
                    format!("{PROOF_COOKIE}{proof}; Path=/; Secure; HttpOnly; SameSite=Strict")
                });
            Ok((token, cookie.and_then(|cookie| cookie.try_into().ok())))
        }
        Err(error)
            if headers.contains_key(TOKEN_HEADER) || !headers.contains_key(AUTHORIZATION) =>
        {
            Err(error)
        }
        Err(error) => {
            let proof = presented_proof(headers).ok_or(error)?;
            let found = tokens.matches_proof(proof, host);
            // A token that was compared must be reported as unknown, or guesses would not be logged as such.
            let is_guess = error == AuthError::Unknown && found.is_none();
            if !is_guess && is_cross_site(method, headers, is_own_origin) {
                return Err(AuthError::CrossSite);
            }
            Ok((AcceptedToken::of(found)?, None))
        }
    }
}

fn presented_proof(headers: &HeaderMap) -> Option<&[u8]> {
    web::cookies(headers).find_map(|cookie| cookie.strip_prefix(PROOF_COOKIE.as_bytes()))
}

fn remove_own_cookies(headers: &mut HeaderMap) {
    let is_own = |cookie: &[u8]| cookie.starts_with(COOKIE_PREFIX.as_bytes());
    if !web::cookies(headers).any(is_own) {
        return;
    }
    let others = web::cookies(headers).filter(|cookie| !is_own(cookie));
    let others = HeaderValue::try_from(others.collect::<Vec<_>>().join(&b"; "[..]));
    match others.ok().filter(|others| !others.is_empty()) {
        Some(others) => headers.insert(COOKIE, others),
        None => headers.remove(COOKIE),
    };
}

/// Like [`by_token`], but also accepts the token as the password of Basic authentication.
fn by_token_or_password(
    tokens: &TokenTable,
    method: &Method,
    headers: &mut HeaderMap,
    is_own_origin: impl Fn(&HeaderValue) -> bool,
) -> Result<AcceptedToken, AuthError> {
    let Some(password) = web::browser_password(headers) else {
        return by_token(tokens, headers);
    };
    let found = tokens.find(&password);
    let token = if headers.contains_key(TOKEN_HEADER) {
        by_token(tokens, headers)?
    } else if is_cross_site(method, headers, is_own_origin) {
        return Err(AuthError::CrossSite);
    } else {
        AcceptedToken::of(found)?
    };
    if found.is_some() {
        headers.remove(AUTHORIZATION);
    }
    Ok(token)
}

/// Removes each `Authorization` that contains a token of one of `auths`, and the proxy's own cookies, whether or not
/// the request needs them. A browser sends both to all paths of a name.
pub(super) fn remove_tokens<'a>(
    auths: impl IntoIterator<Item = &'a IngressAuth>,
    headers: &mut HeaderMap,
) {
    remove_own_cookies(headers);
    let values: Vec<_> = headers.get_all(AUTHORIZATION).iter().cloned().collect();
    if values.is_empty() {
        return;
    }
    let mut tables: Vec<&TokenTable> = auths
        .into_iter()
        .filter_map(|auth| auth.tokens().map(AsRef::as_ref))
        .collect();
    tables.dedup_by(|one, other| std::ptr::eq(*one, *other));
    headers.remove(AUTHORIZATION);
    for value in values {
        let field = HeaderMap::from_iter([(AUTHORIZATION, value.clone())]);
        let password = web::browser_password(&field);
        let secret = password.as_deref().or(web::presented_token(&field));
        let is_token = secret.is_some_and(|secret| TokenTable::any_matches(&tables, secret));
        if !is_token {
            headers.append(AUTHORIZATION, value);
        }
    }
}

/// Whether a page of another origin has caused the request, other than by a link.
pub(super) fn is_cross_site(
    method: &Method,
    headers: &HeaderMap,
    is_own_origin: impl Fn(&HeaderValue) -> bool,
) -> bool {
    let (site, origin) = (headers.get("sec-fetch-site"), headers.get(ORIGIN));
    let is_own = site.is_some_and(|site| site == "same-origin" || site == "none")
        || origin.is_some_and(is_own_origin);
    let is_link = method == Method::GET
        && headers
            .get("sec-fetch-dest")
            .is_some_and(|destination| destination == "document");
    (site.is_some() || origin.is_some()) && !is_own && !is_link
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    const TOKEN: &str = "0123456789abcdef0123";

    #[test]
    fn passwords_do_not_count_for_pages_of_other_sites() {
        let tokens = TokenTable::from_text(&format!("ci:{TOKEN}\n")).unwrap();
        for (method, site, origin, destination, counts) in [
            (Method::POST, "", "", "", true),
            (Method::POST, "same-origin", "null", "", true),
            (Method::GET, "none", "", "", true),
            (Method::POST, "", "own", "", true),
            (Method::GET, "cross-site", "", "document", true),
            (Method::POST, "cross-site", "other", "document", false),
            (Method::GET, "same-site", "", "iframe", false),
            (Method::GET, "", "other", "", false),
        ] {
            for password in [TOKEN, "wrong"] {
                let basic = format!(
                    "Basic {}",
                    data_encoding::BASE64.encode(format!("any:{password}").as_bytes())
                );
                let mut headers = HeaderMap::new();
                for (name, value) in [
                    ("sec-fetch-site", site),
                    ("origin", origin),
                    ("sec-fetch-dest", destination),
                    ("authorization", &basic),
                ] {
                    if !value.is_empty() {
                        headers.insert(name, value.parse().unwrap());
                    }
                }
                let found =
                    by_token_or_password(&tokens, &method, &mut headers, |origin| origin == "own");
                assert_eq!(
                    found.is_ok(),
                    counts && password == TOKEN,
                    "{method} {headers:?}"
                );
                assert_eq!(headers.contains_key(AUTHORIZATION), found.is_err());
            }
        }
    }

    #[test]
    fn a_token_is_found_and_taken_away() {
        let tokens = TokenTable::from_text(&format!("ci:{TOKEN}\n")).unwrap();
        let bearer = format!("Bearer {TOKEN}");
        let other_case = format!("bearer {TOKEN}");
        for (mesh, authorization, result, left) in [
            (None, None, Err(AuthError::Missing), None),
            (
                None,
                Some("Basic eDp5"),
                Err(AuthError::Missing),
                Some("Basic eDp5"),
            ),
            (
                None,
                Some("Bearer"),
                Err(AuthError::Missing),
                Some("Bearer"),
            ),
            (
                None,
                Some("Bearer other"),
                Err(AuthError::Unknown),
                Some("Bearer other"),
            ),
            (None, Some(bearer.as_str()), Ok(()), None),
            (None, Some(other_case.as_str()), Ok(()), None),
            (Some(TOKEN), None, Ok(()), None),
            (
                Some(TOKEN),
                Some("Bearer of-the-target"),
                Ok(()),
                Some("Bearer of-the-target"),
            ),
            (
                Some("wrong"),
                Some(bearer.as_str()),
                Err(AuthError::Unknown),
                Some(bearer.as_str()),
            ),
            (Some(""), None, Err(AuthError::Unknown), None),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [(TOKEN_HEADER, mesh), ("authorization", authorization)] {
                if let Some(value) = value {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            let found = by_token(&tokens, &mut headers).map(|token| token.principal);
            let expected = result.map(|()| Principal::Token("ci".parse().unwrap()));
            assert_eq!(found, expected, "{mesh:?} {authorization:?}");
            assert_eq!(
                headers
                    .get(AUTHORIZATION)
                    .map(|value| value.to_str().unwrap()),
                left
            );
            assert_eq!(
                headers.contains_key(TOKEN_HEADER),
                mesh.is_some() && found.is_err()
            );
        }
    }
}
