//! Reduces the effective values of a config to the input of its digest.
//!
//! These are the values that `mesh config show` prints, in which passwords and `request_headers` are masked. A key counts
//! with its value unless [`Treatment::of`] names it, so a new key can never hide a difference.
//!
//! A key counts only if a layer sets it to another value than its default. The defaults that follow a host's cores,
//! memory and `HTTPS_PROXY` thus make no difference.

use std::net::IpAddr;

use data_encoding::HEXLOWER;
use serde_json::{Map, Value};

use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::key::{Key, KeyDefault, Shape};
use crate::secret::{Digest, digest_of};
use crate::sections::ROOT;

/// The options of a URL whose values are paths.
const FILE_OPTIONS: [&str; 4] = ["ca", "cert", "key", "password_file"];

/// What the digest takes from a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Treatment {
    Whole,
    /// The entries of a list, in any order.
    Unordered,
    Omitted,
    /// Only that it is set.
    Presence,
    /// The contents of the file, which is public, in place of its path.
    Contents,
    /// The names of a table without their values.
    Names,
    /// The port of a listener, and its [`exposure`].
    Port,
    /// Only the [`exposure`] of a listener.
    Exposure,
    /// Only whether a listener is turned off.
    Off,
    /// A URL without the paths of files.
    Url,
}

/// The keys that do not count as a whole.
const TREATMENTS: &[(Treatment, &[FullKey])] = &[
    (
        Treatment::Omitted,
        &[
            // The identity, and the node's own addresses and directory.
            key!(name),
            key!(cluster),
            key!(join),
            key!(tls.ca),
            key!(tls.cert),
            key!(tls.key),
            key!(kubernetes.secret),
            key!(quic.listen),
            key!(quic.advertise),
            key!(quic.peer_advertise),
            key!(proxy.peers),
            key!(proxy.state_dir),
            key!(agent.state_dir),
            // The places from which the other keys come.
            key!(include),
            key!(proxy.serve_config),
            key!(proxy.follow),
            // The parent module takes these from the settings in force.
            key!(grant),
            key!(sets),
            key!(tls.deny),
            key!(proxy.expected_agents_file),
            key!(proxy.dial_needs_grant),
            key!(proxy.read_needs_grant),
        ],
    ),
    (
        Treatment::Unordered,
        &[
            key!(ingress),
            key!(site),
            key!(service),
            key!(trust),
            key!(trust.allow),
            key!(proxy.allow),
            key!(agent.allow),
        ],
    ),
    (
        Treatment::Presence,
        &[
            // Each host can have its own certificates, and the other files have secrets.
            key!(log.file),
            key!(ingress.tls.cert),
            key!(ingress.tls.key),
            key!(ingress.tls.eab_key_file),
            key!(sso.client_secret_file),
            key!(sso.web_client_secret_file),
            key!(sso.ssh_ca_file),
            // The parent module adds the tokens' names and the authorities that are in force.
            key!(admin.auth.tokens_file),
            key!(ingress.auth.tokens_file),
            key!(site.auth.tokens_file),
            key!(ingress.auth.client_ca),
            key!(site.auth.client_ca),
        ],
    ),
    (
        Treatment::Contents,
        &[
            key!(trust.ca),
            key!(ingress.upstream_ca),
            key!(ingress.error_page),
            key!(ingress.tls.acme_ca),
            key!(sso.ca),
            key!(sso.workload.jwks_file),
        ],
    ),
    (
        Treatment::Names,
        &[
            // It is not meant for secrets, but a variable such as DATABASE_URL easily has a password.
            key!(workload.env),
        ],
    ),
    (
        Treatment::Port,
        &[
            key!(ingress.listen),
            key!(site.ingresses),
            key!(service.listen),
        ],
    ),
    (
        Treatment::Exposure,
        &[key!(metrics.listen), key!(admin.listen)],
    ),
    (Treatment::Off, &[key!(quic.websocket_listen)]),
    (Treatment::Url, &[key!(store.url), key!(quic.http_proxy)]),
];

impl Treatment {
    /// `key` has no indexes, as in `ingress.listen`.
    fn of(key: &FullKey) -> Self {
        let row = TREATMENTS.iter().find(|(_, keys)| keys.contains(key));
        row.map_or(Self::Whole, |(treatment, _)| *treatment)
    }
}

/// Returns the digest of the top-level keys that `is_selected` accepts.
pub(super) fn digest(check: &Checker<'_>, is_selected: impl Fn(&str) -> bool) -> Digest {
    let mut root = Map::new();
    for key in ROOT.keys().iter().filter(|key| is_selected(key.name)) {
        let name = FullKey::ROOT.declared(key);
        let written = check.written(&name).unwrap_or(&Value::Null);
        let reduced = reduce(check, &name, key, written, &check.effective()[key.name]);
        root.extend(reduced.map(|value| (key.name.to_owned(), value)));
    }
    digest_of(Value::Object(root).to_string().as_bytes())
}

/// Returns `None` if the key does not count. `name` is its full name without indexes.
fn reduce(
    check: &Checker<'_>,
    name: &FullKey,
    key: &Key,
    written: &Value,
    effective: &Value,
) -> Option<Value> {
    let treatment = Treatment::of(name);
    let is_default = matches!(&key.default, KeyDefault::Value(default) if default == effective);
    if written.is_null() || effective.is_null() || is_default || treatment == Treatment::Omitted {
        return None;
    }
    let reduce_entry = |written: &Value, effective: &Value| {
        if key.shape.is_section() {
            reduce_table(check, name, &key.shape, written, effective)
        } else {
            reduce_value(check, treatment, effective)
        }
    };
    let Some(entries) = effective.as_array() else {
        return reduce_entry(written, effective);
    };
    let mut entries: Vec<Value> = entries
        .iter()
        .enumerate()
        .filter_map(|(index, entry)| reduce_entry(&written[index], entry))
        .collect();
    if treatment == Treatment::Unordered {
        entries.sort_by_cached_key(Value::to_string);
    }
    (!entries.is_empty() || !key.shape.is_section()).then_some(entries.into())
}

fn reduce_table(
    check: &Checker<'_>,
    table: &FullKey,
    shape: &Shape,
    written: &Value,
    effective: &Value,
) -> Option<Value> {
    let mut reduced = Map::new();
    for key in shape.keys() {
        if let Some(written) = written.get(key.name) {
            let name = table.declared(key);
            let value = reduce(check, &name, key, written, &effective[key.name]);
            reduced.extend(value.map(|value| (key.name.to_owned(), value)));
        }
    }
    (!reduced.is_empty()).then_some(reduced.into())
}

fn reduce_value(check: &Checker<'_>, treatment: Treatment, value: &Value) -> Option<Value> {
    let text = value.as_str().unwrap_or_default();
    let mut reduced = match treatment {
        Treatment::Whole | Treatment::Unordered => value.clone(),
        Treatment::Omitted => return None,
        Treatment::Presence => true.into(),
        Treatment::Contents => match check.file_digests.get(text) {
            Some(digest) => HEXLOWER.encode(digest).into(),
            None => value.clone(),
        },
        Treatment::Names => {
            let names = value.as_object()?.keys();
            names.map(|name| (name.clone(), Value::Null)).collect()
        }
        Treatment::Port => without_own_address(text).into(),
        Treatment::Exposure => exposure(text).into(),
        Treatment::Off => (text == "off").then_some(text)?.into(),
        Treatment::Url => without_paths(text).into(),
    };
    reduced.sort_all_objects();
    Some(reduced)
}

/// Replaces the IP address of a listener with its [`exposure`].
pub(super) fn without_own_address(listen: &str) -> String {
    let ports = listen.rsplit(':').next().unwrap_or_default();
    format!("{}:{ports}", exposure(listen))
}

/// Returns on which kind of address a listener accepts clients.
fn exposure(listen: &str) -> &'static str {
    let (host, _) = listen.rsplit_once(':').unwrap_or_default();
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        _ if listen.starts_with("unix:") => "unix",
        Ok(address) if address.to_canonical().is_loopback() => "loopback",
        // A follower with IPv6 turns `0.0.0.0` into `[::]`, and must still equal its source.
        Ok(address) if address.to_canonical().is_unspecified() => "wildcard",
        Ok(_) | Err(_) => "network",
    }
}

fn without_paths(url: &str) -> String {
    if url.starts_with("redb:") {
        return "redb".to_owned();
    }
    let parts = url
        .split(['?', '&'])
        .map(|part| match part.split_once('=') {
            Some((option, _)) if FILE_OPTIONS.contains(&option) => option,
            Some(_) | None => part,
        });
    parts.collect::<Vec<_>>().join(" ")
}
