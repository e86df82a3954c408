//! The steps that all logins share: from a proof to a user, the deny list, and the audit log.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::BytesRejection;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use certs::{BACKDATED_SECS, Identity, Inspection, Kind, Validity};
use http::StatusCode;
use mesh_agent::extension::RequestError;
use mesh_api::jws::{Claims, Token, text_of};
use mesh_api::sso::{self, Pending};
use mesh_config::{JobRule, SsoKeys};
use mesh_link::denied;
use mesh_proto::name::{NodeName, UserGroup};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::limits::Client;
use super::provider::{Provider, TOKEN_ENDPOINT};
use super::registration::{ClientKind, Registration};
use super::{LoginError, SsoService, rules, token};
use crate::SignerContext;

const JOB_LIFETIME: Duration = Duration::from_secs(3600);

#[derive(Clone)]
pub(super) struct Caller {
    pub(super) agent: Arc<SignerContext>,
    pub(super) service: Arc<SsoService>,
    pub(super) client: Client,
}

/// One request, with the config at its start.
pub(super) struct Login<'a> {
    pub(super) caller: &'a Caller,
    pub(super) keys: &'a SsoKeys,
    kind: ClientKind,
    /// The site at which the person logs in.
    pub(super) host: Option<String>,
    /// The issuer, the subject and the address, once a signature has confirmed them.
    pub(super) account: Option<[Option<String>; 3]>,
    /// The input of the rules, once the token has passed all checks.
    pub(super) claims: Option<Claims>,
}

/// The user that a proof yields.
pub(super) struct User {
    pub(super) name: NodeName,
    pub(super) groups: Vec<UserGroup>,
    lifetime: Duration,
}

pub(super) enum Progress {
    Confirmed(User),
    Pending(Pending),
}

pub(super) type Body = Result<Bytes, BytesRejection>;

/// Limits the time for all requests to the provider.
pub(super) async fn within(
    limit: Duration,
    steps: impl Future<Output = Result<Response, LoginError>>,
) -> Result<Response, LoginError> {
    let result = tokio::time::timeout(limit, steps).await;
    result.map_err(|_| {
        LoginError::Provider(format!("the provider did not answer within {limit:?}"))
    })?
}

pub(super) fn internal(error: &dyn std::error::Error) -> LoginError {
    LoginError::Internal(error.to_string())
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
    pub(super) fn new(caller: &'a Caller, keys: &'a SsoKeys, kind: ClientKind) -> Self {
        Self {
            caller,
            keys,
            kind,
            host: None,
            account: None,
            claims: None,
        }
    }

    /// Returns the provider and the client, if people may log in in this way.
    pub(super) async fn provider(
        &self,
        is_device: bool,
    ) -> Result<(Arc<Provider>, Registration<'a>), LoginError> {
        let keys = self.keys;
        let Some(client) = self.kind.registration(keys) else {
            let why = match self.kind {
                ClientKind::Native => {
                    "only jobs can log in to this cluster (sso.issuer is not set)"
                }
                ClientKind::Web => {
                    "the signer has no client for logins at sites (sso.web_client_id)"
                }
            };
            return Err(LoginError::Refused(why.into()));
        };
        if is_device && !keys.device {
            let why = "this cluster does not permit logins with --device (sso.device)";
            return Err(LoginError::Refused(why.into()));
        }
        let Caller { agent, service, .. } = self.caller;
        let provider = service.providers.get(agent, client.issuer).await?;
        provider
            .check_names(keys, self.kind)
            .map_err(LoginError::Refused)?;
        Ok((provider, client))
    }

    pub(super) fn scope(&self) -> String {
        let mut scopes = vec!["openid"];
        let others = self.keys.scopes.iter().map(String::as_str);
        scopes.extend(others.filter(|scope| *scope != "openid"));
        scopes.join(" ")
    }

    /// Redeems the code with which the provider has sent a browser to `redirect`.
    pub(super) async fn browser(
        &mut self,
        code: &str,
        verifier: &str,
        nonce: &str,
        redirect: &str,
    ) -> Result<Progress, LoginError> {
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("code_verifier", verifier),
            ("redirect_uri", redirect),
        ];
        // A provider treats an empty field as an absent one, and would then skip PKCE.
        if verifier.len() < 43 || nonce.is_empty() {
            let why = "the request lacks a verifier or a nonce";
            return Err(LoginError::Malformed(why.into()));
        }
        self.person(&fields, Some(nonce)).await
    }

    /// Redeems a code. Only that of a login without a browser has no nonce.
    pub(super) async fn person(
        &mut self,
        fields: &[(&str, &str)],
        nonce: Option<&str>,
    ) -> Result<Progress, LoginError> {
        let is_device = nonce.is_none();
        let (provider, client) = self.provider(is_device).await?;
        let Caller { agent, service, .. } = self.caller;
        let issuer = client.issuer;
        let answer = provider.post(TOKEN_ENDPOINT, client, fields).await?;
        service.client_check.observe(agent, self.kind, &answer);
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                let slow_down = error.code == "slow_down";
                if is_device && (slow_down || error.code == "authorization_pending") {
                    return Ok(Progress::Pending(Pending { slow_down }));
                }
                let why = format!("the provider refused the login ({})", error.text);
                // A reloaded page repeats its code. The visitor needs another attempt, and not another account.
                if self.kind == ClientKind::Web && error.code == "invalid_grant" {
                    return Err(LoginError::Malformed(why));
                }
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
        // Applications get the address, even if no rule needs it.
        let lacks_address = self.kind == ClientKind::Web && !claims.contains_key("email");
        if (lacks_address || rules::is_incomplete(self.keys, &claims))
            && let Some(access_token) = text_of(&answer, "access_token")
            && let Some(userinfo) = provider.userinfo(access_token).await?
        {
            rules::complete(&mut claims, userinfo).map_err(LoginError::Refused)?;
            self.account = Some(rules::account(&claims));
        }
        let claims = self.claims.insert(claims);
        let (name, groups) = rules::person(self.keys, claims).map_err(LoginError::Refused)?;
        Ok(Progress::Confirmed(User {
            name,
            groups,
            lifetime: self.keys.lifetime,
        }))
    }

    /// Applies the first rule that accepts a job's token.
    pub(super) async fn job(&mut self, token: &str) -> Result<User, LoginError> {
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
        let audience = agent.pool.cluster.as_str();
        let now = agent.pool.clock.unix_time();
        token::check(claims, &rule.issuer, audience, now).map_err(bad_token)?;
        self.claims = Some(claims.clone());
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

    pub(super) fn validity(&self, user: &User) -> Result<Validity, LoginError> {
        let now = self.caller.agent.pool.clock.unix_time();
        let end = now.saturating_add_unsigned(user.lifetime.as_secs());
        // The entry `issued-before` of a deny list assumes this start.
        Validity::between(now - BACKDATED_SECS, end).map_err(|error| internal(&error))
    }

    /// Returns the identity of a user, unless the deny list has it.
    pub(super) fn check_user(&self, user: &User) -> Result<Identity, LoginError> {
        let identity = Identity {
            cluster: self.caller.service.authority.cluster().clone(),
            kind: Kind::User,
            name: user.name.clone(),
        };
        denied::check(&self.caller.agent.config(), &identity).map_err(LoginError::Refused)?;
        Ok(identity)
    }

    /// Describes a new certificate, unless the deny list covers it.
    pub(super) fn check_issued(&self, pem: &str) -> Result<Inspection, LoginError> {
        let leaf = CertificateDer::from_pem_slice(pem.as_bytes());
        let leaf = leaf.map_err(|error| internal(&error))?;
        // The list may have changed while the provider answered.
        denied::check_certificate(&self.caller.agent.config(), &leaf)
            .map_err(LoginError::Refused)?;
        Inspection::from_der(&leaf).map_err(|error| internal(&error))
    }

    /// Logs the error, and returns it with the contact.
    pub(super) fn refuse(&self, error: LoginError) -> Response {
        if self.account.is_none() && !matches!(error, LoginError::Provider(_)) {
            let Caller {
                service, client, ..
            } = self.caller;
            service.limits[self.kind as usize].record_failure(client);
        }
        let (status, why, remedy) = match error {
            LoginError::Malformed(why) => (StatusCode::BAD_REQUEST, why, "ask"),
            LoginError::Refused(why) => (StatusCode::FORBIDDEN, why, "ask"),
            LoginError::Provider(why) => (StatusCode::BAD_GATEWAY, why, "try again, or ask"),
            LoginError::Internal(why) => (StatusCode::INTERNAL_SERVER_ERROR, why, "ask"),
        };
        let [issuer, subject, email] = self.account.clone().unwrap_or_default();
        tracing::info!(
            target: "audit", who = %self.caller.client, action = %"login", issuer, subject, why, email,
            host = self.host.as_deref(), "refused"
        );
        // A visitor may not know with which account the provider has signed them in.
        let why = match email.or(subject) {
            Some(account) if self.kind == ClientKind::Web && !why.contains(&account) => {
                format!("{account} cannot log in: {why}")
            }
            Some(_) | None => why,
        };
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
