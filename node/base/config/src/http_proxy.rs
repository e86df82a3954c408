//! The HTTP proxy for outgoing WebSocket connections: `quic.http_proxy`, or `HTTPS_PROXY`.

mod system;

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE64;
use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use mesh_os::host::{PROXY_EXCEPTIONS, PROXY_SETTING};
use mesh_proto::tunnel::{ProxyAddress, mask_password};
use percent_encoding::percent_decode_str;

use super::checker::Checker;
use super::errors::quoted;
use crate::full_key::{FullKey, key};

pub(super) const KEY: &FullKey = &key!(quic.http_proxy);

/// The first of these variables that is not empty applies.
const PROXY_VARIABLES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];
const EXCEPTION_VARIABLES: [&str; 2] = ["NO_PROXY", "no_proxy"];

const PASSWORD_FILE: &str = "?password_file=";
pub(super) const PASSWORD_FILE_BYTES_MAX: u64 = 4096;

/// A web proxy that supports CONNECT. `FromStr` parses `http://[user[:password]@]host:port`. `Display`
/// and `Debug` mask the password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpProxy {
    address: String,
    /// Percent-encoded, as it was written.
    user: Option<String>,
    has_password: bool,
    /// Marked as sensitive, which hides it from `Debug`.
    authorization: Option<HeaderValue>,
    origin: &'static str,
    /// The value of `NO_PROXY`.
    exceptions: String,
}

/// An invalid URL of an HTTP proxy. The text quotes no part of the URL, which may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidHttpProxy {
    /// The scheme is not `http`.
    #[error("only http:// is supported")]
    Scheme,
    /// The host or the port is invalid, or more text follows them.
    #[error("expected http://[user:password@]host:port")]
    Address,
}

impl HttpProxy {
    /// The address as `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The value of the header `Proxy-Authorization`.
    #[must_use]
    pub fn authorization(&self) -> Option<&HeaderValue> {
        self.authorization.as_ref()
    }

    /// The key or the environment variable that names this HTTP proxy.
    #[must_use]
    pub fn origin(&self) -> &str {
        self.origin
    }

    /// Whether connections to this address use the HTTP proxy, because `NO_PROXY` does not match it.
    #[must_use]
    pub fn applies_to(&self, host_and_port: &str) -> bool {
        // `Matcher` applies a star only to host names; curl and Go also apply it to IP addresses.
        if self.exceptions.split(',').any(|entry| entry.trim() == "*") {
            return false;
        }
        let Ok(uri) = format!("https://{host_and_port}").parse::<Uri>() else {
            return true;
        };
        let entries = self.exceptions.split(',').map(str::trim);
        let hosts: Vec<_> = entries
            .filter_map(|entry| excepted_hosts(entry, &uri))
            .collect();
        let matcher = Matcher::builder().https(&self.address).no(hosts.join(","));
        matcher.build_lossy().intercept(&uri).is_some()
    }

    /// Reads the HTTP proxy of an environment. The error is a warning about a variable that is ignored.
    pub(super) fn from_variables(variables: &[(String, String)]) -> Result<Option<Self>, String> {
        let first = |names: &[&'static str]| {
            names.iter().find_map(|wanted| {
                let (_, value) = variables.iter().find(|(name, _)| name == wanted)?;
                Some((*wanted, value.trim())).filter(|(_, value)| !value.is_empty())
            })
        };
        let mut exceptions = first(&EXCEPTION_VARIABLES).unwrap_or_default().1.to_owned();
        let Some((origin, url)) = first(&PROXY_VARIABLES).or_else(|| {
            let further = first(&[PROXY_EXCEPTIONS]).unwrap_or_default().1;
            exceptions += &system::exceptions(further);
            Some((PROXY_SETTING, system::address(first(&[PROXY_SETTING])?.1)?))
        }) else {
            return Ok(None);
        };
        // Other programs accept these variables without a scheme.
        let scheme = if url.contains("://") { "" } else { "http://" };
        let proxy = format!("{scheme}{url}").parse::<Self>();
        Ok(Some(Self {
            origin,
            exceptions,
            ..proxy.map_err(|error| format!("{origin} is ignored: {error}"))?
        }))
    }

    /// Parses the URL at `key`, and reads its password file.
    pub(super) fn read(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<Self> {
        let (url, file) = match text.split_once(PASSWORD_FILE) {
            Some((url, file)) => (url, Some(file)),
            None => (text, None),
        };
        let mut proxy = match url.parse::<Self>() {
            Ok(proxy) => proxy,
            Err(InvalidHttpProxy::Scheme) => {
                let what = format!("{} is not supported", quoted(&mask_password(url)));
                return check.reject(key, what, "write http://host:port");
            }
            Err(InvalidHttpProxy::Address) => {
                return check.reject(
                    key,
                    "is not the URL of an HTTP proxy",
                    "write http://host:port, http://user@host:port?password_file=FILE or \"off\"",
                );
            }
        };
        if url.contains(":***@") {
            check.warn(key, "has the masked password of `mesh config show`: write http://user@host:port?password_file=FILE");
        }
        let Some(file) = file else {
            check.show(key, proxy.to_string());
            return Some(proxy);
        };
        let Some(user) = proxy.user.as_ref().filter(|_| !proxy.has_password) else {
            return check.reject(
                key,
                "password_file needs a user without a password",
                "write http://user@host:port?password_file=FILE",
            );
        };
        let path = check.resolve(key, file);
        let content = check.read_text(key, &path, PASSWORD_FILE_BYTES_MAX)?;
        check.warn_if_readable(key, &path);
        let password = content.trim_end_matches(['\r', '\n']);
        if password.is_empty() || password.contains('\n') {
            let what = format!("{} does not have exactly one line", path.display());
            return check.reject(key, what, "write only the password into it");
        }
        check.check_secret(key, &path, password);
        proxy.authorization = basic_authorization(user, password.bytes());
        let path = std::path::absolute(&path).unwrap_or(path);
        check.show(key, format!("{proxy}{PASSWORD_FILE}{}", path.display()));
        Some(proxy)
    }
}

impl FromStr for HttpProxy {
    type Err = InvalidHttpProxy;

    fn from_str(url: &str) -> Result<Self, InvalidHttpProxy> {
        let (scheme, rest) = url.split_once("://").ok_or(InvalidHttpProxy::Address)?;
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(InvalidHttpProxy::Scheme);
        }
        let (login, host) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let user = (!login.is_empty()).then_some(user);
        let address = format!("http://{host}").parse::<ProxyAddress>().ok();
        let address = address
            .filter(|address| address.url().is_some_and(|url| url.prefix().is_empty()))
            .ok_or(InvalidHttpProxy::Address)?;
        Ok(Self {
            address: address.authority(),
            user: user.map(str::to_owned),
            has_password: !password.is_empty(),
            authorization: user
                .and_then(|user| basic_authorization(user, percent_decode_str(password))),
            origin: KEY,
            exceptions: String::new(),
        })
    }
}

impl fmt::Display for HttpProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = &self.address;
        match &self.user {
            Some(user) if self.has_password => write!(f, "http://{user}:***@{address}"),
            Some(user) => write!(f, "http://{user}@{address}"),
            None => write!(f, "http://{address}"),
        }
    }
}

/// Converts an entry of `NO_PROXY` for [`Matcher`], which lacks Go's forms `host:port` and `*.domain`. Returns `None` if
/// the entry cannot match `uri`.
fn excepted_hosts<'a>(entry: &'a str, uri: &'a Uri) -> Option<&'a str> {
    if entry == system::NAMES_WITHOUT_DOT {
        return uri.host().filter(|host| !host.contains(['.', ':']));
    }
    let hosts = match entry.rsplit_once(':') {
        // An IPv6 address has a port only after brackets.
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (port.parse() == Ok(uri.port_u16()?)).then_some(host)?
        }
        Some(_) | None => entry,
    };
    match hosts.strip_prefix('*') {
        Some(suffix) => {
            let domain = suffix.strip_prefix('.')?;
            (!domain.eq_ignore_ascii_case(uri.host()?)).then_some(suffix)
        }
        None => Some(hosts.trim_matches(['[', ']'])),
    }
}

/// RFC 7617. `user` is percent-encoded.
fn basic_authorization(user: &str, password: impl Iterator<Item = u8>) -> Option<HeaderValue> {
    let login: Vec<u8> = percent_decode_str(user)
        .chain(*b":")
        .chain(password)
        .collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(&login))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    http_proxy_url,
    [
        "http://a:b%40@proxy.test:3128/\n*.b.test:443, [::1], 10.0.0.0/8",
        "HTTP://[::1]\n*"
    ],
    |text: &str| {
        let (url, exceptions) = text.split_once('\n').unwrap_or((text, ""));
        if let Ok(mut proxy) = url.parse::<HttpProxy>() {
            proxy.exceptions = exceptions.to_owned() + &system::exceptions(exceptions);
            std::hint::black_box(system::address(url));
            std::hint::black_box(proxy.applies_to("a.b.test:443"));
            let shown = proxy.to_string().parse::<HttpProxy>();
            assert_eq!(shown.map(|shown| shown.address), Ok(proxy.address));
        }
    }
);
