//! The exchange between `mesh login` and the signer's `service:sso`.
//!
//! A `GET` of [`PATH`] returns a [`ClusterDocument`], or opens a WebSocket. Its binary messages contain the TLS of
//! [`certs::sso`], which carries one request to [`START_PATH`], [`FINISH_PATH`] or [`TEST_PATH`]. An error is an
//! [`ApiError`](super::admin_api::ApiError). Documents with a code or a token do not implement `Debug`.

pub mod web;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use certs::sso::AuthorityPin;
use http::Uri;
use mesh_io::http::web::is_loopback_name;
use mesh_proto::name::{Cluster, NodeName, UserGroup};
use serde::{Deserialize, Serialize};

/// The name of the signer's service.
pub const SERVICE: &str = "sso";

/// The only cause for which the service fails its health check, with the remedy.
pub const CLIENT_REJECTED: &str = "the identity provider rejects the client secret: correct sso.client_secret_file or sso.web_client_secret_file at the signer, whose log names the client";

/// Continues the name of a key whose change has this effect.
pub const RENAMES_PEOPLE: &str = "changes people's names, so deny entries and grants with the old names no longer apply to them: repeat those for the new names, and remove the old ones from grants, sites and `mesh setup ssh`, because others can now get them";

/// The path of the site that leads to it.
pub const PATH: &str = "/.well-known/mesh";

pub const START_PATH: &str = "/start";
pub const FINISH_PATH: &str = "/finish";

/// Tests a login, and issues no certificate.
pub const TEST_PATH: &str = "/test";

/// The path of `service:renew` at which a proxy requests the name for an address.
pub const PERSON_PATH: &str = "/person";

/// Begins the names of people.
pub const PERSON_PREFIX: &str = "sso-";

/// Begins the names of jobs.
pub const JOB_PREFIX: &str = "job-";

/// The largest request or answer, in bytes.
pub const BODY_BYTES_MAX: usize = 128 << 10;

/// The time limit for one connection, which includes the signer's requests to the provider.
pub const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a client needs to verify the signer. A proxy can change it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterDocument {
    pub cluster: Cluster,
    /// The authorities, in PEM.
    pub ca: String,
}

/// The request to [`START_PATH`]. Its answer is a [`BrowserStart`] or a [`DeviceStart`].
#[derive(Debug, Serialize, Deserialize)]
pub struct StartRequest {
    pub device: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BrowserStart {
    /// It may already have a query.
    pub authorization_endpoint: String,
    pub client_id: String,
    /// Separated by spaces.
    pub scope: String,
    pub redirect: Redirect,
    /// Whom to ask if the provider refuses the login.
    #[serde(default)]
    pub contact: Option<String>,
}

/// The provider's answer of RFC 8628, section 3.2.
#[derive(Serialize, Deserialize)]
pub struct DeviceStart {
    /// The verifier of PKCE, which may be empty, a dot, and the provider's code. The client returns it unchanged.
    pub device_code: String,
    pub user_code: String,
    pub verification_uri: String,
    pub verification_uri_complete: Option<String>,
    /// The time between two requests to [`FINISH_PATH`], in seconds.
    pub interval: u64,
    /// In seconds.
    pub expires_in: u64,
}

/// The request to [`FINISH_PATH`]. Its answer is a [`Finished`], or a [`Pending`] with the status 202.
#[derive(Serialize, Deserialize)]
pub struct FinishRequest {
    /// A PKCS #10 request in PEM for any identity. The signer uses only its key.
    pub request: String,
    pub proof: Proof,
    /// A public Ed25519 key in the format of OpenSSH. A signer without an ssh CA ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh_key: Option<String>,
}

/// The request to [`TEST_PATH`]. Its answer is a [`Tested`], or a [`Pending`] with the status 202.
#[derive(Serialize, Deserialize)]
pub struct TestRequest {
    pub proof: Proof,
}

/// The result of the signer's rules for a confirmed account.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tested {
    /// Each claim that the rules use, and its value in JSON unless it is missing. A shortened value ends with `…`.
    pub claims: Vec<(String, Option<String>)>,
    /// The names of the remaining claims, for display.
    pub other_claims: String,
    pub verdict: TestVerdict,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestVerdict {
    Accepted {
        name: NodeName,
        groups: Vec<UserGroup>,
    },
    Refused(String),
}

/// The evidence from which the signer learns who logs in.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    Code {
        code: String,
        /// The verifier of PKCE (RFC 7636).
        verifier: String,
        nonce: String,
        /// The port on which the client has received the code.
        port: u16,
    },
    DeviceCode(String),
    /// The token of a job's platform.
    Token(String),
}

/// The person has not yet confirmed a login without a browser.
#[derive(Debug, Serialize, Deserialize)]
pub struct Pending {
    /// The client must add five seconds to its interval.
    pub slow_down: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Finished {
    /// The certificate and its intermediates, in PEM.
    pub certificate: String,
    /// The authorities, in PEM.
    pub ca: String,
    pub proxies: Vec<String>,
    /// The certificate of [`FinishRequest::ssh_key`], in the format of OpenSSH.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh_certificate: Option<String>,
}

/// The host and the port of the redirect address. Its text is `127.0.0.1:PORT` or `localhost:PORT`, and the client
/// listens on 127.0.0.1 for both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    pub localhost: bool,
    pub port: u16,
}

impl Redirect {
    /// The port is fixed, because some providers compare it.
    pub const DEFAULT: Self = Self {
        localhost: false,
        port: 7446,
    };

    /// The address that the provider must know.
    pub fn address(self, issuer: &AuthorityPin) -> String {
        format!("http://{self}{}", issuer.redirect_path())
    }
}

impl fmt::Display for Redirect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = if self.localhost {
            "localhost"
        } else {
            "127.0.0.1"
        };
        write!(f, "{host}:{}", self.port)
    }
}

impl FromStr for Redirect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text
            .split_once(':')
            .map(|(host, port)| (host, port.parse()))
        {
            Some((host @ ("127.0.0.1" | "localhost"), Ok(port @ 1024..))) => Ok(Self {
                localhost: host == "localhost",
                port,
            }),
            _ => Err("write 127.0.0.1:PORT or localhost:PORT, with a port from 1024".into()),
        }
    }
}

/// Parses an address of a provider. It must use `https`, or `http` on loopback, and have no user.
///
/// It may have no character that a shell expands in double quotes, because WSL opens a browser through PowerShell.
pub fn secure_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let authority = url.authority()?;
    let has_port = authority.as_str().len() > authority.host().len();
    let is_secure = match url.scheme_str()? {
        "https" => true,
        "http" => is_loopback_name(authority.host()),
        _ => false,
    };
    let is_allowed =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~:/?#[]@&=%+,*".contains(&byte);
    let is_plain = text.bytes().all(is_allowed)
        && !authority.host().is_empty()
        && !authority.as_str().contains('@')
        && has_port == authority.port().is_some();
    (is_secure && is_plain).then_some(url)
}

/// Whether this `error` of a provider reports its own failure, and no refusal (RFC 6749, section 4.1.2.1).
pub fn is_temporary_error(code: &str) -> bool {
    matches!(code, "temporarily_unavailable" | "server_error")
}

/// The value of `prompt` with which a provider lets the person choose another account.
pub fn switch_prompt(authorization_endpoint: &str) -> &'static str {
    // Google lacks the second value, and many others reject the first.
    if authorization_endpoint.starts_with("https://accounts.google.com/") {
        "select_account"
    } else {
        "login"
    }
}

/// Whether a pattern of principals, such as `user:*`, can match the name of a person or a job.
pub fn can_match_logins(pattern: &str) -> bool {
    let Some(name) = pattern.strip_prefix("user:") else {
        return false;
    };
    let before_star = name.split_once('*').map(|(before, _)| before);
    [PERSON_PREFIX, JOB_PREFIX].iter().any(|prefix| {
        name.starts_with(prefix) || before_star.is_some_and(|before| prefix.starts_with(before))
    })
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sso_address,
    [
        "https://id.test:8443/a?b=c",
        "http://[::1]/",
        "localhost:7446"
    ],
    |text: &str| {
        if secure_url(text).is_some() {
            assert!(
                text.get(..4)
                    .is_some_and(|start| start.eq_ignore_ascii_case("http"))
            );
        }
        if let Ok(redirect) = text.parse::<Redirect>() {
            assert_eq!(redirect.to_string().parse(), Ok(redirect));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_logins_by_their_beginning() {
        for name in ["*", "*-admin", "s*", "sso-alice", "sso-a*", "job*"] {
            assert!(can_match_logins(&format!("user:{name}")), "{name}");
        }
        for pattern in ["user:sso", "user:dev-*", "user:ssox*", "agent:*"] {
            assert!(!can_match_logins(pattern), "{pattern}");
        }
    }

    #[test]
    fn only_https_and_loopback_are_secure() {
        for (url, is_secure) in [
            ("https://id.example.com/auth?tenant=1", true),
            ("http://127.0.0.1:8123/auth", true),
            ("http://[::1]/", true),
            ("http://localhost:1", true),
            ("http://id.example.com/", false),
            ("http://127.0.0.1.example.com/", false),
            ("http://127.0.0.1@example.com/", false),
            ("https://id.example.com@evil.test/", false),
            ("https://id.example.com:port/", false),
            ("https://id.example.com/\u{202e}", false),
            ("https://id.example.com/#\x1b[2J", false),
            ("https://id.example.com/$(calc)", false),
            ("https://id.example.com/`n'\";", false),
            ("file:///etc/passwd", false),
            ("--help", false),
            ("/auth", false),
        ] {
            assert_eq!(secure_url(url).is_some(), is_secure, "{url}");
        }
    }
}
