//! `auth.forward_auth`: a login service that decides about each request.

use http::{HeaderName, Uri};
use mesh_io::http::web;
use mesh_proto::Target;

use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::FullKey;

/// Fields that determine the destination or the framing of a request.
const UNCOPIED_FIELDS: [&str; 8] = [
    "connection",
    "content-length",
    "host",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The login service of an ingress or a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginService {
    /// `http` or `https`, with a host and without credentials.
    pub url: Uri,
    pub copy_headers: Vec<HeaderName>,
}

impl LoginService {
    /// Whether a site with this path is expected to publish the pages of the service.
    pub(super) fn has_pages_at(&self, path: &str) -> bool {
        let rest = self.url.path().strip_prefix(path);
        path == "/oauth2" || rest.is_some_and(|rest| rest.starts_with('/'))
    }
}

/// Errors do not quote the URL, which may contain a secret.
pub(super) fn parse_url(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<Uri> {
    let url = text.parse::<Uri>().ok().filter(|url| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|authority| {
                Target::default_port(authority.as_str(), 80)
                    .is_ok_and(|target| target.port().is_some())
            })
    });
    let Some(url) = url else {
        let remedy = "write http or https, a host and a path, without a user or password, as in \"http://127.0.0.1:4180/oauth2/auth\"";
        return check.reject(key, "is not the URL of a login service", remedy);
    };
    let host = url.host().unwrap_or_default();
    if url.scheme_str() == Some("http") && !web::is_loopback_name(host) {
        check.warn(
            key,
            format!("cookies and passwords cross the network to {host} in the clear: use https"),
        );
    }
    Some(url)
}

pub(super) fn parse_field_name(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<HeaderName> {
    let (what, remedy) = match text.parse::<HeaderName>() {
        Ok(name) if !UNCOPIED_FIELDS.contains(&name.as_str().replace('_', "-").as_str()) => {
            return Some(name);
        }
        Ok(_) => ("is set by the ingress itself", "remove it"),
        Err(_) => (
            "is not the name of a header field",
            "write a name such as \"Remote-User\"",
        ),
    };
    check.reject(key, format!("{} {what}", quoted(text)), remedy)
}
