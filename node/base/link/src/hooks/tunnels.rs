//! The interface through which a proxy runs its tunnels to other clusters.

use std::fmt;

use mesh_proto::name::Cluster;
use mesh_proto::tunnel::Tunnel;
use tokio::time::Instant;

/// Keeps the connections to other clusters.
pub trait TunnelRunner: Send + Sync + fmt::Debug + 'static {
    /// Replaces the set of tunnels. Starts new tunnels, moves changed ones with as little loss as
    /// possible, and ends those that are missing. `wanted` has one tunnel for each cluster, ordered
    /// by name. Must not block.
    fn apply(&self, wanted: Vec<Tunnel>);

    /// Returns the state of each tunnel.
    fn states(&self) -> Vec<(Cluster, TunnelState)>;
}

/// The state of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelState {
    /// No connection is open yet.
    Connecting,
    /// At least one connection is open.
    Connected {
        /// The number of open connections.
        connections: usize,
        /// The intended number of connections.
        wanted: usize,
    },
    /// No connection is open, and attempts fail.
    Failing {
        /// The cause and the remedy.
        why: String,
        /// The start of the failure.
        since: Instant,
    },
}

impl TunnelState {
    /// The names of the states, in the API and in metric labels.
    #[doc(hidden)]
    pub const NAMES: [&str; 4] = ["connecting", "connected", "failing", INVALID];

    /// Returns the name of the state.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Connected { .. } => "connected",
            Self::Failing { .. } => "failing",
        }
    }
}

/// The state of a stored value that is not a valid tunnel.
pub const INVALID: &str = "invalid";
