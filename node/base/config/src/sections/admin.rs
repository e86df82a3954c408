//! `[metrics]` and `[admin]`: the listeners for operators.

use std::net::SocketAddr;
use std::path::PathBuf;

use mesh_proto::remedy::Remedy;
use mesh_proto::target::UNIX_PATH_BYTES_MAX;
use serde_json::json;

use super::auth::IngressAuth;
use super::auth::files::load_tokens;
use crate::checker::Checker;
use crate::declare::{section, settings};
use crate::errors::quoted;
use crate::full_key::{FullKey, Table, key, name};
use crate::key::full_key;
use crate::reload::Reloaded;
use crate::role::Role;
use crate::setting::Setting;
use crate::values::{flag, is_loopback, listen_address, parse_listen_address, path, string, table};

settings! {
    /// The metrics listener.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct MetricsConfig from MetricsSection;

    required {
        /// The TCP address for `/metrics`, `/healthz` and `/readyz`.
        listen: SocketAddr => listen_address().example(r#""0.0.0.0:7481""#).hint("or remove the section").live(),
    }
    optional {
        /// Whether the listener also serves `/discovery`, the list of agents for Prometheus.
        ///
        /// Anyone who reaches the listener can then read [the names, services and sets](metrics.md#discovery) of all agents.
        discovery: bool = false => flag().only(Role::Proxy).live(),
    }
}

settings! {
    /// The admin listener.
    #[derive(Debug, Clone)]
    pub struct AdminConfig from AdminSection;

    required {
        /// The TCP address, or a Unix socket as in `"unix:/run/mesh/admin.sock"`.
        ///
        /// The socket is created with mode 0600.
        listen: AdminListen => admin_address().example(r#""127.0.0.1:7480""#).hint("or remove the section").live(),
    }
    other_keys {
        /// The authentication; required on an address that other hosts can reach.
        ///
        /// A Unix socket ignores it.
        auth: IngressAuth => table()
            .and_then(|_, _, auth: AdminAuthSection| auth.tokens_file)
            .or(IngressAuth::Open)
            .live(),
    }
    other_fields {
        /// The authentication. Unless it has tokens, only root and the account of the node are served.
        auth: IngressAuth,
    }
}

impl Table for IngressAuth {
    type Section = AdminAuthSection;
}

section! {
    AdminAuthSection {
        /// A file with lines `name:token`.
        ///
        /// A request sends its token as `Authorization: Bearer` or `X-Mesh-Token`. A browser that only
        /// reads sends it as the password.
        tokens_file: IngressAuth => path()
            .and_then(|check, key, path| load_tokens(check, key, &path).map(IngressAuth::Tokens))
            .example(r#""tokens.txt""#)
            .hint("or remove auth")
            .live(),
    }
}

/// The address of the admin listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdminListen {
    /// TCP.
    Tcp(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

impl MetricsConfig {
    /// Configures a listener at `listen`, without `/discovery`.
    #[must_use]
    pub fn new(listen: SocketAddr) -> Self {
        Self::with_defaults(listen)
    }
}

impl AdminConfig {
    pub(super) fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        self.reload_keys(new, table, report);
        if self.auth != new.auth {
            report.changed.push(full_key(table, name!(admin, auth)));
        }
    }
}

/// Requires authentication on an address that other hosts can reach.
pub(super) fn validate(
    check: &mut Checker<'_>,
    table: &FullKey,
    section: AdminSection,
) -> Option<AdminConfig> {
    if let Some(AdminListen::Tcp(address)) = section.listen
        && !is_loopback(address)
    {
        let key = key!(table as admin, listen);
        if section.auth == Some(IngressAuth::Open) {
            return check.reject(
                &key,
                format!("{address} can be reached from other hosts, and there is no admin.auth"),
                Remedy::from("listen on a loopback address or a Unix socket, or add ")
                    .entry("auth", json!({ "tokens_file": "…" })),
            );
        }
        check.warn(&key, "tokens cross the network in the clear: listen on a loopback address or a Unix socket, or put a TLS proxy before it");
    }
    let auth = section.auth.clone()?;
    if matches!(section.listen, Some(AdminListen::Unix(_))) && auth != IngressAuth::Open {
        check.warn(&key!(table as admin, auth), "has no effect on a Unix socket, which only its owner can open: remove it, or listen on a TCP address");
    }
    section.build(auth)
}

fn admin_address() -> Setting<AdminListen> {
    string("listen address or Unix socket", parse_admin_address).shown(|listen| match listen {
        AdminListen::Tcp(address) => address.to_string(),
        AdminListen::Unix(path) => format!("unix:{}", path.display()),
    })
}

fn parse_admin_address(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<AdminListen> {
    let Some(path) = text.strip_prefix("unix:") else {
        return parse_listen_address(check, key, text).map(AdminListen::Tcp);
    };
    if !path.starts_with('/') || path.len() > UNIX_PATH_BYTES_MAX || path.contains('\0') {
        return check.reject(
            key,
            format!("{} is not a path for a Unix socket", quoted(path)),
            format!("write unix: and an absolute path of at most {UNIX_PATH_BYTES_MAX} bytes, as in \"unix:/run/mesh/admin.sock\""),
        );
    }
    Some(AdminListen::Unix(path.into()))
}
