//! Requests to an OpenID Connect provider.

use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{Request, Response, StatusCode, request};
use mesh_api::jws::{self, Claims, KeySet, text_of};
use mesh_api::sso::{is_temporary_error, secure_url};
use mesh_config::{SsoKeys, truncated};
use mesh_io::message::shortened;
use mesh_link::web_client::{WebClient, WebError};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::LoginError;
use super::registration::{ClientKind, Registration};
use crate::log_target;

/// The time limit for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Kubernetes sends its keys only with the second type.
const ACCEPTED_TYPES: &str = "application/json, application/jwk-set+json";

const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The longest description of an error by a provider, in bytes.
const DESCRIPTION_BYTES_MAX: usize = 400;

/// The characters that a client's id and secret must escape (RFC 6749, section 2.3.1).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

pub(super) const AUTHORIZATION_ENDPOINT: &str = "authorization_endpoint";
pub(super) const TOKEN_ENDPOINT: &str = "token_endpoint";
pub(super) const DEVICE_ENDPOINT: &str = "device_authorization_endpoint";

const UNAUTHORIZED_CLIENT: &str = "unauthorized_client";

/// The fields of a request that are no secrets.
const PUBLIC_FIELDS: [&str; 5] = [
    "grant_type",
    "redirect_uri",
    "scope",
    "client_id",
    "code_challenge_method",
];

/// What a provider has published about itself.
#[derive(Debug)]
pub(super) struct Provider {
    pub(super) client: WebClient,
    /// The document of OpenID Connect Discovery.
    metadata: Claims,
    pub(super) keys: KeySet,
}

/// An error response (RFC 6749, section 5.2).
pub(super) struct OauthError {
    pub(super) code: String,
    /// The code with its description.
    pub(super) text: String,
    status: StatusCode,
}

impl OauthError {
    /// Whether the provider has judged neither the client nor the person. Some send 429 to a device that must keep polling.
    fn is_outage(&self) -> bool {
        let is_poll = matches!(&*self.code, "slow_down" | "authorization_pending");
        (is_temporary(self.status) && !is_poll) || is_temporary_error(&self.code)
    }

    /// Whether the provider blames the id or the secret of the client.
    pub(super) fn rejects_secret(&self) -> bool {
        // Some providers have a code of their own, with the status of RFC 6749, section 5.2.
        self.code == "invalid_client"
            || (self.status == StatusCode::UNAUTHORIZED
                && matches!(&*self.code, UNAUTHORIZED_CLIENT | "access_denied"))
    }

    /// Also covers Glewlwyd's answer to a wrong secret, which others send if the client may not use a type of grant.
    pub(super) fn rejects_client(&self) -> bool {
        self.rejects_secret()
            || (self.status == StatusCode::FORBIDDEN && self.code == UNAUTHORIZED_CLIENT)
    }
}

/// What `mesh setup sso` learns about a provider that can be used.
#[doc(hidden)]
#[derive(Debug)]
pub struct CheckedProvider {
    pub warnings: Vec<String>,
    /// Whether the issuers of both clients advertise the scope `groups`.
    pub has_groups_scope: bool,
}

/// Checks that people can log in at a provider, with each client. An error has the cause and the remedy.
#[doc(hidden)]
pub async fn check(client: WebClient, keys: &SsoKeys) -> Result<CheckedProvider, String> {
    let mut checked = CheckedProvider {
        warnings: Vec::new(),
        has_groups_scope: true,
    };
    for kind in [ClientKind::Native, ClientKind::Web] {
        let Some(Registration { issuer, .. }) = kind.registration(keys) else {
            continue;
        };
        let provider = Box::pin(Provider::discover(client.clone(), issuer)).await?;
        provider.check_names(keys, kind)?;
        for warning in check_features(&provider, keys.device && kind == ClientKind::Native)? {
            if !checked.warnings.contains(&warning) {
                checked.warnings.push(warning);
            }
        }
        checked.has_groups_scope &=
            provider.lists("scopes_supported", |scope| scope == "groups") == Some(true);
    }
    Ok(checked)
}

/// Returns warnings.
fn check_features(provider: &Provider, needs_device: bool) -> Result<Vec<String>, String> {
    let required = [AUTHORIZATION_ENDPOINT, TOKEN_ENDPOINT].into_iter();
    for name in required.chain(needs_device.then_some(DEVICE_ENDPOINT)) {
        provider.endpoint(name)?;
    }
    let lacks = |list, is_wanted| provider.lists(list, is_wanted) == Some(false);
    let mut warnings = Vec::new();
    if lacks("code_challenge_methods_supported", |method| {
        method == "S256"
    }) {
        warnings.push("the provider does not offer PKCE with S256: enable it there".to_owned());
    }
    if lacks("id_token_signing_alg_values_supported", jws::is_supported) {
        warnings.push(
            "the provider offers no supported signature: enable RS256 or ES256 there".to_owned(),
        );
    }
    Ok(warnings)
}

impl Provider {
    pub(super) async fn discover(client: WebClient, issuer: &str) -> Result<Self, String> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let metadata = object(&get(&client, &url).await?)
            .ok_or_else(|| format!("{url} is not JSON: check the issuer"))?;
        match text_of(&metadata, "issuer") {
            Some(named) if named == issuer => {}
            Some(named) => {
                return Err(format!(
                    "the provider calls itself {:?}, not {issuer:?}: write the issuer exactly as it does",
                    truncated(named)
                ));
            }
            None => return Err(format!("{url} names no issuer: check the issuer")),
        }
        let url = endpoint(&metadata, "jwks_uri")?;
        let keys = KeySet::parse(&get(&client, url).await?);
        let keys = keys.map_err(|error| format!("{url} {error}"))?;
        Ok(Self {
            client,
            metadata,
            keys,
        })
    }

    pub(super) fn endpoint(&self, name: &str) -> Result<&str, String> {
        endpoint(&self.metadata, name)
    }

    /// A person must have the same name at sites as with `mesh login`, or a denial would miss one of them.
    pub(super) fn check_names(&self, keys: &SsoKeys, kind: ClientKind) -> Result<(), String> {
        let is_public =
            self.lists("subject_types_supported", |kind| kind != "public") == Some(false);
        if kind == ClientKind::Web && keys.name_claim == "sub" && !is_public {
            return Err("the provider can give a person another subject at each client (pairwise), so sites cannot \
                        use the claim sub for names: set sso.name_claim to another one, such as email".into());
        }
        Ok(())
    }

    /// Returns `None` if the provider does not publish the list.
    fn lists(&self, list: &str, is_wanted: fn(&str) -> bool) -> Option<bool> {
        let values = self.metadata.get(list)?.as_array()?;
        Some(values.iter().filter_map(Value::as_str).any(is_wanted))
    }

    /// Sends a form as the registered client.
    ///
    /// A provider does not publish how one client must send its secret. So this tries the form, which is more widely
    /// accepted, and then HTTP Basic.
    pub(super) async fn post(
        &self,
        endpoint: &str,
        client: Registration<'_>,
        fields: &[(&str, &str)],
    ) -> Result<Result<Claims, OauthError>, LoginError> {
        let url = self.endpoint(endpoint).map_err(LoginError::Provider)?;
        let secret = client.secret.map(|secret| secret.0.as_str());
        let mut form = fields.to_vec();
        form.push(("client_id", client.id));
        form.extend(secret.map(|secret| ("client_secret", secret)));
        let methods = "token_endpoint_auth_methods_supported";
        let mut first_error = None;
        if secret.is_none()
            || self.lists(methods, |method| method == "client_secret_post") == Some(true)
        {
            match self.submit(Request::post(url), &form, &form).await? {
                Err(error) if secret.is_some() && error.rejects_secret() => {}
                Err(error) if secret.is_some() && error.code == UNAUTHORIZED_CLIENT => {
                    first_error = Some(error);
                }
                answer => return Ok(answer),
            }
        }
        let [id, secret] =
            [client.id, secret.unwrap_or_default()].map(|part| utf8_percent_encode(part, RESERVED));
        let basic = BASE64.encode(format!("{id}:{secret}").as_bytes());
        let request = Request::post(url).header(AUTHORIZATION, format!("Basic {basic}"));
        // Some providers read a device's client only from the form. Others reject a token request that names it twice.
        let mut fields = fields.to_vec();
        fields.extend((endpoint == DEVICE_ENDPOINT).then_some(("client_id", client.id)));
        Ok(
            match (self.submit(request, &fields, &form).await?, first_error) {
                // The form was the right way, and its error has another cause than the secret.
                (Err(second), Some(first)) if second.rejects_secret() => Err(first),
                (answer, _) => answer,
            },
        )
    }

    /// An error response may quote the request, so the secrets of `all` are removed from it.
    async fn submit(
        &self,
        request: request::Builder,
        form: &[(&str, &str)],
        all: &[(&str, &str)],
    ) -> Result<Result<Claims, OauthError>, LoginError> {
        let body = serde_urlencoded::to_string(form);
        let body = body.map_err(|error| LoginError::Internal(error.to_string()))?;
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let response = send(&self.client, request, body.into()).await;
        let response = response.map_err(LoginError::Provider)?;
        let status = response.status();
        let answer = object(response.body());
        let answer = answer.filter(|_| !status.is_server_error());
        match answer {
            Some(answer) if text_of(&answer, "error").is_some() => {
                let error = redact(status, &answer, all);
                if error.is_outage() {
                    let why = format!("the provider is busy or down ({})", error.text);
                    return Err(LoginError::Provider(why));
                }
                Ok(Err(error))
            }
            Some(answer) if status.is_success() => Ok(Ok(answer)),
            Some(_) | None => Err(LoginError::Provider(format!(
                "the provider answered with {status}, and no token"
            ))),
        }
    }

    /// Returns the person's claims, or `None` if the provider offers none for this token.
    pub(super) async fn userinfo(&self, access_token: &str) -> Result<Option<Claims>, LoginError> {
        let Ok(url) = self.endpoint("userinfo_endpoint") else {
            return Ok(None);
        };
        let request = Request::get(url).header(AUTHORIZATION, format!("Bearer {access_token}"));
        let response = send(&self.client, request, Bytes::new()).await;
        let response = response.map_err(LoginError::Provider)?;
        let status = response.status();
        // Otherwise the person would get only some of the groups.
        if is_temporary(status) {
            return Err(LoginError::Provider(format!(
                "{url} answered with {status}"
            )));
        }
        let claims = object(response.body()).filter(|_| status.is_success());
        if claims.is_none() {
            tracing::warn!(
                target: log_target::SIGNER, url, %status,
                "using only the claims of the ID token, because the provider's userinfo is no JSON with claims"
            );
        }
        Ok(claims)
    }
}

fn is_temporary(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

fn redact(status: StatusCode, answer: &Claims, form: &[(&str, &str)]) -> OauthError {
    let code = text_of(answer, "error").unwrap_or_default().to_owned();
    let mut text = match text_of(answer, "error_description") {
        Some(description) => format!("{code}: {description}"),
        None => code.clone(),
    };
    // The mesh's secret is the last field. It is replaced first, so that a client's code cannot break it apart.
    for (name, value) in form.iter().rev() {
        // A client could send a short value to make the text grow.
        if !PUBLIC_FIELDS.contains(name) && value.len() >= 3 {
            text = text.replace(value, "***");
        }
    }
    let text = shortened(text, DESCRIPTION_BYTES_MAX);
    OauthError { status, code, text }
}

fn endpoint<'a>(metadata: &'a Claims, name: &str) -> Result<&'a str, String> {
    match text_of(metadata, name) {
        Some(url) if secure_url(url).is_some() => Ok(url),
        Some(url) => Err(format!(
            "the provider's {name} {:?} is no https URL: correct its public address there",
            truncated(url)
        )),
        None => Err(format!("the provider has no {name}: enable it there")),
    }
}

fn object(json: &[u8]) -> Option<Claims> {
    serde_json::from_slice(json).ok()
}

async fn get(client: &WebClient, url: &str) -> Result<Bytes, String> {
    let response = send(client, Request::get(url), Bytes::new()).await?;
    let remedy = match response.status() {
        status if status.is_success() => return Ok(response.into_body()),
        status if is_temporary(status) => "it is busy or down",
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            "make it public, or give a workload its keys in jwks_file"
        }
        _ => "check the issuer",
    };
    Err(format!(
        "{url} answered with {}: {remedy}",
        response.status()
    ))
}

async fn send(
    client: &WebClient,
    request: request::Builder,
    body: Bytes,
) -> Result<Response<Bytes>, String> {
    let request = request.header(ACCEPT, ACCEPTED_TYPES).body(body);
    let request = request.map_err(|error| format!("cannot create a request: {error}"))?;
    let url = request.uri().clone();
    let response = client.fetch(request, RESPONSE_BYTES_MAX);
    match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(WebError::Tls(error))) => Err(format!(
            "TLS with {url} failed ({error}): a provider with a private authority needs sso.ca"
        )),
        Ok(Err(WebError::Other(error))) => Err(format!("the request to {url} failed: {error}")),
        Err(_) => Err(format!("{url} did not answer within {REQUEST_TIMEOUT:?}")),
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_provider_answer,
    [
        r#"{"error":"invalid_client","error_description":"top-secret is wrong"}"#,
        r#"{"token_endpoint":"https://id.test/token"}"#
    ],
    |data: &[u8]| {
        let Some(answer) = object(data) else {
            return;
        };
        let form = [("code", "top"), ("client_secret", "top-secret")];
        let text = redact(StatusCode::BAD_REQUEST, &answer, &form).text;
        assert!(!text.contains("top"));
        assert!(text.len() <= DESCRIPTION_BYTES_MAX + '…'.len_utf8());
        if let Ok(url) = endpoint(&answer, TOKEN_ENDPOINT) {
            assert!(Request::post(url).body(()).is_ok());
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_cannot_uncover_the_secret_in_an_error() {
        let answer = object(br#"{"error":"e","error_description":"id-1 top-secret top"}"#);
        let form = [
            ("code", "top"),
            ("client_id", "id-1"),
            ("client_secret", "top-secret"),
        ];
        assert_eq!(
            redact(StatusCode::BAD_REQUEST, &answer.unwrap(), &form).text,
            "e: id-1 *** ***"
        );
    }
}
