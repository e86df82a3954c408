//! Authenticates a request at a site with `auth.sso`, by its ticket or by a token.

use http::{HeaderValue, Request};
use mesh_api::sso::PATH;
use mesh_config::{Site, SsoAuth};
use mesh_io::http::body::ReceivedBody;
use mesh_proto::actor::Actor;
use mesh_proto::site::NameMatch;

use super::Lookup;
use crate::auth::TOKEN_HEADER;
use crate::http::respond::ErrorResponse;
use crate::http::revocation::RequestAdmission;
use crate::http::sso::{SiteLogin, answer_stray_ticket};

impl Lookup<'_> {
    /// Returns the ingress as the principal of a person. A grant of her own would also permit `mesh forward` to the target,
    /// with forged headers.
    pub(super) fn by_ticket(
        &self,
        request: &mut Request<ReceivedBody>,
        sso: &SsoAuth,
        name: &str,
        admission: &mut RequestAdmission,
    ) -> Result<(Actor, Option<HeaderValue>), ErrorResponse> {
        let login = self.site_login(request, sso, name)?;
        let tokens = sso
            .tokens
            .as_ref()
            .filter(|_| request.headers().contains_key(TOKEN_HEADER) || login.is_from_program());
        if let Some(tokens) = tokens {
            return self.by_token(request, tokens, name, admission);
        }
        let visitor = login.admit()?;
        admission.visitor = Some(visitor);
        Ok((self.ingress.actor(None), None))
    }

    /// Returns the response for a path of the login. The host has these even if its sites have only other paths.
    pub(super) fn answer_login_path(
        &self,
        request: &Request<ReceivedBody>,
        name: &str,
        found: &NameMatch<'_, Site>,
    ) -> Option<ErrorResponse> {
        if !request.uri().path().starts_with(PATH) {
            return None;
        }
        let with_sso = found.sites().filter(|site| site.sso().is_some());
        let Some(site) = with_sso.min_by_key(|site| !self.admits_client(site)) else {
            return answer_stray_ticket(request).filter(|_| self.settings.login_url.is_some());
        };
        let response = self
            .site_login(request, site.sso()?, name)
            .ok()?
            .answer_own_path()?;
        self.access.set_site(site.label.as_str().into());
        Some(response)
    }

    fn site_login<'a>(
        &'a self,
        request: &'a Request<ReceivedBody>,
        sso: &'a SsoAuth,
        host: &'a str,
    ) -> Result<SiteLogin<'a>, ErrorResponse> {
        let login_url = self.settings.login_url.as_ref();
        Ok(SiteLogin {
            request,
            client: &self.client,
            access: self.access,
            host,
            sso,
            login_url: login_url
                .ok_or_else(|| ErrorResponse::unavailable("no site has a login_url".into()))?,
            tickets: &self.server.tickets,
        })
    }
}
