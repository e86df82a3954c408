//! The request with which a proxy reads a report of a peer. Not part of the stable API.

use serde::{Deserialize, Serialize};

use super::acme::text;
use super::ext;
use super::frame::Ext;

/// A request for a report. The peer answers `Opened`, followed by JSON until the end of the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRead {
    /// The user that has requested the report, as in `user:bob,group:ops,sso`. Empty for a client of an admin listener.
    #[serde(deserialize_with = "text")]
    pub caller: String,
    /// The caller lacks the right `read` at the sender, and may see only their own streams and agents.
    pub is_own_view: bool,
    /// The name of the report and its parameters, in JSON.
    #[serde(deserialize_with = "text")]
    pub query: String,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}
