//! The requests with which a proxy logs a visitor in at a site. They arrive at `service:renew`, and yield only tickets.

use std::net::IpAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use certs::format_utc;
use certs::ticket::Ticket;
use http::StatusCode;
use mesh_agent::extension::RequestError;
use mesh_api::sso::switch_prompt;
use mesh_api::sso::web::{CALLBACK_PATH, IssuedTicket, TicketRequest, WebStart, WebStartRequest};
use mesh_io::message::shortened;
use mesh_link::renewal;
use mesh_proto::name::UserGroup;
use serde::de::DeserializeOwned;

use super::limits::{Client, ClientPermit};
use super::login::{Body, Caller, Login, Progress, internal, within};
use super::provider::AUTHORIZATION_ENDPOINT;
use super::registration::ClientKind;
use super::{LoginError, rules};
use crate::renew;

/// The time limit for all requests to the provider. It leaves time for an answer within [`renewal::EXCHANGE_TIMEOUT`].
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(8);

/// The longest host name in the log, in bytes.
const HOST_BYTES_MAX: usize = 253;

pub(crate) async fn start(
    State(proxy): State<renew::Caller>,
    body: Body,
) -> Result<Response, RequestError> {
    let request: WebStartRequest = request_of(&proxy, body)?;
    let (caller, _permit) = admit(proxy, request.client)?;
    let config = caller.agent.config();
    let login = Login::new(&caller, &config.keys.sso, ClientKind::Web);
    let result = within(PROVIDER_TIMEOUT, Box::pin(login.start_at_site())).await;
    Ok(result.unwrap_or_else(|error| login.refuse(error)))
}

pub(crate) async fn redeem(
    State(proxy): State<renew::Caller>,
    body: Body,
) -> Result<Response, RequestError> {
    let request: TicketRequest = request_of(&proxy, body)?;
    let (caller, _permit) = admit(proxy, request.client)?;
    let config = caller.agent.config();
    let mut login = Login::new(&caller, &config.keys.sso, ClientKind::Web);
    login.host = Some(shortened(request.host.clone(), HOST_BYTES_MAX));
    let result = within(PROVIDER_TIMEOUT, Box::pin(login.issue_ticket(request))).await;
    Ok(result.unwrap_or_else(|error| login.refuse(error)))
}

/// Parses the request if a proxy has sent it. The parser's error could quote a code, so it is not used.
fn request_of<T: DeserializeOwned>(caller: &renew::Caller, body: Body) -> Result<T, RequestError> {
    if !renewal::is_proxy(&caller.principal) {
        let why = "only proxies may log people in at sites";
        return Err(RequestError(StatusCode::FORBIDDEN, why.into()));
    }
    let body = body.map_err(|error| RequestError(error.status(), error.body_text()))?;
    serde_json::from_slice(&body).map_err(|_| {
        let why = "the request is not one for a login at a site";
        RequestError(StatusCode::BAD_REQUEST, why.into())
    })
}

fn admit(
    proxy: renew::Caller,
    visitor: Option<IpAddr>,
) -> Result<(Caller, ClientPermit), RequestError> {
    let caller = Caller {
        client: Client::at(&proxy.principal, visitor),
        service: proxy.signer.sso.clone(),
        agent: proxy.agent,
    };
    let permit = caller.service.limits[ClientKind::Web as usize].admit(caller.client.clone())?;
    Ok((caller, permit))
}

impl Login<'_> {
    async fn start_at_site(&self) -> Result<Response, LoginError> {
        let (provider, client) = self.provider(false).await?;
        let endpoint = provider.endpoint(AUTHORIZATION_ENDPOINT);
        let endpoint = endpoint.map_err(LoginError::Provider)?;
        let started = WebStart {
            authorization_endpoint: endpoint.to_owned(),
            client_id: client.id.to_owned(),
            scope: self.scope(),
            prompt: switch_prompt(endpoint).to_owned(),
            contact: self.keys.contact.clone(),
        };
        Ok(Json(started).into_response())
    }

    async fn issue_ticket(&mut self, request: TicketRequest) -> Result<Response, LoginError> {
        let Caller {
            service, client, ..
        } = self.caller;
        let redirect = &request.redirect;
        if !redirect.starts_with("https://") || !redirect.ends_with(CALLBACK_PATH) {
            let why = "the redirect address is not that of a login at a site";
            return Err(LoginError::Malformed(why.into()));
        }
        service.client_check.set_web_redirect(redirect);
        let progress = self.browser(&request.code, &request.verifier, &request.nonce, redirect);
        let (Progress::Confirmed(mut user), Some(claims)) = (progress.await?, &self.claims) else {
            return Err(LoginError::Provider(
                "the provider confirmed no account".into(),
            ));
        };
        let identity = self.check_user(&user)?;
        let validity = self.validity(&user)?;
        user.groups.retain(|group| request.groups.contains(group));
        let groups: Vec<_> = user.groups.iter().map(UserGroup::as_str).collect();
        let groups = groups.join(",");
        let ticket = Ticket {
            name: user.name,
            groups: user.groups,
            address: rules::address(self.keys, claims)
                .unwrap_or_default()
                .to_owned(),
            contact: self.keys.contact.clone().unwrap_or_default(),
            host: request.host,
            browser: request.browser,
        };
        let certificates = ticket.sign(&service.authority, &validity);
        let certificates = certificates.map_err(|error| internal(&error))?;
        let inspected = self.check_issued(&certificates)?;
        let [issuer, subject, email] = self.account.clone().unwrap_or_default();
        tracing::info!(
            target: "audit", who = %client, action = %"login", %identity, groups, issuer, subject,
            serial = inspected.serial, until = %format_utc(inspected.not_after), email, host = self.host.as_deref(),
            "issued a ticket"
        );
        Ok(Json(IssuedTicket { certificates }).into_response())
    }
}
