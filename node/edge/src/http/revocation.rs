//! Ends the open requests and upgraded connections that are no longer allowed, and those whose login has ended.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::AliasRule;
use mesh_config::secret::Digest;
use mesh_link::revocation;
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use mesh_proxy::edge::{AdmittedClient, ClientTls, DialRequest, Ingress, StreamRoute};

use super::access::AccessLogEntry;
use super::sso::Visitor;
use crate::readmission::{SITE_REMOVED, SiteVisit, readmit_at_site};

/// How long a request may outlast its login, in seconds, so that a form from the last moment gets its answer.
const EXPIRY_GRACE_SECS: i64 = 2;

/// What has admitted a request, beyond the fields of its log entry. It takes no allocation, and keeps no config alive.
#[derive(Clone, Default)]
pub(super) struct RequestAdmission {
    /// At a site: the host name that has selected it, and the rule with which the request is dialled.
    pub(super) site: Option<(String, AliasRule)>,
    /// Set if the client has a certificate.
    pub(super) tls: Option<Arc<ClientTls>>,
    pub(super) token: Option<Digest>,
    pub(super) visitor: Option<Arc<Visitor>>,
    /// The token was needed for protected paths below the requested one.
    pub(super) reaches_below: bool,
    pub(super) has_login: bool,
    pub(super) is_open_preflight: bool,
    /// The rules of the HTTPS ingress apply, to which the request's own one redirects.
    pub(super) is_https_visit: bool,
    pub(super) direct_peer: Option<SocketAddr>,
}

/// Omits the digest, which could confirm a guessed token.
impl fmt::Debug for RequestAdmission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestAdmission").finish_non_exhaustive()
    }
}

impl AccessLogEntry {
    /// Lets later reloads check the request. `version` is that of `access_changes` before the request was routed.
    pub(super) fn set_admission(&self, admission: RequestAdmission, version: u64) {
        *self.admission.lock() = Some(admission);
        let has_missed_reload = version != self.ingress.context.settings.access_changes.version();
        if has_missed_reload {
            self.end_if_revoked();
        }
    }

    /// Records that the request is sent on a connection with this route.
    pub(super) fn sending(&self, route: &StreamRoute) {
        self.timer.lock().sending(route);
        if route.direct_peer.is_some()
            && let Some(admission) = &mut *self.admission.lock()
        {
            admission.direct_peer = route.direct_peer;
        }
    }

    pub(super) fn check_again(&self) {
        let changes = &self.ingress.context.settings.access_changes;
        changes.unless_reloading(|| self.end_if_revoked());
    }

    /// Resets an HTTP/2 request, or the connection of an HTTP/1 request, if it would now be refused.
    fn end_if_revoked(&self) {
        let admission = self.admission.lock().clone();
        if let Some(Err(why)) = admission.map(|admission| self.check(&admission)) {
            self.end(&why);
        }
    }

    /// Call it regularly while the request is open.
    pub(super) fn end_if_expired(&self) {
        if let Some(end) = self.login_end()
            && self.ingress.context.env.clock.unix_time() > end.saturating_add(EXPIRY_GRACE_SECS)
        {
            self.end(&format!("the login expired at {}", certs::format_utc(end)));
        }
    }

    /// The last second of the ticket that has admitted the request, in Unix time.
    pub(super) fn login_end(&self) -> Option<i64> {
        Some(
            self.admission
                .lock()
                .as_ref()?
                .visitor
                .as_ref()?
                .not_after(),
        )
    }

    fn end(&self, why: &str) {
        *self.admission.lock() = None;
        if let Some(principal) = self.principal() {
            revocation::log(principal, Some(self.trace), why);
        }
        self.abort(revocation::CUT);
    }

    fn check(&self, admission: &RequestAdmission) -> Result<(), String> {
        if let Some(visitor) = &admission.visitor {
            visitor.check_denial(&self.ingress.context)?;
        }
        let client = AdmittedClient {
            person: admission.visitor.as_ref().map(|visitor| &visitor.actor),
            address: self.client_address(),
            tls: admission.tls.as_deref(),
            token: admission.token,
            has_login: admission.has_login,
            is_preflight: admission.is_open_preflight,
        };
        let mut ingress = self.ingress.current(self.local)?;
        if admission.is_https_visit {
            ingress.settings_for(&client)?;
            if let Some((https, _)) = ingress.https_for(self.peer.map(|peer| peer.ip())) {
                ingress = https;
            }
        }
        let destination = self.destination.lock().clone();
        let readmitted = if let Some(((host, _), label)) = admission.site.as_ref().zip(self.site())
        {
            let of_http_target = label.strip_prefix("http://");
            let visit = SiteVisit {
                label: of_http_target.unwrap_or(label),
                is_http_target: of_http_target.is_some(),
                host,
                path: &self.path,
                destination: destination.as_ref().map(|(agent, target)| (agent, target)),
            };
            let mut readmitted = readmit_at_site(&ingress, &client, &visit)?;
            if let Some(token) = admission.token.filter(|_| admission.reaches_below) {
                readmitted.actor = token_at_host(&ingress, host, &token)?;
            }
            readmitted
        } else {
            ingress.readmit(&client)?
        };
        // The grants apply when the request chooses its agent.
        let Some((agent, target)) = destination else {
            return Ok(());
        };
        // The authorizer of an embedding program knows the request by its original principal.
        let original = self.principal().cloned().map(Actor::from);
        let actor = original.unwrap_or_else(|| readmitted.actor.clone());
        let aliases = admission
            .site
            .as_ref()
            .map_or(AliasRule::Allow, |(_, aliases)| *aliases);
        let dial = DialRequest::of_actor(agent, target, aliases, actor, Duration::ZERO, self.trace);
        ingress
            .context
            .dialer
            .check_readmitted(dial, admission.direct_peer, readmitted)
    }
}

/// Returns the principal of a token that any site of `host` accepts.
fn token_at_host(ingress: &Ingress, host: &str, token: &Digest) -> Result<Actor, String> {
    let settings = ingress.settings();
    let found = settings.sites.lookup(host).ok_or(SITE_REMOVED)?;
    for site in found.sites() {
        if let Some(tokens) = site.auth_at(&settings.config).tokens()
            && let Some(name) = tokens.name_of(token)
        {
            return Ok(Principal::Token(name.clone()).into());
        }
    }
    Err("the sites below the path no longer accept the token".to_owned())
}
