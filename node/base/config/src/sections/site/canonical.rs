//! The values of a site as texts, for comparisons.

use super::target_tls::REQUESTED_NAME;
use super::{ProxyVersion, Site, SiteIngresses, SiteScheme, TargetTlsName, Templated};
use crate::Reloaded;
use crate::rights::listed;

impl Site {
    /// Returns the value of each key that has one, without secrets, paths of files and listen addresses.
    ///
    /// The texts are the input of a digest that peers compare, and must not change. A new key appears only if it does
    /// not have its default, so that the digest equals that of earlier versions.
    pub(crate) fn canonical_values(&self) -> Vec<(&'static str, String)> {
        let mut values = self.keys.texts();
        for (key, value) in self.released_values() {
            values.retain(|(other, _)| *other != key);
            values.extend(value.map(|value| (key, value)));
        }
        values
    }

    fn released_values(&self) -> Vec<(&'static str, Option<String>)> {
        // Without `..`, so that the compiler shows a new field.
        let Self {
            name: _,
            label: _,
            path: _,
            target_path,
            scheme,
            target_host,
            target_identity,
            request_headers,
            response_headers,
            auth,
            ingresses,
            is_monitored,
            destination: _,
            http_target,
            keys,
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
            TargetTlsName::Requested(_) => Some(REQUESTED_NAME.to_owned()),
            TargetTlsName::Own | TargetTlsName::OwnOr(_) => None,
        };
        let send_proxy = keys.send_proxy.map(|version| match version {
            ProxyVersion::V1 => "v1".to_owned(),
            ProxyVersion::V2 => "v2".to_owned(),
        });
        vec![
            ("agent", self.agent_text()),
            ("target", self.target_text()),
            ("redirect_to", self.redirect().map(ToString::to_string)),
            ("scheme", Some(scheme.to_owned())),
            ("http_target", http_target.as_ref().map(Templated::text)),
            ("target_path", target_path.clone()),
            ("target_host", host),
            ("target_tls_name", tls_name),
            ("target_pins", target_identity.pins.as_deref().map(listed)),
            ("target_http2", flag(keys.target_http2)),
            (
                "request_headers",
                request_headers.as_ref().map(|it| listed(it.names())),
            ),
            (
                "response_headers",
                response_headers.as_ref().map(|it| listed(it.names())),
            ),
            ("auth", auth.as_ref().map(|auth| auth.method().to_owned())),
            ("open_preflight", flag(keys.open_preflight)),
            ("allow_from", keys.allow_from.networks().map(listed)),
            ("deny_from", keys.deny_from.non_empty().map(listed)),
            (
                "ingresses",
                flag(matches!(ingresses, SiteIngresses::Named(_))),
            ),
            (
                "response_timeout",
                keys.response_timeout
                    .map(|time| time.as_millis().to_string()),
            ),
            (
                "requests_max",
                keys.requests_max.map(|count| count.to_string()),
            ),
            ("sticky", flag(keys.sticky)),
            ("standby", keys.standby.as_ref().map(ToString::to_string)),
            ("monitor", flag(*is_monitored)),
            ("send_proxy", send_proxy),
        ]
    }

    /// Returns the keys in which `new` differs.
    pub(crate) fn changed_keys(&self, new: &Self) -> Vec<String> {
        let values = self
            .released_values()
            .into_iter()
            .zip(new.released_values());
        let changed = values.filter(|(before, after)| match before.0 {
            // Their texts have only a part of the value.
            "auth" => self.auth != new.auth,
            "ingresses" => self.ingresses != new.ingresses,
            "request_headers" => self.request_headers != new.request_headers,
            "response_headers" => self.response_headers != new.response_headers,
            _ => before != after,
        });
        let mut report = Reloaded::default();
        report.add_changed(changed.map(|((key, _), _)| key.to_owned()).collect());
        let mut stored = Reloaded::default();
        self.keys.reload(&mut new.keys.clone(), "", &mut stored);
        report.add_changed(stored.changed);
        report.add_changed(stored.needs_restart);
        report.changed
    }
}
