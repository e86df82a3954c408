//! Authentication of users by token.
//!
//! [`by_token`] and [`at_site`] decide, and only read the request. Afterwards [`AcceptedToken::remove_from`] and
//! [`remove_tokens`] change its headers, so that the target receives no token.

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
    carrier: Carrier,
}

/// The headers in which a request has carried its token.
#[derive(Debug, Clone, Copy)]
enum Carrier {
    /// `X-Mesh-Token`. An `Authorization` beside it is meant for the target.
    TokenHeader,
    /// `Authorization`, as a bearer token or as a password.
    Authorization,
    /// `X-Mesh-Token`, while the password in `Authorization` is a valid token too.
    Both,
    /// The cookie with a proof. The request's `Authorization` is meant for the target.
    Proof,
}

impl AcceptedToken {
    fn new((digest, name): (Digest, &TokenName), carrier: Carrier) -> Self {
        Self {
            principal: Principal::Token(name.clone()),
            digest,
            carrier,
        }
    }

    /// Removes the headers that have carried the token. [`remove_tokens`] removes the cookie.
    pub(super) fn remove_from(&self, headers: &mut HeaderMap) {
        if matches!(self.carrier, Carrier::TokenHeader | Carrier::Both) {
            headers.remove(TOKEN_HEADER);
        }
        if matches!(self.carrier, Carrier::Authorization | Carrier::Both) {
            headers.remove(AUTHORIZATION);
        }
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

/// Finds the token in `X-Mesh-Token` or, only without that header, the bearer token in `Authorization`.
///
/// # Errors
/// Returns [`AuthError`] if the token is missing or unknown.
pub(super) fn by_token(
    tokens: &TokenTable,
    headers: &HeaderMap,
) -> Result<AcceptedToken, AuthError> {
    let presented = web::presented_token(headers).ok_or(AuthError::Missing)?;
    let found = tokens.find(presented).ok_or(AuthError::Unknown)?;
    let carrier = if headers.contains_key(TOKEN_HEADER) {
        Carrier::TokenHeader
    } else {
        Carrier::Authorization
    };
    Ok(AcceptedToken::new(found, carrier))
}

/// Like [`by_token`], for a site of the name `host`, which browsers use too. Also returns a `Set-Cookie` for the
/// response.
///
/// The first row that fits the request decides:
///
/// | the request has | accepted | from a page of another site |
/// |---|---|---|
/// | `X-Mesh-Token` | its token | accepted |
/// | a password in `Authorization` | a token as the password, or else a proof | refused, without a comparison |
/// | a known bearer token | that token | accepted |
/// | any other `Authorization` | a proof | refused |
///
/// A browser adds its stored password and its cookies to requests by itself, which is why they do not count for other
/// sites. The `Authorization` of an application replaces that password. A browser therefore gets a cookie with a *proof*
/// of its token, which counts only beside such a header.
///
/// # Errors
/// Returns [`AuthError`] if no row accepts the request.
pub(super) fn at_site(
    tokens: &TokenTable,
    host: &str,
    method: &Method,
    headers: &HeaderMap,
    is_own_origin: impl Fn(&HeaderValue) -> bool,
) -> Result<(AcceptedToken, Option<HeaderValue>), AuthError> {
    let is_cross_site = || is_cross_site(method, headers, &is_own_origin);
    let password = web::browser_password(headers);
    let of_password = password.as_ref().and_then(|password| tokens.find(password));
    let proven = |proof| {
        let found = tokens.matches_proof(proof, host);
        found.map(|found| AcceptedToken::new(found, Carrier::Proof))
    };

    let token = if headers.contains_key(TOKEN_HEADER) {
        let mut token = by_token(tokens, headers)?;
        if of_password.is_some() {
            token.carrier = Carrier::Both;
        }
        token
    } else if password.is_some() {
        if is_cross_site() {
            return Err(AuthError::CrossSite);
        }
        of_password
            .map(|found| AcceptedToken::new(found, Carrier::Authorization))
            .or_else(|| presented_proof(headers).and_then(proven))
            .ok_or(AuthError::Unknown)?
    } else if headers.contains_key(AUTHORIZATION) {
        by_token(tokens, headers).or_else(|error| {
            let proof = presented_proof(headers).ok_or(error)?;
            match proven(proof) {
                // A bearer token was compared. It must be reported as unknown, or guesses would not be logged as such.
                None if error == AuthError::Unknown => Err(AuthError::Unknown),
                _ if is_cross_site() => Err(AuthError::CrossSite),
                token => token.ok_or(AuthError::Unknown),
            }
        })?
    } else {
        return Err(AuthError::Missing);
    };

    let valid_password = password.filter(|_| of_password.is_some());
    let cookie = valid_password.and_then(|password| proof_cookie(&password, host, headers));
    Ok((token, cookie))
}

/// Whether a page of another origin has caused the request, other than by a link.
pub(super) fn is_cross_site(
    method: &Method,
    headers: &HeaderMap,
    is_own_origin: impl Fn(&HeaderValue) -> bool,
) -> bool {
    let site = headers.get("sec-fetch-site");
    let origin = headers.get(ORIGIN);
    let is_own = site.is_some_and(|site| site == "same-origin" || site == "none")
        || origin.is_some_and(is_own_origin);
    let is_link = method == Method::GET && is_for_page(headers);
    (site.is_some() || origin.is_some()) && !is_own && !is_link
}

/// Returns the `Set-Cookie` with the proof of `token`, if the request is for a page and lacks that proof.
fn proof_cookie(token: &[u8], host: &str, headers: &HeaderMap) -> Option<HeaderValue> {
    if !is_for_page(headers) {
        return None;
    }
    let proof = TokenTable::proof(token, host);
    if presented_proof(headers) == Some(proof.as_bytes()) {
        return None;
    }
    let cookie = format!("{PROOF_COOKIE}{proof}; Path=/; Secure; HttpOnly; SameSite=Strict");
    cookie.try_into().ok()
}

/// Whether a browser will show the response as a page of its own, and not in a frame.
fn is_for_page(headers: &HeaderMap) -> bool {
    headers
        .get("sec-fetch-dest")
        .is_some_and(|destination| destination == "document")
}

fn presented_proof(headers: &HeaderMap) -> Option<&[u8]> {
    web::cookies(headers).find_map(|cookie| cookie.strip_prefix(PROOF_COOKIE.as_bytes()))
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
        let header = HeaderMap::from_iter([(AUTHORIZATION, value.clone())]);
        let password = web::browser_password(&header);
        let secret = password.as_deref().or(web::presented_token(&header));
        let is_token = secret.is_some_and(|secret| TokenTable::any_matches(&tables, secret));
        if !is_token {
            headers.append(AUTHORIZATION, value);
        }
    }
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

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_credentials,
    [
        "Basic YTowMTIzNDU2Nzg5YWJjZGVmMDEyMw==\na=b; __Host-mesh-token=AAAA\n\nsame-origin\ndocument",
        "Bearer 0123456789abcdef0123\n\n0123456789abcdef0123\ncross-site"
    ],
    |data: &[u8]| {
        let Ok(tokens) = TokenTable::from_text("ci:0123456789abcdef0123\n") else {
            unreachable!("the table is valid");
        };
        let names = [
            "authorization",
            "cookie",
            TOKEN_HEADER,
            "sec-fetch-site",
            "sec-fetch-dest",
        ];
        let mut headers = HeaderMap::new();
        for (name, line) in names.into_iter().zip(data.split(|byte| *byte == b'\n')) {
            if let Ok(value) = HeaderValue::from_bytes(line)
                && !value.is_empty()
            {
                headers.insert(name, value);
            }
        }
        let accept =
            |headers: &HeaderMap| at_site(&tokens, "a.test", &Method::POST, headers, |_| false);
        if let Ok((token, _)) = accept(&headers) {
            // The target receives nothing with which it could repeat the request.
            token.remove_from(&mut headers);
            remove_tokens([&IngressAuth::Tokens(tokens.clone().into())], &mut headers);
            assert!(accept(&headers).is_err());
        }
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    const TOKEN: &str = "0123456789abcdef0123";
    const HOST: &str = "app.example.com";

    #[test]
    fn each_kind_of_credentials_at_a_site() {
        use AuthError::{CrossSite, Missing, Unknown};

        let tokens = TokenTable::from_text(&format!("ci:{TOKEN}\n")).unwrap();
        let basic = |password: &str| {
            let credentials = format!("any:{password}");
            format!(
                "Basic {}",
                data_encoding::BASE64.encode(credentials.as_bytes())
            )
        };
        let password = &*basic(TOKEN);
        let other_password = &*basic("other");
        let bearer = &*format!("Bearer {TOKEN}");
        let cookie = |host| {
            format!(
                "{PROOF_COOKIE}{}",
                TokenTable::proof(TOKEN.as_bytes(), host)
            )
        };
        let proof = &*cookie(HOST);
        let other_proof = &*cookie("other.example.com");
        // Whether the target receives `Authorization`, and whether a cookie is set.
        let passed_on = Ok((true, false));
        let removed = Ok((false, false));
        let with_cookie = Ok((false, true));

        // `X-Mesh-Token`, `Authorization` and `Cookie`; the results for a page of this site and of another one.
        for (token, authorization, cookie, own, cross) in [
            ("", "", "", Err(Missing), Err(Missing)),
            ("", "", proof, Err(Missing), Err(Missing)),
            (TOKEN, other_password, "", passed_on, passed_on),
            (TOKEN, password, "", with_cookie, with_cookie),
            ("wrong", password, proof, Err(Unknown), Err(Unknown)),
            ("", password, "", with_cookie, Err(CrossSite)),
            ("", password, other_proof, with_cookie, Err(CrossSite)),
            ("", password, proof, removed, Err(CrossSite)),
            ("", other_password, "", Err(Unknown), Err(CrossSite)),
            (
                "",
                other_password,
                other_proof,
                Err(Unknown),
                Err(CrossSite),
            ),
            ("", other_password, proof, passed_on, Err(CrossSite)),
            ("", bearer, "", removed, removed),
            ("", "Bearer other", "", Err(Unknown), Err(Unknown)),
            ("", "Bearer other", other_proof, Err(Unknown), Err(Unknown)),
            ("", "Bearer other", proof, passed_on, Err(CrossSite)),
            ("", "Negotiate x", "", Err(Missing), Err(Missing)),
            ("", "Negotiate x", other_proof, Err(Unknown), Err(CrossSite)),
            ("", "Negotiate x", proof, passed_on, Err(CrossSite)),
        ] {
            for (site, expected) in [("same-origin", own), ("cross-site", cross)] {
                let mut headers = HeaderMap::new();
                for (name, value) in [
                    (TOKEN_HEADER, token),
                    ("authorization", authorization),
                    ("cookie", cookie),
                    ("sec-fetch-site", site),
                    ("sec-fetch-dest", "document"),
                ] {
                    if !value.is_empty() {
                        headers.insert(name, value.parse().unwrap());
                    }
                }
                let found = at_site(&tokens, HOST, &Method::POST, &headers, |_| false);
                let found = found.map(|(accepted, set_cookie)| {
                    let mut forwarded = headers.clone();
                    accepted.remove_from(&mut forwarded);
                    assert!(!forwarded.contains_key(TOKEN_HEADER));
                    (forwarded.contains_key(AUTHORIZATION), set_cookie.is_some())
                });
                assert_eq!(found, expected, "{headers:?}");
            }
        }
    }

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
                let found = at_site(&tokens, HOST, &method, &headers, |origin| origin == "own")
                    .inspect(|(token, _)| token.remove_from(&mut headers));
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
            let found = by_token(&tokens, &headers)
                .inspect(|token| token.remove_from(&mut headers))
                .map(|token| token.principal);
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
