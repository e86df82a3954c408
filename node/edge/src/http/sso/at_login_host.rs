//! The steps of a login at the host of `login_url`: the code flow of OpenID Connect, with PKCE.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Weak};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use data_encoding::BASE64URL_NOPAD;
use http::{Request, StatusCode};
use mesh_api::sso::is_temporary_error;
use mesh_api::sso::web::{
    self, CALLBACK_PATH, IssuedTicket, TicketRequest, WebStart, WebStartRequest, digest_of,
};
use mesh_config::{Backend, LoginUrl, Site, SsoAuth};
use mesh_proto::name::UserGroup;
use mesh_proto::refusal::Reason;
use mesh_proto::site::SiteTable;
use mesh_proto::text::truncated;
use mesh_proxy::edge::{DialEntry, Ingress, SignerError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cookies::{self, LoginSecrets};
use super::state::{LoginState, RESTARTED_BY_LOGIN_HOST, StepQuery, start_url, to_query};
use super::tickets::TICKET_BYTES_MAX;
use super::{LOGIN_PATH, TICKET_PATH, responses};
use crate::http::access::AccessLogEntry;
use crate::http::respond::ErrorResponse;

/// The most characters of a provider's error that are shown.
const ERROR_CHARS_MAX: usize = 300;

/// A request for [`LOGIN_PATH`] or [`CALLBACK_PATH`].
pub(in crate::http) struct LoginStep {
    is_callback: bool,
    query: StepQuery,
    secrets: LoginSecrets,
    login_url: LoginUrl,
    sites: Arc<SiteTable<Site>>,
}

/// A step whose state names a site with `auth.sso`.
struct Login<'a> {
    step: &'a LoginStep,
    ingress: &'a Ingress,
    access: &'a AccessLogEntry,
    state: &'a LoginState,
    /// Differs between logins, because some providers refuse a nonce or a challenge that they have seen.
    salt: String,
    destination: Destination<'a>,
}

/// The site to which a login returns.
struct Destination<'a> {
    site: &'a Site,
    origin: LoginUrl,
    /// Set if the name counts only while an agent offers it, because someone else may run other names of the wildcard.
    to_confirm: Option<Backend>,
    /// Those that any site of the host names.
    groups: BTreeSet<UserGroup>,
}

impl LoginStep {
    pub(in crate::http) fn of<B>(
        request: &Request<B>,
        login_url: &LoginUrl,
        sites: &Arc<SiteTable<Site>>,
    ) -> Option<Box<Self>> {
        let path = request.uri().path();
        [LOGIN_PATH, CALLBACK_PATH].contains(&path).then(|| {
            Box::new(Self {
                is_callback: path == CALLBACK_PATH,
                query: StepQuery::of(request),
                secrets: LoginSecrets::of(request),
                login_url: login_url.clone(),
                sites: sites.clone(),
            })
        })
    }

    pub(in crate::http) async fn answer(
        &self,
        ingress: &Ingress,
        access: &AccessLogEntry,
    ) -> ErrorResponse {
        // The provider returns the state, the salt and the proof.
        let mut parts = self.query.state.split('.');
        let state = parts.next().and_then(LoginState::decode);
        let salt = parts
            .next()
            .filter(|_| self.is_callback)
            .map_or_else(|| cookies::new_secret(&ingress.context), str::to_owned);
        let proof = parts.next().unwrap_or_default();
        let found = state
            .as_ref()
            .and_then(|state| Some((state, self.destination(state)?)));
        let Some((state, destination)) = found else {
            access.set_error("the state of the login names no site with auth.sso".into());
            return self.give_up();
        };
        let login = Login {
            step: self,
            ingress,
            access,
            state,
            salt,
            destination,
        };
        let result = if self.is_callback {
            login.finish(proof).await
        } else {
            login.begin().await
        };
        result.unwrap_or_else(|error| login.explain(&error))
    }

    fn destination<'a>(&'a self, state: &'a LoginState) -> Option<Destination<'a>> {
        let found = self
            .sites
            .lookup(&state.host)
            .filter(|it| !it.is_catch_all)?;
        let requested = found.for_path(state.path.split('?').next()?);
        let mut sites = requested.into_iter().chain(found.sites());
        let (site, sso, backend) =
            sites.find_map(|site| Some((site, site.sso()?, site.backend(&found)?)))?;
        let groups = found
            .sites()
            .filter_map(Site::sso)
            .flat_map(SsoAuth::groups);
        Some(Destination {
            site,
            origin: LoginUrl {
                host: state.host.clone(),
                port: sso.port.unwrap_or(self.login_url.port),
            },
            to_confirm: (!found.covered.is_empty() && !sso.owns_wildcard).then_some(backend),
            groups: groups.cloned().collect(),
        })
    }

    /// A code may be for the browser of someone who has sent a link, so it must not stay in the address bar.
    fn give_up(&self) -> ErrorResponse {
        match self.query.code {
            Some(_) => responses::redirect(self.redirect_address()),
            None => responses::not_completed(None),
        }
    }

    fn redirect_address(&self) -> String {
        format!("{}{CALLBACK_PATH}", self.login_url)
    }
}

impl Login<'_> {
    /// Redirects to the provider.
    async fn begin(&self) -> Result<ErrorResponse, SignerError> {
        let provider = match self.provider().await {
            // No account is known yet, so the cause is the signer's config, and `mesh status` must count it.
            Err(SignerError::Refused(StatusCode::FORBIDDEN, why)) => {
                Err(SignerError::Unavailable(why))
            }
            result => result,
        }?;
        let secret = self.step.secrets.existing_or_new(&self.ingress.context);
        let mut fields = vec![
            ("response_type", "code".to_owned()),
            ("client_id", provider.client_id),
            ("redirect_uri", self.step.redirect_address()),
            ("scope", provider.scope),
            (
                "state",
                format!(
                    "{}.{}.{}",
                    self.state.encode(),
                    self.salt,
                    self.derive(&secret, "proof")
                ),
            ),
            ("nonce", self.derive(&secret, "nonce")),
            (
                "code_challenge",
                digest_of(&self.derive(&secret, "verifier")),
            ),
            ("code_challenge_method", "S256".to_owned()),
        ];
        fields.extend(self.state.switch.then_some(("prompt", provider.prompt)));
        let endpoint = provider.authorization_endpoint;
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        let response = responses::redirect(format!("{endpoint}{separator}{}", to_query(&fields)));
        Ok(self.step.secrets.store(response, &secret))
    }

    /// Exchanges the provider's code for a ticket, and redirects to the site.
    async fn finish(&self, proof: &str) -> Result<ErrorResponse, SignerError> {
        let has_begun = |secret: &str| {
            verify_slices_are_equal(self.derive(secret, "proof").as_bytes(), proof.as_bytes())
                .is_ok()
        };
        let Some(secret) = self.step.secrets.find(has_begun) else {
            return Ok(self.restart());
        };
        let Some(code) = &self.step.query.code else {
            return Ok(self.refused_by_provider().await);
        };
        let request = TicketRequest {
            client: self.access.client_address(),
            code: code.clone(),
            verifier: self.derive(secret, "verifier"),
            nonce: self.derive(secret, "nonce"),
            redirect: self.step.redirect_address(),
            host: self.state.host.clone(),
            browser: self.state.browser.clone(),
            groups: self.destination.groups.iter().cloned().collect(),
        };
        let issued: IssuedTicket = self.post(web::REDEEM_PATH, &request).await?;
        let ticket = issued.to_text().filter(|text| text.len() <= TICKET_BYTES_MAX).ok_or_else(|| {
            SignerError::Unavailable(format!(
                "the ticket does not fit into {TICKET_BYTES_MAX} bytes: give the signer fewer intermediates, or the site fewer groups"
            ))
        })?;
        // After the login, so that strangers cause no dials.
        if let Err(why) = self.confirm_name().await {
            self.access.set_error(why);
            return Ok(responses::site_unavailable(&self.state.host));
        }
        let (site, state) = (&self.destination.origin, self.state.encode());
        Ok(responses::redirect(format!(
            "{site}{TICKET_PATH}?state={state}&ticket={ticket}"
        )))
    }

    fn restart(&self) -> ErrorResponse {
        self.access
            .set_error("the browser has not sent the cookie with which its login began".into());
        if self.state.restarts >= RESTARTED_BY_LOGIN_HOST {
            return self.step.give_up();
        }
        let state = LoginState {
            restarts: RESTARTED_BY_LOGIN_HOST,
            ..self.state.clone()
        };
        responses::redirect(state.url_at(&self.step.login_url))
    }

    /// Repeats the login once, because Keycloak also reports an outage to a tab that has waited too long at its form.
    fn retry(&self, why: &str) -> ErrorResponse {
        let error = SignerError::Unavailable(format!("the provider is busy or down ({why})"));
        if self.state.is_retry {
            return self.explain(&error);
        }
        self.access.set_error(error.to_string());
        let state = LoginState {
            is_retry: true,
            ..self.state.clone()
        };
        responses::redirect(state.url_at(&self.step.login_url))
    }

    /// Dials the target as a request would, because the agent may be at a peer or in another cluster.
    async fn confirm_name(&self) -> Result<(), String> {
        let Destination {
            site,
            to_confirm: Some(backend),
            ..
        } = &self.destination
        else {
            return Ok(());
        };
        let context = &self.ingress.context;
        let running = context.running.now();
        let all = running.iter().filter_map(Weak::upgrade);
        let serving = Vec::from_iter(all.filter(|it| it.settings().config.serves(site)));
        let application = backend.application(Some(&site.label), &context.settings.cluster);
        let mut why = "no ingress serves the site".to_owned();
        for ingress in serving {
            let (client, entry) = (self.access.client_address(), dial_entry(&ingress));
            let visitor = ingress
                .actor(None)
                .choosing_target(site.lets_client_choose());
            let dial = context
                .dialer
                .dial_backend(backend, application, &visitor, client, entry);
            match dial.await {
                Ok(_) => return Ok(()),
                // The visitor may use another ingress, which has the grant.
                Err(error) if error.reason == Reason::NotAllowed => why = error.to_string(),
                Err(error) => return Err(error.to_string()),
            }
        }
        Err(why)
    }

    async fn refused_by_provider(&self) -> ErrorResponse {
        let query = &self.step.query;
        let parts = Vec::from_iter(
            [&query.error, &query.error_description]
                .into_iter()
                .filter_map(Option::as_deref),
        );
        let why = truncated(&parts.join(": "), ERROR_CHARS_MAX);
        if query.error.as_deref().is_some_and(is_temporary_error) {
            return self.retry(&why);
        }
        let contact = self.provider().await.ok().and_then(|it| it.contact);
        let contact = contact.as_deref().unwrap_or("the owner of the site");
        let text = format!("the provider refused the login ({why}); ask {contact}");
        self.explain(&SignerError::Refused(StatusCode::FORBIDDEN, text))
    }

    /// Only a refusal is meant for the visitor. The other causes name parts of the cluster, and go to the log.
    fn explain(&self, error: &SignerError) -> ErrorResponse {
        self.access.set_error(error.to_string());
        let start = |switch| start_url(&self.destination.origin, &self.state.path, switch);
        match error {
            SignerError::Refused(StatusCode::FORBIDDEN, why) => {
                responses::no_access(&format!("The reason: {why}."), start(true))
            }
            SignerError::Refused(status @ StatusCode::TOO_MANY_REQUESTS, _) => {
                responses::login_unavailable(*status, start(false))
            }
            SignerError::Refused(status, _) if status.is_client_error() => {
                responses::not_completed(Some(start(false)))
            }
            SignerError::Refused(..) | SignerError::Unavailable(_) => {
                responses::login_unavailable(StatusCode::SERVICE_UNAVAILABLE, start(false))
            }
        }
    }

    async fn provider(&self) -> Result<WebStart, SignerError> {
        let client = self.access.client_address();
        self.post(web::START_PATH, &WebStartRequest { client })
            .await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T, SignerError> {
        let body = self
            .ingress
            .context
            .dialer
            .post_to_signer(path, request, dial_entry(self.ingress))
            .await?;
        self.access.count_as_served();
        serde_json::from_slice(&body)
            .map_err(|_| SignerError::Unavailable("the signer's answer is malformed".into()))
    }

    /// Derives a value that only this login of this browser has.
    fn derive(&self, secret: &str, purpose: &str) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let message = format!("{purpose} {} {}", self.state.encode(), self.salt);
        BASE64URL_NOPAD.encode(hmac::sign(&key, message.as_bytes()).as_ref())
    }
}

/// As with the dials of other requests, a drain waits for these, and the request has the line in the access log.
fn dial_entry(ingress: &Ingress) -> DialEntry {
    DialEntry::Ingress {
        listen: ingress.name,
        site: None,
        is_pooled: true,
        is_published: false,
    }
}

/// Omits the code and the secrets.
impl fmt::Debug for LoginStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginStep").finish_non_exhaustive()
    }
}
