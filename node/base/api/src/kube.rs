//! `service:kube`, through which users reach the Kubernetes API of an agent's cluster.

use std::sync::LazyLock;

use http::header::{CONTENT_TYPE, WARNING};
use http::{HeaderValue, Response, StatusCode};
use mesh_io::dns;
use mesh_io::http::transparent::{RelayBody, full};
use mesh_proto::allow::AllowList;
use mesh_proto::target::Target;
use serde_json::json;

/// The name of the service.
pub const SERVICE: &str = "kube";

/// Precedes each user and group in Kubernetes, so that no config can name an identity of the cluster itself.
pub const NAME_PREFIX: &str = "mesh:";

/// The directory in which the programs of a pod find their namespace and their credentials.
pub const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Whether `target` is `service:kube`.
pub fn is_target(target: &Target) -> bool {
    matches!(target, Target::Service(name) if name.as_str() == SERVICE)
}

/// Returns a refusal as the JSON of a `Status`, whose message kubectl prints.
pub fn status(code: StatusCode, message: &str) -> String {
    let reason = code.canonical_reason().unwrap_or_default().replace(' ', "");
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "reason": reason,
        "code": code.as_u16(),
    })
    .to_string()
}

/// Returns the same refusal as the value of `Warning`. During discovery, kubectl prints that field and ignores the body.
pub fn warning(message: &str) -> Option<HeaderValue> {
    let text = message.replace(char::is_control, " ");
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("299 - \"{text}\"").into_bytes().try_into().ok()
}

/// Returns a response with the refusal in both forms.
pub fn refusal(code: StatusCode, message: &str) -> Response<RelayBody> {
    let mut response = Response::new(full(status(code, message)));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.extend(warning(message).map(|warning| (WARNING, warning)));
    response
}

/// The remedy for a text that [`ingress_url`] rejects.
pub const INGRESS_URL_FORM: &str =
    "write https://HOST[:PORT] without a path, as in https://mesh.example.com:8443";

/// Returns the URL of an ingress for users, without a final slash.
pub fn ingress_url(text: &str) -> Option<String> {
    let authority = text.strip_prefix("https://")?;
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    authority.parse::<http::uri::Authority>().ok()?;
    Target::default_port(authority, 443).ok()?.port()?;
    Some(format!("https://{authority}"))
}

/// Returns the DNS domain of the cluster in which this process runs.
pub fn cluster_domain() -> &'static str {
    static DOMAIN: LazyLock<String> = LazyLock::new(|| {
        let is_in_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        let config = is_in_pod.then(|| std::fs::read_to_string(dns::CONFIG_PATH).ok());
        let config = config.flatten().unwrap_or_default().to_lowercase();
        domain_of(dns::search_domains(&config)).to_owned()
    });
    &DOMAIN
}

/// Returns the cluster's domain by the search domains of a pod, which begin with `NAMESPACE.svc.DOMAIN`.
pub fn domain_of<'a>(search_domains: impl IntoIterator<Item = &'a str>) -> &'a str {
    let found = search_domains
        .into_iter()
        .find_map(|it| it.split_once('.')?.1.strip_prefix("svc."));
    found.map_or("cluster.local", |domain| domain.trim_end_matches('.'))
}

/// Repeats the rules for `svc.cluster.local` with the real domain, which installers cannot know.
pub fn allow_cluster_domain(allow: &mut AllowList) {
    let own = format!(".svc.{}:", cluster_domain());
    let texts = allow.0.iter().map(ToString::to_string);
    let twins = texts.filter_map(|text| {
        Some(text.replace(".svc.cluster.local:", &own))
            .filter(|twin| *twin != text)?
            .parse()
            .ok()
    });
    let missing = Vec::from_iter(twins.filter(|twin| !allow.0.contains(twin)));
    allow.0.extend(missing);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_of_ingresses_have_only_a_host_and_a_port() {
        for (text, expected) in [
            ("https://a.example.com/", Some("https://a.example.com")),
            ("https://[::1]:8443", Some("https://[::1]:8443")),
            ("http://a.example.com", None),
            ("a.example.com:8443", None),
            ("https://a.example.com/path", None),
            ("https://me@a.example.com", None),
            ("https://a.example.com:99999", None),
            ("https://", None),
        ] {
            assert_eq!(ingress_url(text).as_deref(), expected, "{text}");
        }
    }
}
