//! The server that `mesh share` publishes, and the host names that it may expect.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::uri::Authority;
use mesh_io::http::rewrite::UrlParts;
use mesh_proto::target::Target;
use mesh_share::LOCAL_HOST;

const REMEDY: &str = "write a port from 1 to 65535 or a URL, as in 3000, localhost:3000, [::1]:3000 or https://localhost:5001";

#[derive(Debug, Clone)]
pub(super) struct SharedServer {
    pub(super) target: Target,
    pub(super) port: u16,
    pub(super) has_tls: bool,
    /// The end of the line with a URL. Scripts read its first words.
    pub(super) description: String,
}

impl SharedServer {
    /// Parses `PORT`, `HOST:PORT` or a URL without a path.
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let url = UrlParts::parse(text).filter(|url| !url.scheme.is_empty());
        let has_tls = url.is_some_and(|url| url.scheme.eq_ignore_ascii_case("https"));
        let has_host = text.contains(':');
        let target = match url {
            Some(url) if !matches!(url.rest, "" | "/") => {
                return Err(
                    "a share publishes the whole server: remove the path here, and append it to the public URL",
                );
            }
            Some(url) => Target::default_port(url.authority, if has_tls { 443 } else { 80 }),
            None if has_host => text.parse(),
            None => format!("{LOCAL_HOST}:{text}").parse(),
        };
        let mut target = target.map_err(|_| REMEDY)?;
        let port = target.port().ok_or(REMEDY)?;
        let description = if has_tls {
            format!("https://{target} until Ctrl-C")
        } else if has_host {
            format!("{target} until Ctrl-C")
        } else {
            format!("127.0.0.1:{port} until Ctrl-C (or to [::1]:{port})")
        };
        // Servers print 0.0.0.0 as their address. The kernel would dial loopback too, but the rule would cause a warning.
        if let Target::Address(address) = &mut target
            && address.ip().is_unspecified()
        {
            address.set_ip(if address.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        Ok(Self {
            target,
            port,
            has_tls,
            description,
        })
    }

    /// Returns the host for the TLS handshake. Servers such as Apache reject a `Host` that differs from it.
    pub(super) fn tls_host(&self, target_host: Option<&Authority>) -> String {
        target_host.map_or_else(|| self.target.to_string(), Authority::to_string)
    }

    /// Returns the note for a server that was named by another host name than `localhost`. If that name selects one of
    /// its virtual hosts, visitors get the default one instead, and no status shows that.
    pub(super) fn virtual_host_note(&self) -> Option<String> {
        let host = self.own_name()?;
        Some(format!(
            "note: the server receives the public host name, and not {host}; \
             if it shows another site because of that, run this command with `--target-host {host}`"
        ))
    }

    /// Returns `HOST:PORT`, if the host is a name other than `localhost`.
    fn own_name(&self) -> Option<String> {
        let is_named =
            matches!(&self.target, Target::Host { host, .. } if host.as_str() != LOCAL_HOST);
        is_named.then(|| self.target.to_string())
    }

    /// Returns the warning for a status with which servers reject a host name, unless its remedy is already in use.
    pub(super) fn host_hint(
        &self,
        status: u16,
        is_first: bool,
        target_host: Option<&Authority>,
    ) -> Option<String> {
        // Applications use 400 and 403 for other purposes too. An MCP server checks the host only at its own path.
        if !matches!((status, is_first), (400 | 403, true) | (421, _)) {
            return None;
        }
        let Self { target, port, .. } = self;
        let is_loopback = matches!(target, Target::Address(address) if address.ip().is_loopback());
        // The certificate of another machine is not valid for `localhost`.
        let host = if self.own_name().is_some() || (self.has_tls && !is_loopback) {
            target.to_string()
        } else {
            format!("{LOCAL_HOST}:{port}")
        };
        if target_host.is_some_and(|used| *used == *host.as_str()) {
            return None;
        }
        let mut hint = format!(
            "warning: the server answered {status}, and may reject the host name: \
             run this command with `--target-host {host}`, or allow the name in the server's settings"
        );
        // This is how nginx, Apache and Go answer plain HTTP at an HTTPS port.
        if status == 400 && !self.has_tls {
            hint += &format!("; if it expects HTTPS, share https://{target}");
        }
        Some(hint)
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    share_server,
    ["3000", "https://[::1]:5001/", "http://app.test"],
    |text: &str| {
        if let Ok(server) = SharedServer::parse(text) {
            // The target becomes part of a TOML string.
            assert!(server.port != 0 && !server.target.to_string().contains(['"', '\\', '/', '@']));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_can_select_a_virtual_host() {
        for (text, has_note) in [
            ("shop.test:8080", true),
            ("https://shop.test:8080", true),
            ("8080", false),
            ("localhost:8080", false),
            ("192.0.2.1:8080", false),
        ] {
            let note = SharedServer::parse(text).unwrap().virtual_host_note();
            let names_option = note.map(|note| note.contains("`--target-host shop.test:8080`"));
            assert_eq!(names_option, has_note.then_some(true), "{text}");
        }
    }

    #[test]
    fn urls_have_default_ports_and_a_suitable_hint() {
        for (text, target, host) in [
            ("http://app.test/", "app.test:80", "app.test:80"),
            ("192.0.2.1:3000", "192.0.2.1:3000", "localhost:3000"),
            ("HTTPS://app.test", "app.test:443", "app.test:443"),
            ("https://[::]:5001", "[::1]:5001", "localhost:5001"),
        ] {
            let server = SharedServer::parse(text).unwrap();
            assert_eq!(server.target.to_string(), target);
            let hint = server.host_hint(403, true, None).unwrap();
            assert!(hint.contains(&format!("`--target-host {host}`")), "{hint}");
            assert_eq!(
                server.host_hint(403, true, Some(&Authority::from_static(host))),
                None
            );
        }
    }
}
