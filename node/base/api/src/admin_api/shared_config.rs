//! The types of `/api/v1/shared-config`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `GET /api/v1/shared-config`
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SharedConfig {
    /// The proxy that this one follows, or this one if it is a source.
    pub source: Option<String>,
    /// The number of the last snapshot that this proxy has published or received; 0 without one.
    pub number: u64,
    /// Identifies the shared files in force. It is empty without any.
    pub digest: String,
    /// Why this proxy admits no one.
    pub closed: Option<String>,
    /// Why this follower has rejected the last snapshot.
    pub error: Option<String>,
    /// The proxies that follow this one, sorted by name.
    pub followers: Vec<Follower>,
    /// For each connected peer, whether it is a source that offers a snapshot.
    pub peers: BTreeMap<String, bool>,
}

/// A proxy that follows the queried one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Follower {
    /// The proxy's name.
    pub name: String,
    /// What it has done with the last snapshot.
    pub state: FollowerState,
    /// Why it has rejected that snapshot.
    pub error: Option<String>,
    /// The first keys that take effect only after its restart.
    pub needs_restart: Vec<String>,
    /// Whether it is connected and has `proxy.share_acme_keys`.
    pub shares_keys: bool,
}

/// What a follower has done with the last snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum FollowerState {
    /// The snapshot is in force there.
    Applied,
    /// It has not received the snapshot yet.
    Pending,
    /// Only the removals are in force there.
    Rejected,
    /// It has changes that the source lacks.
    Ahead,
    /// It is not connected.
    Down,
}

/// The body of `POST /api/v1/shared-config/fetch`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct FetchSharedConfig {
    /// The follower whose copy is fetched.
    pub peer: String,
}

/// The body of `POST /api/v1/shared-config/keep`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KeepSharedConfig {
    /// The digest that the files in force must have.
    pub digest: String,
}
