//! Tunnel resources. Each instructs the proxies of this cluster to keep connections to another cluster.
//!
//! A [`Draft`] is an unchecked request. [`Draft::check`] converts it to a [`Tunnel`], or returns all its
//! faults at once. A tunnel is stored under [`Tunnel::key`] as one line of JSON, readable by operators:
//!
//! ```json
//! {"version":1,"cluster":"a.example.com","addresses":["10.0.0.4:2023"],"connections":0,"labels":{},"created_ms":1763700000000,"expires_ms":1763700600000}
//! ```
//!
//! **Changes of the stored form.** `version` is 1. A reader rejects other versions and ignores unknown fields.
//! Add a field for data that older nodes may ignore, and raise the version otherwise. Storing a tunnel
//! replaces the whole value, unknown fields included. A value that was written by hand is checked like a
//! draft and need not be canonical.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::Cluster;
use crate::text::quote;

mod address;
mod invalid;

pub use address::{
    DEFAULT_PORT, InvalidAddress, ProxyAddress, ProxyUrl, mask_password, split_addresses,
};
pub use invalid::{Fault, Field, InvalidTunnel};

/// The maximum number of addresses per tunnel.
pub const ADDRESSES_MAX: usize = 64;
/// The maximum connection count.
pub const CONNECTIONS_MAX: u64 = 1024;
/// The maximum number of labels per tunnel.
pub const LABELS_MAX: usize = 32;
/// The maximum length of a label's key, in bytes.
pub const LABEL_KEY_BYTES_MAX: usize = 63;
/// The maximum length of a label's value, in bytes.
pub const LABEL_VALUE_BYTES_MAX: usize = 253;
/// The maximum time to live: a year.
pub const TTL_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The minimum time to live. Stores count in seconds, and etcd accepts no less than two.
pub const TTL_MIN: Duration = Duration::from_secs(2);
/// The maximum size of the stored form, in bytes.
pub const STORED_BYTES_MAX: usize = 64 << 10;
/// The maximum number of faults in an error.
pub const FAULTS_MAX: usize = 100;
/// The prefix of all tunnels' keys.
pub const KEY_PREFIX: &str = "tunnels/";

/// The version of the stored form.
const VERSION: u64 = 1;

/// A requested tunnel that has not been checked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Draft {
    /// The cluster at the other end.
    pub cluster: String,
    /// The addresses to connect to: `host`, `host:port`, `v4:port` or `[v6]:port`.
    pub addresses: Vec<String>,
    /// How many connections each proxy of this cluster keeps; 0 is one to each proxy of the other cluster.
    pub connections: u64,
    /// Free text for operators, by key.
    pub labels: BTreeMap<String, String>,
    /// When it was created, in Unix milliseconds.
    pub created_ms: u64,
    /// When it expires, in Unix milliseconds; `None` if it does not.
    pub expires_ms: Option<u64>,
}

/// A tunnel resource that was checked, in canonical form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    cluster: Cluster,
    addresses: Vec<ProxyAddress>,
    connections: u32,
    labels: BTreeMap<String, String>,
    created_ms: u64,
    expires_ms: Option<u64>,
    revision: u64,
}

impl Draft {
    /// Checks the draft and converts it to a tunnel.
    ///
    /// # Errors
    /// Returns all faults at once, including those of each address and label.
    pub fn check(&self) -> Result<Tunnel, InvalidTunnel> {
        let mut invalid = InvalidTunnel::empty();
        let checked = self.check_fields(&mut invalid);
        check_times(self.created_ms, self.expires_ms, &mut invalid);
        checked
            .filter(|_| invalid.faults().is_empty())
            .ok_or(invalid)
    }

    /// Checks all fields except the times. These cannot be checked again for a stored tunnel: after renewals it
    /// may expire years after its creation, and the clocks of proxies differ.
    fn check_fields(&self, invalid: &mut InvalidTunnel) -> Option<Tunnel> {
        let cluster = self
            .cluster
            .parse::<Cluster>()
            .map_err(|error| {
                let what = format!("\"{}\" is not a cluster name: {}", error.value, error.rule);
                invalid.push(Field::Cluster, what);
            })
            .ok();
        let addresses = check_addresses(&self.addresses, invalid);
        let connections = check_connections(self.connections, invalid);
        check_labels(&self.labels, invalid);
        Some(Tunnel {
            cluster: cluster?,
            addresses,
            connections,
            labels: self.labels.clone(),
            created_ms: self.created_ms,
            expires_ms: self.expires_ms,
            revision: 0,
        })
    }
}

impl Tunnel {
    /// The cluster at the other end.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The addresses to connect to, in the order of the draft. There is at least one, and no duplicate.
    #[must_use]
    pub fn addresses(&self) -> &[ProxyAddress] {
        &self.addresses
    }

    /// How many connections each proxy of this cluster keeps; 0 is one to each proxy of the other cluster.
    #[must_use]
    pub fn connections(&self) -> u32 {
        self.connections
    }

    /// Free text for operators, by key.
    #[must_use]
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// When it was created, in Unix milliseconds.
    #[must_use]
    pub fn created_ms(&self) -> u64 {
        self.created_ms
    }

    /// When it expires, in Unix milliseconds; `None` if it does not. For display only: the store removes the
    /// tunnel according to its own clock.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        self.expires_ms
    }

    /// The remaining time to live at `now_ms`: zero if it has expired, `None` if it does not expire.
    #[must_use]
    pub fn time_left(&self, now_ms: u64) -> Option<Duration> {
        self.expires_ms
            .map(|expires_ms| Duration::from_millis(expires_ms.saturating_sub(now_ms)))
    }

    /// The store's revision of this value, or 0 if it is not stored.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the tunnel with this revision in the store.
    #[must_use]
    pub fn at_revision(mut self, revision: u64) -> Self {
        self.revision = revision;
        self
    }

    /// Returns the tunnel with an earlier time of creation, for a renewal.
    #[must_use]
    pub fn created_at(mut self, created_ms: u64) -> Self {
        self.created_ms = created_ms;
        self
    }

    /// Whether both tunnels are equal except for their times and revisions.
    #[must_use]
    pub fn has_same_spec(&self, other: &Self) -> bool {
        self.cluster == other.cluster
            && self.addresses == other.addresses
            && self.connections == other.connections
            && self.labels == other.labels
    }

    /// The key of a cluster's tunnel in the store.
    #[must_use]
    pub fn key(cluster: &Cluster) -> String {
        format!("{KEY_PREFIX}{cluster}")
    }

    /// Encodes the stored form: one line of JSON, without the revision.
    #[must_use]
    pub fn encode(&self) -> String {
        let stored = Stored {
            version: VERSION,
            cluster: self.cluster.as_str().to_owned(),
            addresses: self.addresses.iter().map(ToString::to_string).collect(),
            connections: u64::from(self.connections),
            labels: self.labels.clone(),
            created_ms: self.created_ms,
            expires_ms: self.expires_ms,
        };
        // Texts and numbers under text keys can always be encoded as JSON.
        serde_json::to_string(&stored).unwrap_or_default()
    }

    /// Decodes the value stored under `key` at `revision`.
    ///
    /// # Errors
    /// Returns an error if the value is not such JSON, has another version, is invalid, or belongs to another
    /// cluster than `key`.
    pub fn decode(key: &str, bytes: &[u8], revision: u64) -> Result<Self, InvalidTunnel> {
        let expected = key.strip_prefix(KEY_PREFIX).unwrap_or(key);
        let stored = read(bytes).map_err(|what| InvalidTunnel::single(Field::Stored, what))?;
        let mut invalid = InvalidTunnel::empty();
        let checked = stored.check_fields(&mut invalid);
        let tunnel = checked
            .filter(|_| invalid.faults().is_empty())
            .ok_or(invalid)?;
        if tunnel.cluster.as_str() != expected {
            let what = format!(
                "it is \"{}\", but the key is \"{}\"; store it under {}",
                tunnel.cluster,
                quote(key),
                Self::key(&tunnel.cluster)
            );
            return Err(InvalidTunnel::single(Field::Cluster, what));
        }
        Ok(tunnel.at_revision(revision))
    }
}

/// The stored form. The golden bytes pin the order of the fields.
#[derive(Serialize, Deserialize)]
struct Stored {
    version: u64,
    cluster: String,
    addresses: Vec<String>,
    #[serde(default)]
    connections: u64,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    created_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

/// Decoded first, because other versions may have other fields.
#[derive(Deserialize)]
struct Version {
    version: u64,
}

fn read(bytes: &[u8]) -> Result<Draft, String> {
    if bytes.len() > STORED_BYTES_MAX {
        return Err(format!(
            "it has {} bytes, over the limit of {STORED_BYTES_MAX}",
            bytes.len()
        ));
    }
    let not_json = |error: serde_json::Error| {
        format!(
            "it is not a tunnel's JSON: {}; store it with `mesh tunnel upsert`",
            quote(&error.to_string())
        )
    };
    let Version { version } = serde_json::from_slice(bytes).map_err(not_json)?;
    if version != VERSION {
        return Err(format!(
            "it has version {version}, but this node supports only version {VERSION}; upgrade the node"
        ));
    }
    let stored: Stored = serde_json::from_slice(bytes).map_err(not_json)?;
    Ok(Draft {
        cluster: stored.cluster,
        addresses: stored.addresses,
        connections: stored.connections,
        labels: stored.labels,
        created_ms: stored.created_ms,
        expires_ms: stored.expires_ms,
    })
}

fn check_addresses(texts: &[String], invalid: &mut InvalidTunnel) -> Vec<ProxyAddress> {
    if texts.is_empty() {
        invalid.push(
            Field::Addresses,
            "there is none; name at least one, as in 10.0.0.4:7443".to_owned(),
        );
    }
    if texts.len() > ADDRESSES_MAX {
        invalid.push(
            Field::Addresses,
            format!(
                "there are {}, over the limit of {ADDRESSES_MAX}; name a load balancer or a DNS name with several records instead",
                texts.len()
            ),
        );
    }
    let mut addresses = Vec::new();
    let mut first_at = BTreeMap::new();
    for (index, text) in texts.iter().enumerate() {
        match text.parse::<ProxyAddress>() {
            // A duplicate is a mistake, and probably another address is missing.
            Ok(address) => match first_at.get(&address) {
                Some(first) => invalid.push(
                    Field::Address(index),
                    format!(
                        "\"{}\" is the same as address {} ({address}); write each once",
                        quote(text),
                        first + 1
                    ),
                ),
                None => {
                    first_at.insert(address.clone(), index);
                    addresses.push(address);
                }
            },
            Err(error) => invalid.push(
                Field::Address(index),
                format!("\"{}\" cannot be dialled: {}", error.value, error.rule),
            ),
        }
    }
    addresses
}

fn check_connections(connections: u64, invalid: &mut InvalidTunnel) -> u32 {
    match u32::try_from(connections) {
        Ok(count) if connections <= CONNECTIONS_MAX => count,
        _ => {
            let what = format!(
                "{connections} is over the limit of {CONNECTIONS_MAX}; 0 connects each proxy to every proxy"
            );
            invalid.push(Field::Connections, what);
            0
        }
    }
}

fn check_labels(labels: &BTreeMap<String, String>, invalid: &mut InvalidTunnel) {
    if labels.len() > LABELS_MAX {
        invalid.push(
            Field::Labels,
            format!(
                "there are {}, over the limit of {LABELS_MAX}; leave some out",
                labels.len()
            ),
        );
    }
    for (key, value) in labels {
        let good_key = (1..=LABEL_KEY_BYTES_MAX).contains(&key.len())
            && key
                .bytes()
                .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'/'));
        if !good_key {
            invalid.push(
                Field::Labels,
                format!(
                    "\"{}\" is not a valid key; use 1 to {LABEL_KEY_BYTES_MAX} of a-z, 0-9, '-', '_', '.' and '/'",
                    quote(key)
                ),
            );
        }
        if value.len() > LABEL_VALUE_BYTES_MAX || value.chars().any(char::is_control) {
            invalid.push(
                Field::Labels,
                format!(
                    "the value of \"{}\" has {} bytes; use at most {LABEL_VALUE_BYTES_MAX}, and no control characters",
                    quote(key),
                    value.len()
                ),
            );
        }
    }
}

fn check_times(created_ms: u64, expires_ms: Option<u64>, invalid: &mut InvalidTunnel) {
    let Some(expires_ms) = expires_ms else {
        return;
    };
    let ttl = Duration::from_millis(expires_ms.saturating_sub(created_ms));
    if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
        invalid.push(
            Field::Expiry,
            format!(
                "it would expire {} ms after it was created; choose from {} seconds to {} days, or no expiry",
                ttl.as_millis(),
                TTL_MIN.as_secs(),
                TTL_MAX.as_secs() / 86_400
            ),
        );
    }
}

#[cfg(test)]
mod tests;
