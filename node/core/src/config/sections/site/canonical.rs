//! The values of a site as texts, for comparisons.

use super::{AuthSpec, ProxyVersion, Site, SiteIngresses, SiteScheme, TargetTlsName, Templated};
use crate::config::rights::listed;

impl Site {
    /// Returns the value of each key, without secrets, paths of files and listen addresses.
    ///
    /// The texts are the input of a digest that peers compare, and must not change. The default of a new key must be
    /// `None`, so that it does not differ from earlier versions.
    pub(in crate::config) fn canonical_values(&self) -> Vec<(&'static str, Option<String>)> {
        // Without `..`, so that the compiler shows a new field.
        let Self {
            name: _,
            label: _,
            path: _,
            target_path,
            scheme,
            target_host,
            target_identity,
            target_http2,
            request_headers,
            response_headers,
            auth,
            open_preflight,
            allow_from,
            ingresses,
            response_timeout,
            requests_max,
            is_monitored,
            awaits_restart,
            agents,
            target,
            http_target,
            sticky,
            send_proxy,
        } = self;
        let flag = |is_set: bool| is_set.then(|| "true".to_owned());
        let scheme = match scheme {
            SiteScheme::Http => "http",
            SiteScheme::Https => "https",
            SiteScheme::Passthrough => "passthrough",
        };
        let host = target_host
            .as_ref()
            .map(|host| String::from_utf8_lossy(host.as_bytes()).into_owned());
        let tls_name = match &target_identity.name {
            TargetTlsName::Only(name) => Some(name.to_str().into_owned()),
            TargetTlsName::Own | TargetTlsName::OwnOr(_) => None,
        };
        let send_proxy = send_proxy.map(|version| match version {
            ProxyVersion::V1 => "v1".to_owned(),
            ProxyVersion::V2 => "v2".to_owned(),
        });
        vec![
            ("agent", Some(agents.text())),
            ("target", Some(target.text())),
            ("scheme", Some(scheme.to_owned())),
            ("http_target", http_target.as_ref().map(Templated::text)),
            ("target_path", target_path.clone()),
            ("target_host", host),
            ("target_tls_name", tls_name),
            ("target_pins", target_identity.pins.as_deref().map(listed)),
            ("target_http2", flag(*target_http2)),
            (
                "request_headers",
                request_headers.as_ref().map(|it| listed(it.names())),
            ),
            (
                "response_headers",
                response_headers.as_ref().map(|it| listed(it.names())),
            ),
            ("auth", auth.as_ref().map(|auth| method(auth).to_owned())),
            ("open_preflight", flag(*open_preflight)),
            ("allow_from", allow_from.networks().map(listed)),
            (
                "ingresses",
                flag(matches!(ingresses, SiteIngresses::Named(_))),
            ),
            (
                "response_timeout",
                response_timeout.map(|time| time.as_millis().to_string()),
            ),
            ("requests_max", requests_max.map(|count| count.to_string())),
            ("sticky", flag(*sticky)),
            ("monitor", flag(*is_monitored)),
            ("send_proxy", send_proxy),
            ("suspended", flag(*awaits_restart)),
        ]
    }

    /// Returns the keys in which `new` differs.
    pub(in crate::config) fn changed_keys(&self, new: &Self) -> Vec<&'static str> {
        let values = self
            .canonical_values()
            .into_iter()
            .zip(new.canonical_values());
        let changed = values.filter(|(before, after)| match before.0 {
            // Their texts have only a part of the value.
            "auth" => self.auth != new.auth,
            "ingresses" => self.ingresses != new.ingresses,
            "request_headers" => self.request_headers != new.request_headers,
            "response_headers" => self.response_headers != new.response_headers,
            _ => before != after,
        });
        changed.map(|((key, _), _)| key).collect()
    }

    pub(in crate::config) fn is_suspended(&self) -> bool {
        self.awaits_restart
    }
}

fn method(auth: &AuthSpec) -> &'static str {
    match auth {
        AuthSpec::Open => "open",
        AuthSpec::Tokens(_) => "tokens_file",
        AuthSpec::ClientCa(_) => "client_ca",
        AuthSpec::Users => "users",
        AuthSpec::Login(_) => "forward_auth",
    }
}
