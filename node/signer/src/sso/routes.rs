//! The requests that a client sends inside TLS.

use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use certs::{AuthorityError, format_utc};
use data_encoding::BASE64URL_NOPAD;
use http::StatusCode;
use mesh_api::jws::{Claims, text_of};
use mesh_api::sso::{
    self, BrowserStart, DeviceStart, FinishRequest, Finished, Proof, Redirect, StartRequest,
    TestRequest, TestVerdict,
};
use mesh_proto::name::UserGroup;
use serde::de::DeserializeOwned;

use super::login::{Body, Caller, Login, Progress, User, internal, within};
use super::provider::{AUTHORIZATION_ENDPOINT, DEVICE_ENDPOINT};
use super::registration::ClientKind;
use super::{LoginError, rules};

/// The time limit for all requests to the provider. It leaves time for an answer within [`sso::EXCHANGE_TIMEOUT`].
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(20);

const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

pub(super) fn router(caller: Caller) -> Router {
    Router::new()
        .route(sso::START_PATH, post(start))
        .route(sso::FINISH_PATH, post(finish))
        .route(sso::TEST_PATH, post(test))
        .layer(DefaultBodyLimit::max(sso::BODY_BYTES_MAX))
        .with_state(caller)
}

async fn start(State(caller): State<Caller>, body: Body) -> Response {
    let config = caller.agent.config();
    let login = Login::new(&caller, &config.keys.sso, ClientKind::Native);
    let result = within(PROVIDER_TIMEOUT, Box::pin(login.start(body))).await;
    result.unwrap_or_else(|error| login.refuse(error))
}

async fn finish(State(caller): State<Caller>, body: Body) -> Response {
    let config = caller.agent.config();
    let mut login = Login::new(&caller, &config.keys.sso, ClientKind::Native);
    let result = within(PROVIDER_TIMEOUT, Box::pin(login.finish(body))).await;
    result.unwrap_or_else(|error| login.refuse(error))
}

async fn test(State(caller): State<Caller>, body: Body) -> Response {
    let config = caller.agent.config();
    let mut login = Login::new(&caller, &config.keys.sso, ClientKind::Native);
    let result = within(PROVIDER_TIMEOUT, Box::pin(login.test(body))).await;
    result.unwrap_or_else(|error| login.refuse(error))
}

/// The parser's error could quote a code, so it is not used.
fn parse<T: DeserializeOwned>(body: Body) -> Result<T, LoginError> {
    let body = body.map_err(|error| LoginError::Malformed(error.body_text()))?;
    serde_json::from_slice(&body)
        .map_err(|_| LoginError::Malformed("the request is not one of `mesh login`".into()))
}

impl Login<'_> {
    async fn start(&self, body: Body) -> Result<Response, LoginError> {
        let StartRequest { device } = parse(body)?;
        let (provider, client) = self.provider(device).await?;
        let Caller { agent, service, .. } = self.caller;
        let scope = self.scope();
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
        let mut fields = vec![("scope", &*scope)];
        let mut verifier = String::new();
        let mut answer = provider.post(DEVICE_ENDPOINT, client, &fields).await?;
        // RFC 8628 has no PKCE, but Keycloak requires it here too if the client must use it in the browser.
        if matches!(&answer, Err(error) if error.code == "invalid_request") {
            verifier = BASE64URL_NOPAD.encode(&agent.pool.random.bytes::<32>());
            let challenge = sso::web::digest_of(&verifier);
            fields.push(("code_challenge", &challenge));
            fields.push(("code_challenge_method", "S256"));
            answer = provider.post(DEVICE_ENDPOINT, client, &fields).await?;
        }
        service
            .client_check
            .observe(agent, ClientKind::Native, &answer);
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
        let progress = self.verify(&proof).await?;
        Ok(match progress {
            Progress::Confirmed(user) => {
                Json(self.issue(user, &request, ssh_key.as_deref())?).into_response()
            }
            Progress::Pending(pending) => (StatusCode::ACCEPTED, Json(pending)).into_response(),
        })
    }

    /// Applies the rules, and issues nothing.
    async fn test(&mut self, body: Body) -> Result<Response, LoginError> {
        let TestRequest { proof } = parse(body)?;
        let user = match self.verify(&proof).await {
            Ok(Progress::Pending(pending)) => {
                return Ok((StatusCode::ACCEPTED, Json(pending)).into_response());
            }
            Ok(Progress::Confirmed(user)) => self.check_user(&user).map(|_| user),
            Err(error) => Err(error),
        };
        let verdict = match user {
            Ok(User { name, groups, .. }) => TestVerdict::Accepted { name, groups },
            Err(LoginError::Refused(why)) if self.claims.is_some() => TestVerdict::Refused(why),
            Err(error) => return Err(error),
        };
        let [issuer, subject, email] = self.account.clone().unwrap_or_default();
        tracing::info!(
            target: "audit", who = %self.caller.client, action = %"login", issuer, subject, email, "tested a login"
        );
        let claims = self.claims.take().unwrap_or_default();
        let used = match proof {
            Proof::Token(_) => rules::claims_of_jobs(self.keys, &claims),
            Proof::Code { .. } | Proof::DeviceCode(_) => rules::claims_of_people(self.keys),
        };
        Ok(Json(rules::report(&used, &claims, verdict)).into_response())
    }

    async fn verify(&mut self, proof: &Proof) -> Result<Progress, LoginError> {
        match proof {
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
                self.browser(code, verifier, nonce, &redirect).await
            }
            Proof::DeviceCode(code) => {
                let (verifier, code) = code.split_once('.').unwrap_or(("", code));
                let mut fields = vec![("grant_type", DEVICE_GRANT), ("device_code", code)];
                fields.extend((!verifier.is_empty()).then_some(("code_verifier", verifier)));
                self.person(&fields, None).await
            }
            Proof::Token(token) => self.job(token).await.map(Progress::Confirmed),
        }
    }

    fn issue(
        &self,
        user: User,
        request: &str,
        ssh_key: Option<&str>,
    ) -> Result<Finished, LoginError> {
        let Caller {
            service, client, ..
        } = self.caller;
        let validity = self.validity(&user)?;
        let groups: Vec<_> = user.groups.iter().map(UserGroup::as_str).collect();
        let groups = groups.join(",");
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
        let inspected = self.check_issued(&signed.cert_pem)?;
        let ssh = super::ssh::certify(self.keys, ssh_key, &signed, &user.groups)?;
        let [issuer, subject, email] = self.account.clone().unwrap_or_default();
        tracing::info!(
            target: "audit", who = %client, action = %"login", identity = %signed.identity, groups, issuer, subject,
            serial = inspected.serial, until = %format_utc(signed.validity.not_after()), email,
            ssh_serial = ssh.as_ref().map(|ssh| ssh.serial.to_string()), "issued a certificate"
        );
        Ok(Finished {
            certificate: signed.cert_pem,
            ca: service.authority.certificates_pem(),
            proxies: self.keys.proxies.clone(),
            ssh_certificate: ssh.map(|ssh| ssh.text),
        })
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
        let keys = mesh_config::SsoKeys {
            domain: "a.test".parse().ok(),
            group: vec![mesh_config::GroupRule {
                name,
                claims: required,
            }],
            ..Default::default()
        };
        std::hint::black_box((
            device_start(&claims),
            crate::sso::token::check(&claims, "i", "c", 1).ok(),
        ));
        match rules::person(&keys, &claims) {
            Ok((name, groups)) => assert!(name.as_str().starts_with("sso-") && groups.len() == 1),
            Err(why) => assert!(why.len() < 1500),
        }
    }
);
