//! `check` of a `[[service]]`.

use http::uri::PathAndQuery;

use crate::config::errors::quoted;
use crate::config::setting::Setting;
use crate::config::values::string;

/// How an agent checks one of its services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HealthCheck {
    /// The service must accept a connection.
    Tcp,
    /// A GET of this path and query must be answered with 2xx.
    Http(String),
}

pub(super) fn health_check() -> Setting<HealthCheck> {
    string("URL path, or \"tcp\"", |check, key, text| {
        if text == "tcp" {
            Some(HealthCheck::Tcp)
        } else if text.starts_with('/')
            && text
                .parse::<PathAndQuery>()
                .is_ok_and(|path| path.as_str() == text)
        {
            Some(HealthCheck::Http(text.to_owned()))
        } else {
            let what = format!("{} is not a health check", quoted(text));
            check.reject(key, what, "write a path, as in \"/healthz\", or \"tcp\"")
        }
    })
}
