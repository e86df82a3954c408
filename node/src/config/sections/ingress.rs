//! `[[ingress]]`: the keys that listeners of all kinds have.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use mesh_proto::target::HostName;

use super::auth::{IngressAuth, load_tokens};
use super::ingress_kind::{IngressKind, KindSection, KindSpec};
use super::ingress_tls::{self, IngressTls, load_certificates};
use crate::config::checker::Checker;
use crate::config::declare::{Section, section, settings};
use crate::config::errors::quoted;
use crate::config::key::{Effect, Key, full_key};
use crate::config::reload::Reloaded;
use crate::config::values::{boolean, integer, is_loopback, listen_address, path, string, table};

const AUTH_FORMS: &str = "auth = { tokens_file = \"…\" } or auth = { client_ca = \"…\" }";

settings! {
    /// A listener for users on a proxy.
    #[derive(Debug, Clone)]
    pub struct IngressConfig from ListenerSection;

    required {
        /// The TCP address.
        listen: SocketAddr => listen_address().example(r#""127.0.0.1:8123""#).live(),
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
            .live(),
        /// The most connections of users at one time; further ones wait in the kernel's queue.
        connections_max: u32 = 4096 => integer(1..=1_000_000),
    }
    other_keys {
        /// Accept every client; required without `auth` on an address that other hosts can reach.
        open: bool => boolean().or(false).shown(|open| open.then_some(true)),
        /// The certificate for TLS; without it, the ingress is plain.
        ///
        /// With TLS, an `http` ingress also speaks HTTP/2.
        tls: Option<IngressTls> => table().and_then(ingress_tls::load).optional(),
        /// The authentication of users: either `tokens_file` or `client_ca`.
        auth: Option<IngressAuthSection> => table().optional(),
    }
    other_fields {
        /// The certificate for TLS; without one, the ingress is plain.
        tls: Option<IngressTls>,
        /// The authentication of users.
        auth: IngressAuth,
        /// The protocol.
        kind: IngressKind,
    }
}

section! {
    IngressAuthSection {
        /// A file with lines `name:token`; only for `http`.
        tokens_file: Option<PathBuf> => path().optional().live(),
        /// The authorities of client certificates; needs `tls`.
        client_ca: Option<PathBuf> => path().optional().live_for_new_connections(),
    }
}

impl IngressConfig {
    /// Configures a plain ingress at `listen` without authentication, for embedding and tests: set
    /// `auth` before listening on an address that other hosts can reach.
    #[must_use]
    pub fn new(listen: SocketAddr, kind: IngressKind) -> Self {
        Self::with_defaults(listen, None, IngressAuth::Open, kind)
    }

    fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        // A certificate can be renewed, but TLS cannot be enabled or disabled.
        let effect = match (&self.tls, &new.tls) {
            (Some(_), Some(_)) => Effect::NewConnections,
            _ => Effect::Restart,
        };
        report.compare(full_key(table, "tls"), effect, &self.tls, &mut new.tls);
        self.auth.reload(&mut new.auth, table, report);
        self.reload_keys(new, table, report);
        self.kind.reload(&mut new.kind, table, report);
    }
}

/// All keys of an ingress: those of its listener and those of its kind.
pub(in crate::config) struct IngressSection {
    kind: Option<&'static KindSpec>,
    listener: ListenerSection,
}

impl Section for IngressSection {
    fn keys() -> Vec<Key> {
        // `kind` comes first, and the keys of single kinds last.
        let mut keys = KindSection::keys();
        keys.splice(1..1, ListenerSection::keys());
        keys
    }

    fn read(check: &mut Checker<'_>, table: &str) -> Self {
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
        table: &str,
    ) -> Option<IngressConfig> {
        let auth = match self.listener.auth.take()? {
            Some(auth) => self.load_auth(check, table, auth),
            None => self.permit_open(check, table),
        };
        let kind = self.kind?.read_keys(check, table)?;
        let tls = self.listener.tls.take()?;
        self.listener.build(tls, auth?, kind)
    }

    /// Requires `open` for an ingress without `auth` that other hosts can reach.
    fn permit_open(&self, check: &mut Checker<'_>, table: &str) -> Option<IngressAuth> {
        let Some(listen) = self.exposed_address() else {
            return Some(IngressAuth::Open);
        };
        if !self.listener.open? {
            let forms = match self.kind {
                Some(kind) if !kind.carries_tokens => "auth = { client_ca = \"…\" } with tls",
                Some(_) | None => AUTH_FORMS,
            };
            return check.reject(
                &full_key(table, "listen"),
                format!("{listen} can be reached from other hosts, and has no authentication"),
                format!("add {forms}, or open = true to accept every client"),
            );
        }
        if self.is_plain() {
            check.warn(&full_key(table, "open"), &format!("every client that reaches {listen} may use it, and in the clear: add auth and tls unless that is intended"));
        }
        Some(IngressAuth::Open)
    }

    fn load_auth(
        &self,
        check: &mut Checker<'_>,
        table: &str,
        auth: IngressAuthSection,
    ) -> Option<IngressAuth> {
        let key = |name: &str| format!("{table}.{name}");
        if self.listener.open? {
            return check.reject(&key("open"), "contradicts auth", "remove one of the two");
        }
        match (auth.tokens_file?, auth.client_ca?) {
            (Some(_), Some(_)) => {
                let what = "names both tokens_file and client_ca";
                check.reject(&key("auth"), what, "remove one of the two")
            }
            (None, None) => check.missing(&key("auth.tokens_file"), &format!("write {AUTH_FORMS}")),
            (Some(path), None) => {
                let key = key("auth.tokens_file");
                if let Some(KindSpec { name, .. }) = self.kind.filter(|kind| !kind.carries_tokens) {
                    let what =
                        format!("cannot work for kind {name:?}: a raw port carries no token");
                    return check.reject(&key, what, "use client_ca with tls, or open = true");
                }
                let tokens = load_tokens(check, &key, &path)?;
                if let Some(listen) = self.exposed_address()
                    && self.is_plain()
                {
                    check.warn(
                        &key,
                        &format!("tokens cross the network to {listen} in the clear: add tls"),
                    );
                }
                Some(tokens)
            }
            (None, Some(path)) => {
                let key = key("auth.client_ca");
                let authorities = load_certificates(check, &key, &path);
                if self.is_plain() {
                    let what =
                        "needs tls: a client presents its certificate during the TLS handshake";
                    return check.reject(&key, what, "add tls = { cert = \"…\", key = \"…\" }");
                }
                authorities.map(IngressAuth::ClientCa)
            }
        }
    }

    /// The address, if other hosts can reach it.
    fn exposed_address(&self) -> Option<SocketAddr> {
        self.listener.listen.filter(|listen| !is_loopback(*listen))
    }

    fn is_plain(&self) -> bool {
        self.listener.tls == Some(None)
    }
}

/// Adds, changes and removes ingresses, which are identified by their address. A change between a
/// specific address and all addresses on the same port needs a restart, because the port is free only
/// after the previous listener is closed.
pub(super) fn reload(running: &[IngressConfig], new: &mut [IngressConfig], report: &mut Reloaded) {
    let mut unmatched: Vec<&IngressConfig> = running.iter().collect();
    let mut take = |matches: &dyn Fn(SocketAddr) -> bool| {
        let index = unmatched.iter().position(|old| matches(old.listen))?;
        Some(unmatched.remove(index))
    };
    let same: Vec<_> = new
        .iter()
        .map(|new| take(&|listen| listen == new.listen))
        .collect();
    for (index, (new, same)) in new.iter_mut().zip(same).enumerate() {
        let table = format!("ingress[{index}]");
        if let Some(running) = same {
            running.reload(new, &table, report);
        } else if let Some(running) = take(&|listen| share_a_port(listen, new.listen)) {
            report.needs_restart.push(full_key(&table, "listen"));
            new.clone_from(running);
        } else {
            report.changed.push(table);
        }
    }
    for IngressConfig { listen, .. } in unmatched {
        report.changed.push(format!("ingress (without {listen})"));
    }
}

/// Whether two different addresses conflict because one of them covers all addresses of the same port.
fn share_a_port(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    is_any && one.port() == other.port() && one.port() != 0
}

/// Returns a host name in lower case, or an IP address without brackets.
fn parse_host(check: &mut Checker<'_>, key: &str, text: &str) -> Option<String> {
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if let Ok(address) = bare.unwrap_or(text).parse::<IpAddr>() {
        Some(address.to_string())
    } else if let Ok(name) = text.parse::<HostName>() {
        Some(name.to_string())
    } else {
        let remedy = "write a DNS name or an IP address without a port, as in \"mesh.example.com\"";
        check.reject(key, format!("{} is not a host name", quoted(text)), remedy)
    }
}
