//! Finds the principal of a request, from its token or the certificate of its client.

use http::{HeaderValue, Request};
use mesh_config::{Authorities, IngressAuth, TokenTable};
use mesh_io::http::body::ReceivedBody;
use mesh_proto::actor::Actor;
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::ONLY_USERS;

use super::Lookup;
use crate::auth;
use crate::http::respond::ErrorResponse;
use crate::http::revocation::RequestAdmission;

impl Lookup<'_> {
    /// Returns the principal, and a `Set-Cookie` for the response. Records a token or a ticket in `admission`.
    pub(super) fn authenticate(
        &self,
        request: &mut Request<ReceivedBody>,
        auth: &IngressAuth,
        name: &str,
        admission: &mut RequestAdmission,
    ) -> Result<(Actor, Option<HeaderValue>), ErrorResponse> {
        let (ingress, tls) = (self.ingress, &self.connection.tls);
        match (auth, &tls.client_ca) {
            // The login service is queried later, with `Route::login`.
            (IngressAuth::Open | IngressAuth::Login(_), None) => Ok((ingress.actor(None), None)),
            (IngressAuth::Tokens(tokens), None) => self.by_token(request, tokens, name, admission),
            (IngressAuth::Sso(sso), None) => self.by_ticket(request, sso, name, admission),
            (IngressAuth::ClientCa(required), _) => {
                Ok((self.by_certificate(required, name)?, None))
            }
            (IngressAuth::Users, None) if tls.certificate().is_some() => {
                Ok((self.by_user()?, None))
            }
            (
                IngressAuth::Open
                | IngressAuth::Tokens(_)
                | IngressAuth::Login(_)
                | IngressAuth::Sso(_),
                Some(_),
            )
            | (IngressAuth::Users, _) => {
                self.connection.closing.cancel();
                Err(ErrorResponse::misdirected(name))
            }
        }
    }

    pub(super) fn by_token(
        &self,
        request: &mut Request<ReceivedBody>,
        tokens: &TokenTable,
        name: &str,
        admission: &mut RequestAdmission,
    ) -> Result<(Actor, Option<HeaderValue>), ErrorResponse> {
        let is_own_origin = |origin: &HeaderValue| self.client.is_own_origin(origin);
        let (token, cookie) = auth::at_site(
            tokens,
            name,
            request.method(),
            request.headers(),
            is_own_origin,
        )
        .map_err(|error| ErrorResponse::unauthorized_at_site(error, request.uri().path()))?;
        token.remove_from(request.headers_mut());
        admission.token = Some(token.digest);
        Ok((token.principal.into(), cookie))
    }

    /// Returns the principal of a client with the certificate of a user of this cluster.
    pub(super) fn by_user(&self) -> Result<Actor, ErrorResponse> {
        let tls = self.settings.tls.as_ref();
        let user = tls.and_then(|tls| tls.user(&self.connection.tls));
        user.ok_or_else(|| {
            // The handshake may have preceded a reload.
            self.connection.closing.cancel();
            ErrorResponse::new(Reason::NotAllowed, ONLY_USERS)
        })
    }

    /// Returns the principal of a client whose certificate is from one of the `required` authorities. `subject` names
    /// the reason for another handshake.
    pub(super) fn by_certificate(
        &self,
        required: &Authorities,
        subject: &str,
    ) -> Result<Actor, ErrorResponse> {
        let client = &self.connection.tls;
        if client.client_ca.as_ref() != Some(required) {
            // The handshake was for another site, or before a reload. Clients other than browsers would keep using
            // this connection.
            self.connection.closing.cancel();
            let tls = self.settings.tls.as_ref();
            if !tls.is_some_and(|tls| tls.verifies(client, required)) {
                return Err(ErrorResponse::misdirected(subject));
            }
        }
        Ok(self.ingress.actor(client.identity.as_ref()))
    }
}
