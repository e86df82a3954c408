//! The steps of a login at the host name of a site: its start, the arrival of the ticket, and the logout.

use std::borrow::Cow;
use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use http::{HeaderMap, Method, Request};
use mesh_api::sso::web::digest_of;
use mesh_config::{LoginUrl, SsoAuth};
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::{request_target, web};
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::IngressContext;

use super::cookies::{Cookie, LoginSecrets, SECRET_SECS, VALUE_BYTES_MAX};
use super::state::{
    LoginState, RESTARTED_BY_SITE, STATE_BYTES_MAX, StepQuery, own_path, start_url,
};
use super::{LOGOUT_PATH, START_PATH, TICKET_PATH, TicketCache, Visitor, responses};
use crate::auth;
use crate::http::access::AccessLogEntry;
use crate::http::forwarded::Client;
use crate::http::page::PageRequest;
use crate::http::respond::ErrorResponse;
use crate::http::route::requested;

/// How long after a login a refusal is final, in seconds. Later, a new ticket may have the missing group.
const FRESH_SECS: i64 = 10;

/// How long a long first URL waits for the end of its login, in seconds.
const RETURN_SECS: i64 = 900;

/// The longest first URL, in bytes. With the cookies, a response must fit into the 4 KiB that an nginx in front accepts.
const RETURN_BYTES_MAX: usize = 2000;

/// Replaces the ticket, so that the provider's session does not log the next visitor in unasked.
const LOGGED_OUT: &str = "logged-out";

/// A request to a host name that has a site with `auth.sso`.
pub(in crate::http) struct SiteLogin<'a> {
    pub(in crate::http) request: &'a Request<ReceivedBody>,
    pub(in crate::http) client: &'a Client,
    pub(in crate::http) access: &'a AccessLogEntry,
    pub(in crate::http) host: &'a str,
    pub(in crate::http) sso: &'a SsoAuth,
    pub(in crate::http) login_url: &'a LoginUrl,
    pub(in crate::http) tickets: &'a TicketCache,
}

/// Why a request has no ticket that admits it.
enum TicketRefusal {
    Missing,
    Invalid(String),
    /// The person is denied, or is not in `auth.sso`.
    NotAllowed(Arc<Visitor>),
    CrossSite,
}

impl SiteLogin<'_> {
    /// Returns the person whose ticket admits the request.
    pub(in crate::http) fn admit(&self) -> Result<Arc<Visitor>, ErrorResponse> {
        self.check_ticket().map_err(|refusal| self.refuse(&refusal))
    }

    /// Whether a token decides instead. A browser that has begun a login sends the `Authorization` of the application, which
    /// must not be logged as a guess, and a challenge would open its dialog for a password.
    pub(in crate::http) fn is_from_program(&self) -> bool {
        let headers = self.request.headers();
        let is_browser = || headers.contains_key("sec-fetch-dest") || is_navigation(self.request);
        self.secret().is_none()
            && Cookie::Ticket.get(headers).is_none()
            && LoginSecrets::of(self.request).is_empty()
            && (web::presented_token(headers).is_some() || !is_browser())
    }

    fn check_ticket(&self) -> Result<Arc<Visitor>, TicketRefusal> {
        let ticket = stored_ticket(self.request.headers()).ok_or(TicketRefusal::Missing)?;
        let visitor = self
            .verify(&ticket, self.secret())
            .map_err(TicketRefusal::Invalid)?;
        self.access.set_actor(&visitor.actor);
        if self.is_cross_site() {
            return Err(TicketRefusal::CrossSite);
        }
        if visitor.denial.is_some() || self.sso.entry_for(&visitor.actor).is_none() {
            return Err(TicketRefusal::NotAllowed(visitor));
        }
        Ok(visitor)
    }

    /// Begins a login if that can help, and otherwise explains the refusal.
    fn refuse(&self, refusal: &TicketRefusal) -> ErrorResponse {
        match refusal {
            TicketRefusal::CrossSite => return responses::cross_site(),
            TicketRefusal::Missing => {}
            TicketRefusal::Invalid(why) => self.access.set_error(why.clone()),
            TicketRefusal::NotAllowed(visitor) => {
                let why = visitor.denial.clone().unwrap_or_else(|| {
                    let site = self.access.site().unwrap_or(self.host);
                    format!(
                        "auth.sso of the site {site} names neither {} nor a group of that person",
                        visitor.actor
                    )
                });
                visitor.record_refusal(self.context(), &why);
                self.access.set_error(why);
            }
        }
        let path = request_target::encoded(requested(self.request));
        let is_navigation = is_navigation(self.request);
        if is_navigation && Cookie::Fresh.get(self.request.headers()).is_none() {
            return self.start(&path, false, 0);
        }
        let start = |switch| start_url(&self.origin(), &path, switch);
        if let TicketRefusal::NotAllowed(visitor) = refusal {
            let mut response = responses::no_access(&visitor.refusal_message(), start(true));
            response.reason = Some(Reason::NotAllowed);
            response
        } else if is_navigation {
            responses::not_completed(Some(start(false)))
        } else if self.is_cross_site() {
            responses::cross_site_without_ticket(start(false))
        } else {
            responses::login_needed(start(false))
        }
    }

    /// Returns the response if the path is one of a login.
    pub(in crate::http) fn answer_own_path(&self) -> Option<ErrorResponse> {
        let query = StepQuery::of(self.request);
        Some(match self.request.uri().path() {
            TICKET_PATH => self.receive_ticket(query),
            START_PATH | LOGOUT_PATH if self.is_cross_site() => responses::cross_site(),
            START_PATH => self.start(&query.path, query.switch, 0),
            LOGOUT_PATH => self.log_out(),
            _ => return None,
        })
    }

    fn start(&self, path: &str, switch: bool, restarts: u8) -> ErrorResponse {
        let headers = self.request.headers();
        let secrets = LoginSecrets::of(self.request);
        let secret = secrets.existing_or_new(self.context());
        let without_query = path.split('?').next().unwrap_or_default();
        let path = [path, without_query]
            .into_iter()
            .find(|it| it.len() <= RETURN_BYTES_MAX)
            .unwrap_or("/");
        let mut state = LoginState {
            host: self.host.to_owned(),
            browser: digest_of(&secret),
            path: path.to_owned(),
            restarts,
            switch: switch || Cookie::Ticket.get(headers) == Some(LOGGED_OUT.as_bytes()),
            is_retry: false,
        };
        let is_long = state.encode().len() > STATE_BYTES_MAX;
        if is_long {
            state.path.clear();
        }
        let response = secrets.store(responses::redirect(state.url_at(self.login_url)), &secret);
        if !is_long {
            return response;
        }
        response.with_cookie(
            Cookie::Return,
            &BASE64URL_NOPAD.encode(path.as_bytes()),
            RETURN_SECS,
        )
    }

    fn receive_ticket(&self, query: StepQuery) -> ErrorResponse {
        let state = LoginState::decode(&query.state);
        let (path, restarts) = state
            .as_ref()
            .map_or(("/", RESTARTED_BY_SITE), |it| (&it.path, it.restarts));
        let Some(ticket) = query.ticket else {
            return responses::not_completed(Some(start_url(&self.origin(), path, false)));
        };
        let secrets = LoginSecrets::of(self.request);
        let secret = state
            .as_ref()
            .and_then(|state| secrets.find(|it| digest_of(it) == state.browser));
        match self.verify(ticket.as_bytes(), secret) {
            Ok(visitor) => return self.store(&ticket, secret.unwrap_or_default(), &visitor, path),
            Err(why) => self.access.set_error(why),
        }
        if restarts < RESTARTED_BY_SITE {
            return self.start(path, false, RESTARTED_BY_SITE);
        }
        // The ticket may be for the browser of someone who has sent a link, so it must not stay in the address bar.
        let state = state.as_ref().map(LoginState::encode).unwrap_or_default();
        responses::redirect(format!("{}{TICKET_PATH}?state={state}", self.origin()))
    }

    /// Stores a verified ticket with its secret, and returns to the first URL.
    fn store(&self, ticket: &str, secret: &str, visitor: &Visitor, path: &str) -> ErrorResponse {
        self.access.set_actor(&visitor.actor);
        let headers = self.request.headers();
        let long_path = Cookie::Return.get(headers).filter(|_| path.is_empty());
        let long_path =
            long_path.and_then(|it| String::from_utf8(BASE64URL_NOPAD.decode(it).ok()?).ok());
        let url = format!(
            "{}{}",
            self.origin(),
            own_path(long_path.as_deref().unwrap_or(path))
        );
        let secs = (visitor.not_after() - self.context().env.clock.unix_time()).max(1);
        let (first, rest) = ticket
            .split_at_checked(VALUE_BYTES_MAX)
            .unwrap_or((ticket, ""));
        let mut response = responses::redirect(url)
            .with_cookie(Cookie::Browser, secret, SECRET_SECS)
            .with_cookie(Cookie::Ticket, first, secs)
            .with_cookie(Cookie::Fresh, "1", secs.min(FRESH_SECS));
        if first.len() == VALUE_BYTES_MAX {
            response = response.with_cookie(Cookie::TicketRest, rest, secs);
        }
        if long_path.is_some() {
            response = response.without_cookie(Cookie::Return);
        }
        response
    }

    fn log_out(&self) -> ErrorResponse {
        // Names the person in the access log.
        let _ = self.check_ticket();
        // Without the secrets, a ticket in the browser's history is useless.
        LoginSecrets::of(self.request)
            .remove_all(responses::logged_out(start_url(&self.origin(), "/", true)))
            .with_cookie(Cookie::Ticket, LOGGED_OUT, SECRET_SECS)
            .without_cookie(Cookie::TicketRest)
            .without_cookie(Cookie::Fresh)
            .without_cookie(Cookie::Browser)
    }

    fn verify(&self, ticket: &[u8], secret: Option<&str>) -> Result<Arc<Visitor>, String> {
        let secret =
            secret.ok_or("the browser has not sent the cookie that belongs to its ticket")?;
        self.tickets
            .verify(self.context(), ticket, secret, self.host)
    }

    fn secret(&self) -> Option<&str> {
        Cookie::Browser.secret(self.request.headers())
    }

    /// `SameSite` does not stop the pages of other names in the same domain, such as shares.
    fn is_cross_site(&self) -> bool {
        let (method, headers) = (self.request.method(), self.request.headers());
        auth::is_cross_site(method, headers, |origin| self.client.is_own_origin(origin))
            && !is_navigation(self.request)
    }

    /// The port is from the config, because another program may have a port that a client names.
    fn origin(&self) -> LoginUrl {
        LoginUrl {
            host: self.host.to_owned(),
            port: self.sso.port.unwrap_or(self.login_url.port),
        }
    }

    fn context(&self) -> &IngressContext {
        &self.access.ingress.context
    }
}

/// Whether a request has a ticket, valid or not.
pub(in crate::http) fn has_ticket(headers: &HeaderMap) -> bool {
    stored_ticket(headers).is_some()
}

fn stored_ticket(headers: &HeaderMap) -> Option<Cow<'_, [u8]>> {
    let first = Cookie::Ticket
        .get(headers)
        .filter(|it| *it != LOGGED_OUT.as_bytes())?;
    if first.len() < VALUE_BYTES_MAX {
        return Some(first.into());
    }
    Some(
        [first, Cookie::TicketRest.get(headers).unwrap_or_default()]
            .concat()
            .into(),
    )
}

/// Keeps a ticket from the target of a host that has no `auth.sso` at this proxy, as while a change spreads.
pub(in crate::http) fn answer_stray_ticket(
    request: &Request<ReceivedBody>,
) -> Option<ErrorResponse> {
    (request.uri().path() == TICKET_PATH).then(|| responses::redirect("/".into()))
}

/// Whether a browser loads the page of a tab. Frames and scripts cannot follow a login, because their cookies at the
/// other hosts may be blocked.
fn is_navigation(request: &Request<ReceivedBody>) -> bool {
    let header = |name| request.headers().get(name).map(http::HeaderValue::as_bytes);
    request.method() == Method::GET
        && match (header("sec-fetch-dest"), header("sec-fetch-mode")) {
            (Some(b"document"), _) => true,
            // A navigation that a service worker repeats has no destination.
            (None | Some(b"empty"), None | Some(b"navigate" | b"same-origin")) => {
                header("origin").is_none() && PageRequest::of(request).is_some()
            }
            _ => false,
        }
}
