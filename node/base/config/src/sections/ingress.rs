//! `[[ingress]]`: the keys that listeners of all kinds have.

use std::marker::PhantomData;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::Arc;

use mesh_proto::remedy::Remedy;
use mesh_proto::target::{HostName, without_brackets};
use serde_json::json;

use super::acme::AcmeSettings;
use super::auth::IngressAuth;
use super::auth::files::AuthFile;
use super::auth::table::{AuthMethod, IngressAuthSection, auth_forms};
use super::clients::{ClientNetworks, allow_from, deny_from, warn_if_all_denied};
use super::ingress_gateway::use_connect;
use super::ingress_kind::{KindKeys, KindSection, KindSpec};
use super::ingress_port::{permit_udp, read_port_count};
use super::ingress_spec::IngressProtocol;
use super::ingress_tls::{self, IngressCertificate, TlsEntry};
use super::listeners::listen_range;
use super::site::SITES_MAX;
use crate::checker::Checker;
use crate::declare::{Section, settings};
use crate::errors::quoted;
use crate::full_key::{Declared, FullKey, Table, key};
use crate::key::Key;
use crate::values::{GIB, KIB, flag, integer, is_loopback, size, string, table};

const NO_SOCKS_CERTIFICATES: &str =
    "cannot work for kind \"socks5\": SOCKS clients present no certificate";

settings! {
    /// A listener for users on a proxy.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct IngressConfig from ListenerSection;

    required {
        /// The address to listen on.
        ///
        /// In a file, the kinds `tcp` and `udp` also accept a range, as in `0.0.0.0:50000-50100`.
        listen: SocketAddr => listen_range().example(r#""127.0.0.1:8123""#).live(),
    }
    optional {
        /// The `Host` names or IP addresses that are served.
        ///
        /// Only for `http`. On a loopback address, the loopback names are served too. On another address,
        /// an empty list serves every name.
        hosts: Vec<String> = Vec::new() => string("host", parse_host)
            .shown(String::clone)
            .list()
            .at_most(256, "leave hosts out to serve any name")
            .kinds(&["http"])
            .live(),
        /// The most connections of users at one time; further ones wait in a queue.
        ///
        /// It applies to all ports of a range together. For `udp` it counts flows, and packets that would begin
        /// further ones are dropped.
        connections_max: u32 = 4096 => integer(1..=1_000_000).live_for_new_connections(),
        /// The bandwidth in each direction, for all clients together.
        ///
        /// Not for `udp`.
        bytes_per_second: Option<u64> = None =>
            size::<u64>(64 * KIB..=100 * GIB).optional().example(r#""10MiB""#).live_for_new_connections(),
        /// Accept every client; required without `auth` on an address that other hosts can reach.
        open: bool = false => flag().live(),
    }
    other_keys {
        /// The certificate for TLS; without it, the ingress is plain.
        ///
        /// With TLS, `http` and `sites` also speak HTTP/2. Only `sites` accepts a list: the server name (SNI)
        /// selects the certificate, and other names get the first one. Not for `udp`.
        tls: Vec<TlsEntry> => table()
            .and_then(ingress_tls::load)
            .one_or_more(SITES_MAX, "use certificates with several names")
            .or(Vec::new())
            .live(),
        /// The authentication of users: `tokens_file`, `client_ca`, `users` or `forward_auth`.
        ///
        /// Not for `udp`.
        auth: Option<IngressAuthSection> => table().optional().live(),
        /// The networks whose clients are admitted.
        ///
        /// It does not replace `auth` or `open`, and does not apply to nodes that use the port. An empty list admits no client.
        allow_from: ClientNetworks => allow_from().live(),
        /// The networks whose clients are refused, even if they are in `allow_from`.
        deny_from: ClientNetworks => deny_from().live(),
    }
    other_fields {
        /// What the ingress serves.
        protocol: IngressProtocol,
    }
    default_fields {
        /// The authentication of users. With a method that the kind or the lack of TLS makes impossible, the ingress
        /// accepts no client.
        auth: IngressAuth = IngressAuth::Open,
        /// The networks whose clients are admitted.
        allow_from: ClientNetworks = ClientNetworks::default(),
        /// The networks whose clients are refused.
        deny_from: ClientNetworks = ClientNetworks::empty(),
        /// The keys that only some kinds have. Those of other kinds have their defaults.
        kind_keys: KindKeys = KindKeys::default(),
        /// The certificates from files. The first one serves the names that no other covers.
        certificates: Vec<Arc<IngressCertificate>> = Vec::new(),
        /// The source of the certificates for all other sites.
        acme: Option<AcmeSettings> = None,
        /// Whether it presents the proxy's current certificate, in place of `certificates`.
        has_proxy_certificate: bool = false,
        /// The number of ports from `listen` on. It exceeds 1 only for the kinds `tcp` and `udp`.
        port_count: u16 = 1,
        /// The IP address that this proxy binds for a shared ingress, in place of that of `listen`.
        socket_ip: Option<IpAddr> = None,
    }
}

/// All keys of an ingress: those of its listener and those of its kind.
pub(crate) struct IngressSection {
    pub(super) kind: Option<&'static KindSpec>,
    pub(super) listener: ListenerSection,
}

impl Table for IngressSection {
    type Section = ListenerSection;
}

/// Lets `key!` find the keys of both sections.
impl Deref for Declared<ListenerSection> {
    type Target = Declared<KindSection>;

    fn deref(&self) -> &Self::Target {
        &Declared(PhantomData)
    }
}

impl Section for IngressSection {
    fn keys() -> Vec<Key> {
        // `kind` comes first, and the keys of single kinds last.
        let mut keys = KindSection::keys();
        keys.splice(1..1, ListenerSection::keys());
        keys
    }

    fn read(check: &mut Checker<'_>, table: &FullKey) -> Self {
        Self {
            kind: KindSection::kind().read(check, table),
            listener: ListenerSection::read(check, table),
        }
    }
}

impl IngressSection {
    pub(super) fn validate(
        mut self,
        check: &mut Checker<'_>,
        table: &FullKey,
    ) -> Option<IngressConfig> {
        let auth = match self.listener.auth.take()? {
            _ if self.kind.is_some_and(|kind| kind.name == "udp") => {
                permit_udp(check, table, &self.listener)
            }
            Some(auth) => self.load_auth(check, table, auth),
            None => self.permit_open(check, table),
        };
        let kind = self.kind?;
        let tls_key = key!(table as ingress, tls);
        if !kind.has_sites && check.written(&tls_key).is_some_and(|tls| tls.is_array()) {
            let what = "is a list, which only kind \"sites\" accepts";
            check.error(
                &tls_key,
                what,
                Remedy::from("write one certificate, ")
                    .entry("tls", json!({ "cert": "…", "key": "…" })),
            );
        }
        let port_count = read_port_count(check, table, kind);
        let protocol = kind.read_keys(check, table);
        if protocol == Some(IngressProtocol::Sites { redirect: true }) && !self.is_plain() {
            check.error(
                &key!(table as ingress, redirect),
                "cannot be used with tls",
                "use it on the ingress for port 80",
            );
        }
        let kind_keys = KindKeys::read(check, table);
        let (certificates, acme) = ingress_tls::split(check, &tls_key, self.listener.tls.take()?)?;
        let (auth, kind_keys) = (auth?, kind_keys?);
        if kind_keys.public_url.is_some() && auth != IngressAuth::Users {
            check.warn(
                &key!(table as ingress, public_url),
                Remedy::from("has no effect without ").entry("auth", json!({ "users": true })),
            );
        }
        warn_if_all_denied(
            check,
            table,
            self.listener.allow_from.as_ref()?,
            self.listener.deny_from.as_ref()?,
        );
        Some(IngressConfig {
            has_proxy_certificate: auth == IngressAuth::Users
                && certificates.is_empty()
                && acme.is_none(),
            kind_keys,
            port_count: port_count?,
            certificates,
            acme,
            auth,
            allow_from: self.listener.allow_from.take()?,
            deny_from: self.listener.deny_from.take()?,
            ..self.listener.build(protocol?)?
        })
    }

    /// Requires `open` for an ingress without `auth` that other hosts can reach.
    pub(super) fn permit_open(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
    ) -> Option<IngressAuth> {
        let Some(listen) = self.exposed_address() else {
            return Some(IngressAuth::Open);
        };
        if !self.listener.open? {
            if self.kind.is_some_and(|kind| kind.has_sites) {
                // Each site then needs `auth` or `open` of its own.
                return Some(IngressAuth::Open);
            }
            let forms = match self.kind {
                Some(kind) if !kind.carries_tokens => Remedy::default()
                    .entry("auth", json!({ "client_ca": "…" }))
                    .then(" with tls"),
                Some(_) if self.is_socks5() => {
                    Remedy::default().entry("auth", json!({ "tokens_file": "…" }))
                }
                Some(_) | None => auth_forms(),
            };
            return check.reject(
                &key!(table as ingress, listen),
                format!("{listen} can be reached from other hosts, and has no authentication"),
                Remedy::from("add ")
                    .then(forms)
                    .then(", or ")
                    .entry("open", true)
                    .then(" to accept every client"),
            );
        }
        if self.is_plain() && !self.listener.allow_from.as_ref()?.is_restricted() {
            let missing = if self.is_socks5() {
                "allow_from or auth"
            } else {
                "auth and tls"
            };
            check.warn(
                &key!(table as ingress, open),
                format!(
                    "every client that reaches {listen} may use it, and in the clear: \
                     add {missing} unless that is intended"
                ),
            );
        }
        Some(IngressAuth::Open)
    }

    fn load_auth(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
        auth: IngressAuthSection,
    ) -> Option<IngressAuth> {
        match auth.into_method(check, table, self.listener.open?)? {
            AuthMethod::Users if self.is_socks5() => check.reject(
                &key!(table as ingress, auth.users),
                NO_SOCKS_CERTIFICATES,
                use_connect(),
            ),
            AuthMethod::Users if self.kind?.has_sites && self.is_plain() => {
                let what = "needs tls: the proxy's own certificate covers no site";
                check.reject(
                    &key!(table as ingress, auth.users),
                    what,
                    Remedy::from("add ").entry("tls", json!({ "cert": "…", "key": "…" })),
                )
            }
            AuthMethod::Users => Some(IngressAuth::Users),
            AuthMethod::Login(_) if self.kind?.is_gateway() => {
                let what = format!(
                    "cannot work for kind {:?}: its clients cannot follow a login",
                    self.kind?.name
                );
                check.reject(
                    &key!(table as ingress, auth.forward_auth),
                    what,
                    "use tokens_file",
                )
            }
            AuthMethod::File(AuthFile::ClientCa(_)) if self.is_socks5() => check.reject(
                &key!(table as ingress, auth.client_ca),
                NO_SOCKS_CERTIFICATES,
                use_connect(),
            ),
            AuthMethod::Login(login) => {
                let key = key!(table as ingress, auth.forward_auth);
                if let Some(KindSpec { name, .. }) = self.kind.filter(|kind| !kind.carries_tokens) {
                    let what = format!("cannot work for kind {name:?}: it needs HTTP requests");
                    return check.reject(
                        &key,
                        what,
                        Remedy::from("use client_ca with tls, or ").entry("open", true),
                    );
                }
                if let Some(listen) = self.exposed_address()
                    && self.is_plain()
                {
                    check.warn(
                        &key,
                        format!("logins cross the network to {listen} in the clear: add tls"),
                    );
                }
                Some(IngressAuth::Login(login))
            }
            AuthMethod::File(file @ AuthFile::Tokens(_)) => {
                let key = key!(table as ingress, auth.tokens_file);
                if let Some(KindSpec { name, .. }) = self.kind.filter(|kind| !kind.carries_tokens) {
                    let what =
                        format!("cannot work for kind {name:?}: a raw port carries no token");
                    return check.reject(
                        &key,
                        what,
                        Remedy::from("use client_ca with tls, or ").entry("open", true),
                    );
                }
                let tokens = file.load(check, table)?;
                if let Some(listen) = self.exposed_address()
                    && self.is_plain()
                {
                    let remedy = if self.is_socks5() {
                        use_connect()
                    } else {
                        "add tls".into()
                    };
                    check.warn(
                        &key,
                        Remedy::from(format!(
                            "tokens cross the network to {listen} in the clear: "
                        ))
                        .then(remedy),
                    );
                }
                Some(tokens)
            }
            AuthMethod::File(file @ AuthFile::ClientCa(_)) => {
                let key = key!(table as ingress, auth.client_ca);
                let auth = file.load(check, table);
                if self.is_plain() {
                    let what =
                        "needs tls: a client presents its certificate during the TLS handshake";
                    return check.reject(
                        &key,
                        what,
                        Remedy::from("add ").entry("tls", json!({ "cert": "…", "key": "…" })),
                    );
                }
                auth
            }
        }
    }

    /// The address, if other hosts can reach it.
    fn exposed_address(&self) -> Option<SocketAddr> {
        self.listener.listen.filter(|listen| !is_loopback(*listen))
    }

    fn is_socks5(&self) -> bool {
        self.kind.is_some_and(|kind| kind.name == "socks5")
    }

    fn is_plain(&self) -> bool {
        self.listener.tls.as_ref().is_some_and(Vec::is_empty)
    }
}

/// Returns a host name in lower case, or an IP address without brackets.
fn parse_host(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    if let Ok(address) = without_brackets(text).parse::<IpAddr>() {
        Some(address.to_string())
    } else if let Ok(name) = text.parse::<HostName>() {
        Some(name.to_string())
    } else {
        let remedy = "write a DNS name or an IP address without a port, as in \"mesh.example.com\"";
        check.reject(key, format!("{} is not a host name", quoted(text)), remedy)
    }
}
