//! The address of a login by single sign-on: `HOST[:PORT]` for HTTPS, or a URL.

use std::fmt;
use std::str::FromStr;

use http::uri::Authority;
use mesh_api::sso::PATH;
use mesh_proto::name::Cluster;
use rustls_pki_types::ServerName;

/// A name with one of these extensions is a mistyped file. None is a top-level domain.
const FILE_EXTENSIONS: [&str; 8] = ["join", "pem", "key", "crt", "txt", "toml", "json", "bak"];

/// Its text is canonical, and has the scheme.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoginAddress {
    pub(super) is_https: bool,
    /// In lower case; an IPv6 address has brackets.
    host: String,
    /// `None` for the default of the scheme.
    port: Option<u16>,
}

impl LoginAddress {
    /// The URL of the site that leads to the signer.
    pub(super) fn url(&self) -> String {
        format!("{self}{PATH}")
    }

    fn host(&self) -> &str {
        &self.host
    }

    /// Whether the host is the cluster's domain, or a name below it.
    pub(super) fn is_within(&self, cluster: &Cluster) -> bool {
        let below = self.host.strip_suffix(cluster.as_str());
        matches!(
            ServerName::try_from(self.host()),
            Ok(ServerName::DnsName(_))
        ) && below.is_some_and(|below| below.is_empty() || below.ends_with('.'))
    }
}

impl fmt::Display for LoginAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl FromStr for LoginAddress {
    /// It quotes no part of the text, which may contain a password.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str =
            "write HOST[:PORT], as proxy.example.com, or an https:// URL without a path";
        let text = text.trim().to_ascii_lowercase();
        let (is_https, default_port, rest) = match text.split_once("://") {
            None => (true, 443, &*text),
            Some(("https", rest)) => (true, 443, rest),
            Some(("http", rest)) => (false, 80, rest),
            Some(_) => return Err(FORM),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let rest = rest.strip_suffix(PATH).unwrap_or(rest);
        let authority: Authority = rest.parse().map_err(|_| FORM)?;
        let (host, port) = (authority.host(), authority.port_u16());
        let is_host = match host.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
            Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => ServerName::try_from(host).is_ok(),
        };
        let written = port.map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        if !is_host || written != rest || port == Some(0) {
            return Err(FORM);
        }
        Ok(Self {
            is_https,
            host: host.to_owned(),
            port: port.filter(|port| *port != default_port),
        })
    }
}

/// Whether an argument that names no existing file is meant as an address.
pub(super) fn resembles_address(text: &str) -> bool {
    let extension = text.rsplit_once('.').map(|(_, extension)| extension);
    let is_host = (text.contains(['.', ':']) || text == "localhost")
        && !text.starts_with('.')
        && !text.trim_end_matches('/').contains(['/', '\\'])
        && !extension.is_some_and(|extension| FILE_EXTENSIONS.contains(&extension));
    is_host || text.contains("://")
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    login_address,
    [
        "Proxy.example.com:8443",
        "http://[::1]:80/.well-known/mesh/"
    ],
    |text: &str| {
        resembles_address(text);
        if let Ok(address) = text.parse::<LoginAddress>() {
            let url = address.url().parse::<http::Uri>();
            assert!(url.is_ok_and(|url| url.host() == Some(address.host()) && url.path() == PATH));
            assert_eq!(address.to_string().parse(), Ok(address));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_have_one_text() {
        for (text, expected) in [
            ("Proxy.Example.com", Some("https://proxy.example.com")),
            ("proxy.example.com:443/", Some("https://proxy.example.com")),
            ("https://a.test/.well-known/mesh", Some("https://a.test")),
            ("http://[::1]:443", Some("http://[::1]:443")),
            ("192.0.2.1:8443", Some("https://192.0.2.1:8443")),
            ("a.test:", None),
            ("a.test:0", None),
            ("a.test:65536", None),
            ("a.test/login", None),
            ("a.test?b", None),
            ("https://a.test@b.test", None),
            ("wss://a.test", None),
            ("", None),
        ] {
            let parsed = text.parse::<LoginAddress>().ok();
            assert_eq!(
                parsed.map(|it| it.to_string()).as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn only_whole_labels_are_within_a_domain() {
        let cluster = "example.com".parse().unwrap();
        for (host, expected) in [
            ("example.com", true),
            ("a.b.example.com:8443", true),
            ("badexample.com", false),
            ("example.com.evil.test", false),
        ] {
            let address: LoginAddress = host.parse().unwrap();
            assert_eq!(address.is_within(&cluster), expected, "{host}");
        }
    }

    #[test]
    fn mistyped_files_are_no_addresses() {
        for file in [
            "alice.join",
            "alice.pem",
            "alice",
            "-",
            ".",
            "./a.com",
            "keys/a.b",
            r"C:\keys\alice",
        ] {
            assert!(!resembles_address(file), "{file}");
        }
        for address in [
            "a.example.com",
            "a.com/",
            "proxy:8443",
            "localhost",
            "ftp://a/b.join",
        ] {
            assert!(resembles_address(address), "{address}");
        }
    }
}
