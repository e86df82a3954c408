//! The provider's answers, with the checks of RFC 6749, RFC 7636, RFC 8628 and OpenID Connect.

use std::collections::HashMap;

use anyhow::{Context as _, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use data_encoding::BASE64;
use http::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{Response, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};

use super::keys::{Keys, encode};
use super::provider::{Behaviour, CLIENT_ID, WEB_CLIENT_ID, patched, unix_seconds};
use crate::Result;

const DISCOVERY: &str = "/.well-known/openid-configuration";
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

type Answer = Response<Full<Bytes>>;

/// The parameters of a query or a form.
struct Form(HashMap<String, String>);

impl Form {
    fn parse(text: &[u8]) -> Result<Self> {
        let pairs: Vec<(String, String)> = serde_urlencoded::from_bytes(text)?;
        let count = pairs.len();
        let form = HashMap::from_iter(pairs);
        ensure!(form.len() == count, "invalid_request");
        Ok(Self(form))
    }

    /// A parameter that is absent is empty (RFC 6749, section 3.1).
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }
}

/// A login in the browser whose code has not been redeemed.
struct Authorization {
    query: Form,
    person: Value,
}

struct DeviceLogin {
    person: Value,
    challenge: String,
    is_allowed: Option<bool>,
}

/// The state of a provider. The text of an error is its OAuth code.
pub(super) struct Endpoints {
    pub(super) origin: String,
    pub(super) behaviour: Behaviour,
    pub(super) redirects: Vec<String>,
    /// The path of each request.
    pub(super) paths: Vec<String>,
    pub(super) secrets: Vec<String>,
    keys: Keys,
    codes: HashMap<String, Authorization>,
    devices: HashMap<String, DeviceLogin>,
    access_tokens: HashMap<String, Value>,
}

impl Endpoints {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            origin: String::new(),
            behaviour: Behaviour::default(),
            redirects: Vec::new(),
            paths: Vec::new(),
            secrets: Vec::new(),
            keys: Keys::generate()?,
            codes: HashMap::new(),
            devices: HashMap::new(),
            access_tokens: HashMap::new(),
        })
    }

    pub(super) fn issuer(&self) -> String {
        format!("{}{}", self.origin, self.behaviour.issuer_path)
    }

    pub(super) fn key_set(&self) -> Value {
        self.keys.set(&self.behaviour.published)
    }

    pub(super) fn token(&mut self, claims: &Value) -> Result<String> {
        let now = unix_seconds();
        let usual = json!({"iss": self.issuer(), "sub": "job", "iat": now, "exp": now + 600});
        let Behaviour {
            signature, header, ..
        } = &self.behaviour;
        let token = self
            .keys
            .token(*signature, header, &patched(usual, claims))?;
        // A log with only the claims or only the signature would be a leak too.
        let parts = token.split('.').skip(1).filter(|part| !part.is_empty());
        self.secrets.extend(parts.map(str::to_owned));
        Ok(token)
    }

    /// Returns `None` if no device waits.
    pub(super) fn confirm_device(&mut self, allows: bool) -> Option<()> {
        let mut logins = self.devices.values_mut();
        logins.find(|it| it.is_allowed.is_none())?.is_allowed = Some(allows);
        Some(())
    }

    pub(super) fn respond(&mut self, head: &Parts, body: &[u8]) -> Answer {
        self.route(head, body).unwrap_or_else(|error| {
            let error = error.to_string();
            let status = match &*error {
                "invalid_client" | "invalid_token" => 401,
                "unauthorized_client" => 403,
                "not_found" => 404,
                "too_many_requests" => 429,
                "authorization_pending" | "slow_down" => self.behaviour.poll_status,
                _ => 400,
            };
            let mut answer = document(&json!({"error": error}));
            *answer.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
            answer
        })
    }

    fn route(&mut self, head: &Parts, body: &[u8]) -> Result<Answer> {
        let prefix = self.behaviour.issuer_path.trim_end_matches('/');
        let path = head.uri.path().strip_prefix(prefix).context("not_found")?;
        let header = |name| head.headers.get(name).and_then(|it| it.to_str().ok());
        let credential = header(AUTHORIZATION).unwrap_or_default();
        let form = || {
            let kind = header(CONTENT_TYPE).unwrap_or_default();
            let is_form = kind.starts_with("application/x-www-form-urlencoded");
            ensure!(is_form, "invalid_request");
            Form::parse(body)
        };
        let answer = match (head.method.as_str(), path) {
            ("GET", DISCOVERY | "/jwks") if self.behaviour.hides_keys => bail!("invalid_token"),
            ("GET", DISCOVERY) => self.discovery(),
            ("GET", "/jwks") => {
                // Kubernetes has only this type.
                let accepted = header(http::header::ACCEPT).unwrap_or("*/*");
                let is_accepted = accepted.contains("jwk-set+json") || accepted.contains("*/*");
                ensure!(is_accepted, "not_acceptable");
                self.key_set()
            }
            ("GET", "/authorize") => {
                let query = head.uri.query().unwrap_or_default();
                return self.authorize(Form::parse(query.as_bytes())?);
            }
            ("POST", "/device") => self.begin_device(credential, &form()?)?,
            ("POST", "/token") if self.behaviour.limits_requests => bail!("too_many_requests"),
            ("POST", "/token") => self.redeem(credential, &form()?)?,
            ("GET", "/userinfo") => {
                let token = credential.strip_prefix("Bearer ").unwrap_or_default();
                let person = self.access_tokens.get(token).context("invalid_token")?;
                patched(person.clone(), &self.behaviour.userinfo)
            }
            _ => bail!("not_found"),
        };
        Ok(document(&answer))
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.issuer().trim_end_matches('/'))
    }

    fn discovery(&self) -> Value {
        let usual = json!({
            "issuer": self.issuer(),
            "authorization_endpoint": self.url("/authorize"),
            "device_authorization_endpoint": self.url("/device"),
            "token_endpoint": self.url("/token"),
            "userinfo_endpoint": self.url("/userinfo"),
            "jwks_uri": self.url("/jwks"),
            "scopes_supported": self.behaviour.scopes,
            "response_types_supported": ["code"],
            "subject_types_supported": ["public"],
            "grant_types_supported": ["authorization_code", DEVICE_GRANT],
            "code_challenge_methods_supported": ["S256"],
            "id_token_signing_alg_values_supported": ["RS256", "ES256"],
            "token_endpoint_auth_methods_supported": ["none", "client_secret_basic", "client_secret_post"],
        });
        patched(usual, &self.behaviour.discovery)
    }

    /// Logs the person in at once, as a provider does while its session lasts.
    fn authorize(&mut self, query: Form) -> Result<Answer> {
        let redirect = query.get("redirect_uri").to_owned();
        let is_registered = match query.get("client_id") {
            CLIENT_ID => self.redirects.contains(&redirect),
            WEB_CLIENT_ID => {
                redirect.starts_with("https://") && redirect.ends_with("/.well-known/mesh/callback")
            }
            _ => bail!("invalid_client"),
        };
        ensure!(is_registered, "redirect_uri_mismatch");
        let state = query.get("state").to_owned();
        let result = match self.new_code(query) {
            Ok(code) => ("code", code),
            Err(error) => ("error", error.to_string()),
        };
        let query = [result, ("state", state), ("iss", self.issuer())];
        let location = format!("{redirect}?{}", serde_urlencoded::to_string(query)?);
        let answer = Response::builder().status(302).header(LOCATION, location);
        Ok(answer.body(Full::default())?)
    }

    fn new_code(&mut self, query: Form) -> Result<String> {
        let is_valid = query.get("response_type") == "code"
            && query.get("code_challenge_method") == "S256"
            && query.get("code_challenge").len() == 43
            && !query.get("state").is_empty()
            && !query.get("nonce").is_empty();
        ensure!(is_valid, "invalid_request");
        let person = self.person(query.get("scope"))?;
        ensure!(!self.behaviour.refuses, "access_denied");
        if let Some(left) = self.behaviour.postponed_logins.checked_sub(1) {
            self.behaviour.postponed_logins = left;
            bail!("temporarily_unavailable");
        }
        let code = self.new_secret()?;
        self.codes
            .insert(code.clone(), Authorization { query, person });
        Ok(code)
    }

    /// Returns the claims that the scopes permit.
    fn person(&self, scope: &str) -> Result<Value> {
        let scopes = Vec::from_iter(scope.split(' '));
        let are_known = scopes.iter().all(|it| self.behaviour.scopes.contains(it));
        ensure!(are_known && scopes.contains(&"openid"), "invalid_scope");
        let mut person = self.behaviour.person.clone();
        if !scopes.contains(&"email") {
            person = patched(person, &json!({"email": null, "email_verified": null}));
        }
        if self.behaviour.groups_need_scope && !scopes.contains(&"groups") {
            person = patched(person, &json!({"groups": null}));
        }
        Ok(person)
    }

    fn begin_device(&mut self, credential: &str, form: &Form) -> Result<Value> {
        let client = self.authenticate(credential, form)?;
        ensure!(client == CLIENT_ID, "unauthorized_client");
        ensure!(form.get("client_id") == client, "invalid_request");
        let has_pkce = form.get("code_challenge_method") == "S256";
        ensure!(
            has_pkce == self.behaviour.device_needs_pkce,
            "invalid_request"
        );
        let login = DeviceLogin {
            challenge: form.get("code_challenge").to_owned(),
            person: self.person(form.get("scope"))?,
            is_allowed: None,
        };
        let code = self.new_secret()?;
        // Only the latest login can be confirmed, so a test need not finish the earlier ones.
        self.devices.retain(|_, login| login.is_allowed.is_some());
        self.devices.insert(code.clone(), login);
        let usual = json!({
            "device_code": code, "user_code": "WDJB-MJHT", "verification_uri": self.url("/activate"),
            "interval": 1, "expires_in": 600,
        });
        Ok(patched(usual, &self.behaviour.device))
    }

    /// Returns the id of the client.
    fn authenticate(&mut self, credential: &str, form: &Form) -> Result<String> {
        let (id, secret) = (form.get("client_id"), form.get("client_secret"));
        ensure!(
            secret.is_empty() || !self.behaviour.needs_basic,
            "unauthorized_client"
        );
        let mut sent = (id.to_owned(), secret.to_owned());
        if let Some(encoded) = credential.strip_prefix("Basic ") {
            // A request has one method, and this one encodes both parts as in a form (RFC 6749, section 2.3).
            ensure!(secret.is_empty(), "invalid_request");
            self.secrets.push(encoded.to_owned());
            let pair = String::from_utf8(BASE64.decode(encoded.as_bytes())?)?;
            let (id, secret) = pair.split_once(':').context("invalid_client")?;
            let pair = Form::parse(format!("id={id}&secret={secret}").as_bytes())?;
            sent = (pair.get("id").to_owned(), pair.get("secret").to_owned());
        }
        let wanted = match &*sent.0 {
            CLIENT_ID => self.behaviour.secret.as_deref().unwrap_or_default(),
            WEB_CLIENT_ID => &self.behaviour.web_secret,
            _ => bail!("invalid_client"),
        };
        ensure!(sent.1 == wanted, "invalid_client");
        Ok(sent.0)
    }

    fn redeem(&mut self, credential: &str, form: &Form) -> Result<Value> {
        let client = self.authenticate(credential, form)?;
        let (person, of_login) = match form.get("grant_type") {
            "authorization_code" => self.redeem_code(&client, form)?,
            DEVICE_GRANT if client == CLIENT_ID => {
                (self.redeem_device_code(form)?, json!({"aud": client}))
            }
            _ => bail!("unsupported_grant_type"),
        };
        let mut claims = patched(person.clone(), &of_login);
        for name in &self.behaviour.only_in_userinfo {
            claims[*name] = Value::Null;
        }
        // `patched` would drop the nulls, which must also remove the usual claims.
        for (name, value) in self.behaviour.claims.as_object().into_iter().flatten() {
            claims[name] = value.clone();
        }
        let (id_token, access_token) = (self.token(&claims)?, self.new_secret()?);
        self.access_tokens.insert(access_token.clone(), person);
        Ok(
            json!({"id_token": id_token, "access_token": access_token, "token_type": "Bearer", "expires_in": 600}),
        )
    }

    /// Returns the claims of the person and of the login. A failed attempt also uses the code up.
    fn redeem_code(&mut self, client: &str, form: &Form) -> Result<(Value, Value)> {
        let login = self.codes.remove(form.get("code"));
        let Authorization { query, person } = login.context("invalid_grant")?;
        let verifier = form.get("code_verifier");
        let is_own = client == query.get("client_id")
            && form.get("redirect_uri") == query.get("redirect_uri");
        let is_valid = (43..=128).contains(&verifier.len())
            && challenge_of(verifier) == query.get("code_challenge")
            && (is_own || self.behaviour.shares_codes);
        ensure!(is_valid, "invalid_grant");
        self.secrets.push(verifier.to_owned());
        Ok((
            person,
            json!({"aud": query.get("client_id"), "nonce": query.get("nonce")}),
        ))
    }

    fn redeem_device_code(&mut self, form: &Form) -> Result<Value> {
        let code = form.get("device_code");
        let login = self.devices.get(code).context("invalid_grant")?;
        let challenge = form.0.get("code_verifier").map(|it| challenge_of(it));
        ensure!(
            challenge.unwrap_or_default() == login.challenge,
            "invalid_grant"
        );
        if !self.behaviour.poll_errors.is_empty() {
            bail!(self.behaviour.poll_errors.remove(0));
        }
        let is_allowed = login.is_allowed.context("authorization_pending")?;
        let login = self.devices.remove(code).filter(|_| is_allowed);
        Ok(login.context("access_denied")?.person)
    }

    fn new_secret(&mut self) -> Result<String> {
        let mut bytes = [0; 18];
        aws_lc_rs::rand::fill(&mut bytes)?;
        self.secrets.push(encode(&bytes));
        // Google's codes begin like this, and the slash needs encoding in a query and in a form.
        Ok(format!("4/{}", encode(&bytes)))
    }
}

fn challenge_of(verifier: &str) -> String {
    encode(digest(&SHA256, verifier.as_bytes()).as_ref())
}

fn document(json: &Value) -> Answer {
    let mut answer = Response::new(Full::from(json.to_string()));
    let kind = http::HeaderValue::from_static("application/json");
    answer.headers_mut().insert(CONTENT_TYPE, kind);
    answer
}
