//! The state of one login, which travels in URLs. Anyone can write one, so it decides nothing about access.

use data_encoding::BASE64URL_NOPAD;
use http::Request;
use mesh_api::sso::PATH;
use mesh_config::LoginUrl;
use mesh_proto::target::HostName;
use serde::{Deserialize, Serialize};

use super::cookies::SECRET_CHARS;
use super::{LOGIN_PATH, START_PATH};

/// The longest state, in bytes. Providers limit it to about 2,000.
pub(super) const STATE_BYTES_MAX: usize = 1400;

/// The values of [`LoginState::restarts`] after each host has used its one restart. A bookmark of the provider's page
/// outlasts the cookies of both.
pub(super) const RESTARTED_BY_LOGIN_HOST: u8 = 1;
pub(super) const RESTARTED_BY_SITE: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LoginState {
    /// The host name of the site.
    pub(super) host: String,
    /// The digest of the secret with which the login began at that host.
    pub(super) browser: String,
    /// The path and query of the first URL. It is empty if they are in a cookie.
    pub(super) path: String,
    pub(super) restarts: u8,
    /// The provider must ask for the account, although it may have a session.
    pub(super) switch: bool,
    /// The provider has reported an outage before. It is omitted otherwise, because the secrets of a login derive from the
    /// encoded state, and proxies of version 0.6.0 must get the same ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_retry: bool,
}

/// The query of any step. It has secrets, so it does not implement `Debug`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StepQuery {
    pub(super) state: String,
    pub(super) code: Option<String>,
    pub(super) error: Option<String>,
    pub(super) error_description: Option<String>,
    pub(super) ticket: Option<String>,
    pub(super) path: String,
    pub(super) switch: bool,
}

impl StepQuery {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        serde_urlencoded::from_str(request.uri().query().unwrap_or_default()).unwrap_or_default()
    }
}

impl LoginState {
    pub(super) fn decode(text: &str) -> Option<Self> {
        let text = Some(text).filter(|text| text.len() <= 2 * STATE_BYTES_MAX)?;
        let form = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
        let state: Self = serde_urlencoded::from_bytes(&form).ok()?;
        // The wildcard `*.example.com` would also match `other.test/.example.com`.
        let is_name = state
            .host
            .parse::<HostName>()
            .is_ok_and(|it| it.as_str() == state.host);
        (is_name && state.browser.len() == SECRET_CHARS).then_some(state)
    }

    pub(super) fn encode(&self) -> String {
        BASE64URL_NOPAD.encode(to_query(self).as_bytes())
    }

    pub(super) fn url_at(&self, login: &LoginUrl) -> String {
        format!("{login}{LOGIN_PATH}?state={}", self.encode())
    }
}

/// Returns the URL at which a site begins a login for `path`.
pub(super) fn start_url(site: &LoginUrl, path: &str, switch: bool) -> String {
    format!(
        "{site}{START_PATH}?{}&switch={switch}",
        to_query(&[("path", path)])
    )
}

pub(super) fn to_query(fields: &impl Serialize) -> String {
    // Only nested values cause an error.
    serde_urlencoded::to_string(fields).unwrap_or_default()
}

/// Returns `path` if it can follow the site's origin in a URL, and is not a step of a login. Otherwise returns `/`.
pub(super) fn own_path(path: &str) -> &str {
    let is_plain = !path.contains(|c: char| c.is_ascii_control() || c == ' ');
    if is_plain && path.starts_with('/') && !path.starts_with(PATH) {
        path
    } else {
        "/"
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_login_state,
    [
        "host=a.test&browser=0123456789012345678901234567890123456789012&path=%2Fa%3Fb&restarts=0&switch=false",
        "host=b.test/.a.test&browser=0123456789012345678901234567890123456789012&path=@b.test&restarts=2&switch=true"
    ],
    |data: &[u8]| {
        if let Some(state) = LoginState::decode(&BASE64URL_NOPAD.encode(data)) {
            let url = format!("{}{}", state.host, own_path(&state.path));
            assert_eq!(
                url.split_once('/').map(|(host, _)| host),
                Some(state.host.as_str())
            );
            assert!(!state.host.contains(['\\', '@', '?', '#', ':']));
            assert!(http::HeaderValue::from_bytes(url.as_bytes()).is_ok());
        }
    }
);
