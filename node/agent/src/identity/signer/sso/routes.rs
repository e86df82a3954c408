//! The requests that a client sends inside TLS.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use certs::{AuthorityError, BACKDATED_SECS, Inspection, Validity, format_utc};
use data_encoding::BASE64URL_NOPAD;
use http::StatusCode;
use mesh_core::api::jws::{Claims, Token, text_of};
use mesh_core::api::sso::{
    self, BrowserStart, DeviceStart, FinishRequest, Finished, Pending, Proof, Redirect,
    StartRequest,
};
use mesh_core::config::{JobRule, SsoKeys};
use mesh_core::link::denied;
use mesh_proto::name::{NodeName, UserGroup};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::de::DeserializeOwned;

use super::limits::Client;
use super::provider::{AUTHORIZATION_ENDPOINT, DEVICE_ENDPOINT, Registration, TOKEN_ENDPOINT};
use super::{LoginError, SsoService, rules, token};
use crate::identity::IdentityContext;
use crate::request_error::RequestError;

const JOB_LIFETIME: Duration = Duration::from_secs(3600);

/// The time limit for all requests to the provider. It leaves time for an answer within [`sso::EXCHANGE_TIMEOUT`].
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(20);

const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

#[derive(Clone)]
pub(super) struct Caller {
    pub(super) agent: Arc<IdentityContext>,
    pub(super) service: Arc<SsoService>,
    pub(super) client: Client,
}

/// One request, with the config at its start.
struct Login<'a> {
    caller: &'a Caller,
    keys: &'a SsoKeys,
    /// The issuer and the subject, once a signature has confirmed them.
    account: Option<[Option<String>; 3]>,
}

/// The user that a proof yields.
struct User {
    name: NodeName,
    groups: Vec<UserGroup>,
    lifetime: Duration,
}

enum Progress {
    Confirmed(User),
    Pending(Pending),
}

pub(super) fn router(caller: Caller) -> Router {
    Router::new()
        .route(sso::START_PATH, post(start))
        .route(sso::FINISH_PATH, post(finish))
        .layer(DefaultBodyLimit::max(sso::BODY_BYTES_MAX))
        .with_state(caller)
}

type Body = Result<Bytes, BytesRejection>;

async fn start(State(caller): State<Caller>, body: Body) -> Response {
    let config = caller.agent.config();
    let login = Login::new(&caller, &config.keys.sso);
    let result = tokio::time::timeout(PROVIDER_TIMEOUT, login.start(body)).await;
    let result = result.unwrap_or_else(|_| Err(too_slow()));
    result.unwrap_or_else(|error| login.refuse(error))
}

async fn finish(State(caller): State<Caller>, body: Body) -> Response {
    let config = caller.agent.config();
    let mut login = Login::new(&caller, &config.keys.sso);
    let result = tokio::time::timeout(PROVIDER_TIMEOUT, login.finish(body)).await;
    let result = result.unwrap_or_else(|_| Err(too_slow()));
    result.unwrap_or_else(|error| login.refuse(error))
}

fn too_slow() -> LoginError {
    LoginError::Provider(format!(
        "the provider did not answer within {PROVIDER_TIMEOUT:?}"
    ))
}

/// The parser's error could quote a code, so it is not used.
fn parse<T: DeserializeOwned>(body: Body) -> Result<T, LoginError> {
    let body = body.map_err(|error| LoginError::Malformed(error.body_text()))?;
    serde_json::from_slice(&body)
        .map_err(|_| LoginError::Malformed("the request is not one of `mesh login`".into()))
}

fn bad_token(why: impl std::fmt::Display) -> LoginError {
    LoginError::Refused(format!("the token {why}"))
}

fn not_signed() -> LoginError {
    bad_token(
        "has no valid signature by a key of its issuer (try again if that has just changed its keys)",
    )
}

impl<'a> Login<'a> {
    fn new(caller: &'a Caller, keys: &'a SsoKeys) -> Self {
        Self {
            caller,
            keys,
            account: None,
        }
    }

    /// Returns the issuer for people, if they may log in in this way.
    fn registration(&self, is_device: bool) -> Result<(&'a str, Registration<'a>), LoginError> {
        let keys = self.keys;
        let (Some(issuer), Some(id)) = (&keys.issuer, &keys.client_id) else {
            let why = "only jobs can log in to this cluster (sso.issuer is not set)";
            return Err(LoginError::Refused(why.into()));
        };
        if is_device && !keys.device {
            let why = "this cluster does not permit logins with --device (sso.device)";
            return Err(LoginError::Refused(why.into()));
        }
        let secret = keys.client_secret_file.as_ref();
        Ok((issuer, Registration { id, secret }))
    }

    async fn start(&self, body: Body) -> Result<Response, LoginError> {
        let StartRequest { device } = parse(body)?;
        let (issuer, client) = self.registration(device)?;
        let Caller { agent, service, .. } = self.caller;
        let provider = service.providers.get(agent, issuer).await?;
        let mut scopes = vec!["openid"];
        let others = self.keys.scopes.iter().map(String::as_str);
        scopes.extend(others.filter(|scope| *scope != "openid"));
        let scope = scopes.join(" ");
        if !device {
            let endpoint = provider.endpoint(AUTHORIZATION_ENDPOINT);
            let started = BrowserStart {
                authorization_endpoint: endpoint.map_err(LoginError::Provider)?.to_owned(),
                client_id: client.id.to_owned(),
                scope,
                redirect: self.keys.redirect,
                contact: self.keys.contact.clone(),
            };
            return Ok(Json(started).into_response());
        }
        let (mut fields, mut verifier) = (vec![("scope", &*scope)], String::new());
        let mut answer = provider.post(DEVICE_ENDPOINT, client, &fields).await?;
        // RFC 8628 has no PKCE, but Keycloak requires it here too if the client must use it in the browser.
        if matches!(&answer, Err(error) if error.code == "invalid_request") {
            verifier = BASE64URL_NOPAD.encode(&agent.pool.random.bytes::<32>());
            let challenge = BASE64URL_NOPAD.encode(digest(&SHA256, verifier.as_bytes()).as_ref());
            fields.push(("code_challenge", &challenge));
            fields.push(("code_challenge_method", "S256"));
            answer = provider.post(DEVICE_ENDPOINT, client, &fields).await?;
        }
        service.client_check.observe(agent, &answer);
        let answer = answer.map_err(|error| {
            LoginError::Refused(format!("the provider refused the login ({})", error.text))
        })?;
        let mut started = device_start(&answer).ok_or_else(|| {
            LoginError::Provider("the provider's answer has no device code".into())
        })?;
        // The signer keeps no state of a login.
        started.device_code = format!("{verifier}.{}", started.device_code);
        Ok(Json(started).into_response())
    }

    async fn finish(&mut self, body: Body) -> Result<Response, LoginError> {
        let FinishRequest {
            request,
            proof,
            ssh_key,
        } = parse(body)?;
        let progress = match &proof {
            Proof::Code {
                code,
                verifier,
                nonce,
                port,
            } => {
                let redirect = Redirect {
                    port: *port,
                    ..self.keys.redirect
                };
                let redirect = redirect.address(&certs::sso::pin(&self.caller.service.authority));
                let fields = [
                    ("grant_type", "authorization_code"),
                    ("code", code),
                    ("code_verifier", verifier),
                    ("redirect_uri", &redirect),
                ];
                // A provider treats an empty field as an absent one, and would then skip PKCE.
                if verifier.len() < 43 || nonce.is_empty() {
                    let why = "the request lacks a verifier or a nonce";
                    return Err(LoginError::Malformed(why.into()));
                }
                self.person(&fields, Some(nonce)).await?
            }
            Proof::DeviceCode(code) => {
                let (verifier, code) = code.split_once('.').unwrap_or(("", code));
                let mut fields = vec![("grant_type", DEVICE_GRANT), ("device_code", code)];
                fields.extend((!verifier.is_empty()).then_some(("code_verifier", verifier)));
                self.person(&fields, None).await?
            }
            Proof::Token(token) => Progress::Confirmed(self.job(token).await?),
        };
        Ok(match progress {
            Progress::Confirmed(user) => {
                Json(self.issue(user, &request, ssh_key.as_deref())?).into_response()
            }
            Progress::Pending(pending) => (StatusCode::ACCEPTED, Json(pending)).into_response(),
        })
    }

    /// Redeems a code. Only that of a login without a browser has no nonce.
    async fn person(
        &mut self,
        fields: &[(&str, &str)],
        nonce: Option<&str>,
    ) -> Result<Progress, LoginError> {
        let is_device = nonce.is_none();
        let (issuer, client) = self.registration(is_device)?;
        let Caller { agent, service, .. } = self.caller;
        let provider = service.providers.get(agent, issuer).await?;
        let answer = provider.post(TOKEN_ENDPOINT, client, fields).await?;
        service.client_check.observe(agent, &answer);
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                let slow_down = error.code == "slow_down";
                if is_device && (slow_down || error.code == "authorization_pending") {
                    return Ok(Progress::Pending(Pending { slow_down }));
                }
                let why = format!("the provider refused the login ({})", error.text);
                return Err(LoginError::Refused(why));
            }
        };
        let token = text_of(&answer, "id_token").ok_or_else(|| {
            LoginError::Provider("the provider sent no ID token (see its scope openid)".into())
        })?;
        let token = Token::parse(token).map_err(bad_token)?;
        if !service.providers.verifies(agent, issuer, &token).await? {
            return Err(not_signed());
        }
        let mut claims = token.claims;
        self.account = Some(rules::account(&claims));
        token::check(&claims, issuer, client.id, agent.pool.clock.unix_time())
            .map_err(bad_token)?;
        token::check_person(&claims, client.id, nonce).map_err(bad_token)?;
        if rules::is_incomplete(self.keys, &claims)
            && let Some(access_token) = text_of(&answer, "access_token")
            && let Some(userinfo) = provider.userinfo(access_token).await?
        {
            rules::complete(&mut claims, userinfo).map_err(LoginError::Refused)?;
            self.account = Some(rules::account(&claims));
        }
        let (name, groups) = rules::person(self.keys, &claims).map_err(LoginError::Refused)?;
        Ok(Progress::Confirmed(User {
            name,
            groups,
            lifetime: self.keys.lifetime,
        }))
    }

    /// Applies the first rule that accepts a job's token.
    async fn job(&mut self, token: &str) -> Result<User, LoginError> {
        let token = Token::parse(token).map_err(bad_token)?;
        let claims = &token.claims;
        let of_issuer = |rule: &&JobRule| token::has_issuer(claims, &rule.issuer);
        let (matching, others): (Vec<&JobRule>, Vec<&JobRule>) = (self.keys.workload.iter())
            .filter(of_issuer)
            .partition(|rule| rules::matches(&rule.claims, claims));
        // Without a match, the signature still decides whether the log may repeat the claims.
        let candidates = if matching.is_empty() {
            others.get(..1).ok_or_else(|| {
                bad_token("has an issuer (iss) that no [[sso.workload]] of the signer names")
            })?
        } else {
            &matching[..]
        };
        let rule = self.find_signed(candidates, &token).await?;
        self.account = Some(rules::account(claims));
        let agent = &self.caller.agent;
        let (audience, now) = (agent.pool.cluster.as_str(), agent.pool.clock.unix_time());
        token::check(claims, &rule.issuer, audience, now).map_err(bad_token)?;
        if matching.is_empty() {
            let why = rules::explain(&mut others.iter().map(|rule| &rule.claims), claims);
            return Err(bad_token(format!("matches no [[sso.workload]]: {why}")));
        }
        let name = format!("{}{}", sso::JOB_PREFIX, rule.name).parse();
        Ok(User {
            name: name.map_err(|error| LoginError::Internal(format!("{error}")))?,
            groups: rule.groups.clone(),
            lifetime: JOB_LIFETIME,
        })
    }

    /// The rules of one issuer can have different keys, because Kubernetes clusters often have the same issuer.
    async fn find_signed(
        &self,
        rules: &[&'a JobRule],
        token: &Token<'_>,
    ) -> Result<&'a JobRule, LoginError> {
        let Caller { agent, service, .. } = self.caller;
        let mut error = not_signed();
        for rule in rules {
            let is_signed = match &rule.jwks_file {
                Some(keys) => Ok(keys.verifies(token)),
                None => service.providers.verifies(agent, &rule.issuer, token).await,
            };
            match is_signed {
                Ok(true) => return Ok(rule),
                Ok(false) => {}
                Err(unavailable) => error = unavailable,
            }
        }
        Err(error)
    }

    fn issue(
        &self,
        user: User,
        request: &str,
        ssh_key: Option<&str>,
    ) -> Result<Finished, LoginError> {
        let Caller {
            agent,
            service,
            client,
        } = self.caller;
        let internal = |error: &dyn std::error::Error| LoginError::Internal(error.to_string());
        let now = agent.pool.clock.unix_time();
        let end = now.saturating_add_unsigned(user.lifetime.as_secs());
        // The entry `issued-before` of a deny list assumes this start.
        let validity = Validity::between(now - BACKDATED_SECS, end).map_err(|it| internal(&it))?;
        let groups = Vec::from_iter(user.groups.iter().map(UserGroup::as_str)).join(",");
        let signed = certs::sso::sign(
            &service.authority,
            request,
            user.name,
            user.groups.clone(),
            &validity,
        )
        .map_err(|error| {
            if let AuthorityError::Csr(error) = error {
                return LoginError::Malformed(error.to_string());
            }
            internal(&error)
        })?;
        let leaf = CertificateDer::from_pem_slice(signed.cert_pem.as_bytes());
        let leaf = leaf.map_err(|error| internal(&error))?;
        // The list may have changed while the provider answered.
        denied::check_certificate(&agent.config(), &leaf).map_err(LoginError::Refused)?;
        let inspected = Inspection::from_der(&leaf).map_err(|error| internal(&error))?;
        let ssh = super::ssh::certify(self.keys, ssh_key, &signed, &user.groups)?;
        let [issuer, subject, email] = self.account.clone().unwrap_or_default();
        tracing::info!(
            target: "audit", who = %client, action = %"login", identity = %signed.identity, groups, issuer, subject,
            serial = inspected.serial, until = %format_utc(signed.validity.not_after()), email,
            ssh_serial = ssh.as_ref().map(|it| it.serial.to_string()), "issued a certificate"
        );
        Ok(Finished {
            certificate: signed.cert_pem,
            ca: service.authority.certificates_pem(),
            proxies: self.keys.proxies.clone(),
            ssh_certificate: ssh.map(|it| it.text),
        })
    }

    /// Logs the error, and returns it with the contact.
    fn refuse(&self, error: LoginError) -> Response {
        if self.account.is_none() && !matches!(error, LoginError::Provider(_)) {
            let Caller {
                service, client, ..
            } = self.caller;
            service.limits.record_failure(client);
        }
        let (status, why, remedy) = match error {
            LoginError::Malformed(why) => (StatusCode::BAD_REQUEST, why, "ask"),
            LoginError::Refused(why) => (StatusCode::FORBIDDEN, why, "ask"),
            LoginError::Provider(why) => (StatusCode::BAD_GATEWAY, why, "try again, or ask"),
            LoginError::Internal(why) => (StatusCode::INTERNAL_SERVER_ERROR, why, "ask"),
        };
        let [issuer, subject, email] = self.account.clone().unwrap_or_default();
        tracing::info!(
            target: "audit", who = %self.caller.client, action = %"login", issuer, subject, why, email, "refused"
        );
        let text = match &self.keys.contact {
            Some(contact) => format!("{why}; {remedy} {contact}"),
            None => format!(
                "{why}; {remedy} the operator of {}",
                self.caller.agent.pool.cluster
            ),
        };
        RequestError(status, text).into_response()
    }
}

fn device_start(answer: &Claims) -> Option<DeviceStart> {
    let text = |name| text_of(answer, name).map(str::to_owned);
    // Some providers write numbers as strings.
    let secs = |name| {
        answer
            .get(name)?
            .as_u64()
            .or_else(|| text(name)?.parse().ok())
    };
    Some(DeviceStart {
        device_code: text("device_code")?,
        user_code: text("user_code")?,
        // Google has the second name.
        verification_uri: text("verification_uri").or_else(|| text("verification_url"))?,
        verification_uri_complete: text("verification_uri_complete"),
        interval: secs("interval").unwrap_or(5),
        expires_in: secs("expires_in")?,
    })
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_claims,
    [
        r#"{"iss":"i","aud":["c"],"exp":2e9,"sub":"s","email":"a@a.test","email_verified":true,"a":{"b":["x"]}}"#,
        r#"{"device_code":"d","user_code":"u","verification_url":"v","expires_in":"9","_claim_names":{"a.b":1}}"#
    ],
    |data: &[u8]| {
        let (Ok(claims), Ok(name)) = (serde_json::from_slice::<Claims>(data), "ops".parse()) else {
            return;
        };
        let required = [("a.b".to_owned(), "x".to_owned())].into();
        let keys = SsoKeys {
            domain: "a.test".parse().ok(),
            group: vec![mesh_core::config::GroupRule {
                name,
                claims: required,
            }],
            ..SsoKeys::default()
        };
        std::hint::black_box((
            device_start(&claims),
            token::check(&claims, "i", "c", 1).ok(),
        ));
        match rules::person(&keys, &claims) {
            Ok((name, groups)) => assert!(name.as_str().starts_with("sso-") && groups.len() == 1),
            Err(why) => assert!(why.len() < 1500),
        }
    }
);
