//! Answers the HTTP-01 challenges of ACME. No access rule applies, because an authority has neither credentials nor
//! known addresses.

use std::sync::Arc;

use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response};
use mesh_config::{IngressProtocol, SiteScheme};
use mesh_io::http::body::ReceivedBody;
use mesh_proxy::edge::Ingress;

use super::access::AccessLogEntry;
use super::body::ResponseBody;
use super::{Server, hosts};
use crate::acme;

pub(super) struct ChallengeRequest {
    name: String,
    token: String,
}

impl Server {
    pub(super) fn requested_challenge(
        &self,
        request: &Request<ReceivedBody>,
    ) -> Option<ChallengeRequest> {
        let uri = request.uri();
        let token = acme::http_token(uri.path())?.to_owned();
        let host = hosts::host_of(request.headers(), uri.authority(), request.version()).ok()??;
        let name = hosts::name_of(host.to_str().ok()?)?;
        let settings = self.ingress.settings();
        let may_answer = request.method() == Method::GET
            && matches!(settings.config.protocol, IngressProtocol::Sites { .. })
            // Such a site orders its own certificate, and no peer may obtain one for it through this proxy.
            && !is_passthrough(&self.ingress, &name);
        may_answer.then_some(ChallengeRequest { name, token })
    }

    /// Returns `None` for an unknown token, which may be that of the site's own ACME client.
    pub(super) async fn answer_challenge(
        &self,
        request: ChallengeRequest,
        access: &Arc<AccessLogEntry>,
    ) -> Option<Response<ResponseBody>> {
        let acme = &self.edge.acme;
        let answer = acme.http_answer(&request.name, &request.token).await?;
        let mut response = Response::new(ResponseBody::text(Some(answer.into()), access.clone()));
        access.answered(response.status().as_u16(), None);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Some(response)
    }
}

/// Whether a site with this name passes TLS through. The edge answers no challenge of either kind for such a name.
pub(crate) fn is_passthrough(ingress: &Ingress, name: &str) -> bool {
    let settings = ingress.settings();
    settings.sites.lookup(name).is_some_and(|found| {
        found
            .sites()
            .any(|site| matches!(site.scheme, SiteScheme::Passthrough))
    })
}
