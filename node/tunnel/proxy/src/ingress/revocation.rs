//! Checks the clients of open connections and requests against the current rules of their ingress.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use mesh_config::secret::Digest;
use mesh_config::{AliasRule, Backend, IngressAuth, IngressProtocol, RefusedAddress, listens_at};
use mesh_io::tasks::or_pending;
use mesh_link::final_end;
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use parking_lot::Mutex;

use super::tls::{ClientTls, ONLY_USERS};
use super::{Ingress, IngressContext, IngressSettings};
use crate::router::stream::Stream;
use crate::router::stream::open::OpenStream;
use crate::router::{Readmission, Router};

pub(super) const INGRESS_REMOVED: &str = "the ingress was removed";

/// What a client has proved when it was admitted.
#[derive(Clone, Copy, Default)]
pub struct AdmittedClient<'a> {
    pub address: Option<IpAddr>,
    pub tls: Option<&'a ClientTls>,
    pub token: Option<Digest>,
    /// The holder of a ticket.
    pub person: Option<&'a Actor>,
    /// A login service decides about the request. It is not queried again.
    pub has_login: bool,
    /// It needs no credentials at a site with `open_preflight`.
    pub is_preflight: bool,
}

/// The stream that a connection has dialled last, while it is open.
#[derive(Default)]
pub struct CurrentStream(Mutex<Weak<OpenStream>>);

impl CurrentStream {
    pub(super) fn set(&self, router: &Router, stream: &Stream) {
        let open = router.recorder.streams.find(stream.meter());
        *self.0.lock() = open.as_ref().map(Arc::downgrade).unwrap_or_default();
    }

    pub fn get(&self) -> Option<Arc<OpenStream>> {
        self.0.lock().upgrade()
    }

    /// Checks the stream's dial for a client that was `admitted` again, and reports the stream if either has failed.
    pub fn check(
        &self,
        context: &IngressContext,
        admitted: Result<Readmission, String>,
    ) -> Result<(), String> {
        let Some(stream) = self.get() else {
            return admitted.map(drop);
        };
        admitted
            .and_then(|client| {
                context.router.revoker.check_readmitted(
                    stream.request.clone(),
                    stream.direct_peer(),
                    client,
                )
            })
            .inspect_err(|why| stream.report_revoked(why))
    }
}

impl Ingress {
    /// Returns the ingress whose rules apply to a connection that this one has accepted at `local`. That is another one
    /// if a reload has changed `listen`, and the new value still includes `local`.
    pub fn current(self: &Arc<Self>, local: SocketAddr) -> Result<Arc<Self>, String> {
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
    pub async fn revoked(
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
    pub fn readmit(&self, client: &AdmittedClient<'_>) -> Result<Readmission, String> {
        let settings = self.settings_for(client)?;
        let actor = self.identify(&settings, &settings.config.auth, client)?;
        Ok(Readmission {
            actor,
            backend: None,
            aliases: AliasRule::Allow,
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
    pub fn settings_for(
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

    pub fn identify(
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

pub fn describe_refusal(why: RefusedAddress) -> String {
    format!("the client's address is {why}")
}
