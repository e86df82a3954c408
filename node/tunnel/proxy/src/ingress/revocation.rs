//! Checks the clients of open connections and requests against the current rules of their ingress and site.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use mesh_config::secret::Digest;
use mesh_config::{
    AliasRule, Backend, IngressAuth, IngressProtocol, RefusedAddress, Site, listens_at,
};
use mesh_io::tasks::or_pending;
use mesh_link::final_end;
use mesh_proto::actor::Actor;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use parking_lot::Mutex;

use super::tls::{ClientTls, ONLY_USERS};
use super::{Ingress, IngressSettings};
use crate::router::stream::Stream;
use crate::router::stream::open::OpenStream;
use crate::router::{Readmission, Router};

pub(super) const INGRESS_REMOVED: &str = "the ingress was removed";
pub(super) const SITE_REMOVED: &str = "the ingress no longer serves the site";

/// What a client has proved when it was admitted.
#[derive(Clone, Copy, Default)]
pub(super) struct AdmittedClient<'a> {
    pub(super) address: Option<IpAddr>,
    pub(super) tls: Option<&'a ClientTls>,
    pub(super) token: Option<Digest>,
    /// The holder of a ticket.
    pub(super) person: Option<&'a Actor>,
    /// A login service decides about the request. It is not queried again.
    pub(super) has_login: bool,
    /// It needs no credentials at a site with `open_preflight`.
    pub(super) is_preflight: bool,
}

/// The use of a site by an open request or a passthrough connection.
pub(super) struct SiteVisit<'a> {
    /// That of the site that has admitted the client.
    pub(super) label: &'a str,
    pub(super) is_http_target: bool,
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    /// `None` until an agent is chosen.
    pub(super) destination: Option<(&'a AgentRef, &'a Target)>,
}

/// The stream that a connection has dialled last, while it is open.
#[derive(Default)]
pub(super) struct CurrentStream(Mutex<Weak<OpenStream>>);

impl CurrentStream {
    pub(super) fn set(&self, router: &Router, stream: &Stream) {
        let open = router.recorder.streams.find(stream.meter());
        *self.0.lock() = open.as_ref().map(Arc::downgrade).unwrap_or_default();
    }

    pub(super) fn get(&self) -> Option<Arc<OpenStream>> {
        self.0.lock().upgrade()
    }

    /// Checks the stream's dial for a client that was `admitted` again, and reports the stream if either has failed.
    pub(super) fn check(
        &self,
        router: &Router,
        admitted: Result<Readmission, String>,
    ) -> Result<(), String> {
        let Some(stream) = self.get() else {
            return admitted.map(drop);
        };
        admitted
            .and_then(|client| {
                router.check_readmitted(stream.request.clone(), stream.direct_peer(), client)
            })
            .inspect_err(|why| stream.report_revoked(why))
    }
}

impl Ingress {
    /// Returns the ingress whose rules apply to a connection that this one has accepted at `local`. That is another one
    /// if a reload has changed `listen`, and the new value still includes `local`.
    pub(super) fn current(self: &Arc<Self>, local: SocketAddr) -> Result<Arc<Self>, String> {
        if !self.removed.is_cancelled() {
            return Ok(self.clone());
        }
        let settings = self.settings();
        let running = self.context.running.now();
        let successors = running.iter().filter_map(Weak::upgrade).filter(|other| {
            other.name.ports().contains(&local.port())
                && listens_at(other.address.ip(), local.ip())
                && other.settings().config.speaks_like(&settings.config)
        });
        // Where a host permits several, the most specific one gets the connections.
        successors
            .min_by_key(|other| (other.address.ip().is_unspecified(), other.address.is_ipv6()))
            .ok_or_else(|| INGRESS_REMOVED.to_owned())
    }

    /// Completes with the reason when `check` fails, now or after a reload, or when the client's certificate is denied or
    /// past its final end.
    pub(super) async fn revoked(
        &self,
        client: &ClientTls,
        check: impl Fn() -> Result<(), String>,
    ) -> String {
        let check = || {
            if let Some(certificate) = client.certificate() {
                let checked = self.context.settings.check_certificate(certificate);
                checked.map_err(|why| self.record_denial(client, why))?;
            }
            check()
        };
        let passed = |certificate| final_end::passed(certificate, &self.context.env.clock);
        tokio::select! {
            biased;
            why = self.context.settings.access_changes.first_error(check) => why,
            why = or_pending(client.certificate().map(passed)) => self.record_denial(client, why),
        }
    }

    /// Returns the principal that the client would have now, or why this ingress would refuse it.
    pub(super) fn readmit(&self, client: &AdmittedClient<'_>) -> Result<Readmission, String> {
        let settings = self.settings_for(client)?;
        let actor = self.identify(&settings, &settings.config.auth, client)?;
        Ok(Readmission {
            actor,
            backend: None,
            aliases: AliasRule::Allow,
        })
    }

    /// Like [`Self::readmit`], at a site.
    pub(super) fn readmit_at_site(
        &self,
        client: &AdmittedClient<'_>,
        visit: &SiteVisit<'_>,
    ) -> Result<Readmission, String> {
        let settings = self.settings_for(client)?;
        let found = settings.sites.lookup(visit.host).ok_or(SITE_REMOVED)?;
        let site = found.for_path(visit.path).ok_or(SITE_REMOVED)?;
        let actor = self.check_site(&settings, site, client)?;
        let is_destination = |backend: &Backend| {
            visit.destination.is_some_and(|(agent, target)| {
                backend.target == *target
                    && backend
                        .choice()
                        .includes(agent, self.context.router.cluster())
            })
        };
        if site.may_bypass_site(&found) {
            return Err(SITE_REMOVED.to_owned());
        }
        let backend = if visit.is_http_target {
            site.http_backend(&found)
        } else {
            site.backend(&found)
        };
        if site.label == visit.label || backend.as_ref().is_some_and(is_destination) {
            return Ok(Readmission {
                actor,
                backend,
                aliases: site.alias_rule(&found),
            });
        }
        // The URL now leads to another application, whose rules cannot permit the use of the first one.
        let first = settings.sites.iter().find(|site| site.label == visit.label);
        let first = first.ok_or(SITE_REMOVED)?;
        Ok(Readmission {
            actor: self.check_site(&settings, first, client)?,
            backend: None,
            aliases: first.alias_rule(&found),
        })
    }

    /// Like [`Self::readmit`], at a port of a `tcp` ingress.
    pub(super) fn readmit_at_port(
        &self,
        client: &AdmittedClient<'_>,
        port: u16,
    ) -> Result<Readmission, String> {
        Ok(Readmission {
            backend: self.backend_at(port),
            ..self.readmit(client)?
        })
    }

    /// Returns the current settings, if the ingress still exists and admits the client's address.
    pub(super) fn settings_for(
        &self,
        client: &AdmittedClient<'_>,
    ) -> Result<Arc<IngressSettings>, String> {
        if self.removed.is_cancelled() {
            return Err(INGRESS_REMOVED.to_owned());
        }
        let settings = self.settings();
        settings
            .config
            .check_client(client.address)
            .map_err(describe_refusal)?;
        Ok(settings)
    }

    fn backend_at(&self, port: u16) -> Option<Backend> {
        let config = &self.settings().config;
        let IngressProtocol::Tcp(ports) = &config.protocol else {
            return None;
        };
        let offset = port.checked_sub(self.address.port())?;
        (offset < config.port_count).then(|| ports.backend(offset))
    }

    fn check_site(
        &self,
        settings: &IngressSettings,
        site: &Site,
        client: &AdmittedClient<'_>,
    ) -> Result<Actor, String> {
        let config = &settings.config;
        let is_served = config.serves(site) || config.serves_http_target(site);
        if !is_served || site.redirect().is_some() {
            return Err(SITE_REMOVED.to_owned());
        }
        site.check_client(client.address)
            .map_err(describe_refusal)?;
        let actor = if client.is_preflight && site.open_preflight {
            self.actor(None)
        } else {
            self.identify(settings, site.auth_at(config), client)?
        };
        Ok(actor.choosing_target(site.lets_client_choose()))
    }

    fn identify(
        &self,
        settings: &IngressSettings,
        auth: &IngressAuth,
        client: &AdmittedClient<'_>,
    ) -> Result<Actor, String> {
        let tls = settings.tls.as_ref().zip(client.tls);
        let user = || tls.and_then(|(acceptor, client)| acceptor.user_of_open(client));
        let actor = match auth {
            IngressAuth::Open => Ok(self.actor(None)),
            IngressAuth::Sso(sso) if client.person.is_some() || client.token.is_none() => client
                .person
                .and_then(|person| sso.entry_for(person))
                .map(|_| self.actor(None))
                .ok_or("the client has presented no login of a person in the current auth.sso"),
            IngressAuth::Tokens(_) | IngressAuth::Sso(_) => client
                .token
                .and_then(|digest| auth.tokens()?.name_of(&digest))
                .map(|name| Principal::Token(name.clone()).into())
                .ok_or("the client has presented no token of the current auth.tokens_file"),
            IngressAuth::ClientCa(required) => tls
                .filter(|(acceptor, client)| acceptor.verifies_open(client, required))
                .map(|_| self.actor(user().as_ref()))
                .ok_or("the client has presented no certificate of the current auth.client_ca"),
            IngressAuth::Users => user().ok_or(ONLY_USERS),
            IngressAuth::Login(_) if client.has_login => Ok(self.actor(None)),
            IngressAuth::Login(_) => Err("the client has not passed auth.forward_auth"),
        };
        actor.map_err(str::to_owned)
    }

    /// Keeps the denial of a user for `mesh explain`.
    fn record_denial(&self, client: &ClientTls, why: String) -> String {
        if let Some(user) = &client.identity {
            let refusals = &self.context.router.refusals;
            refusals.record_connection(&user.principal, &why);
        }
        why
    }
}

pub(super) fn describe_refusal(why: RefusedAddress) -> String {
    format!("the client's address is {why}")
}
