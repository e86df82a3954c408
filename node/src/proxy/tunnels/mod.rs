//! Tunnels to other clusters: the tunnel resources in the store, and the state of each tunnel.
//!
//! | file | contents |
//! |---|---|
//! | `resources.rs` | the known tunnel resources, and the reports about them |
//! | `change.rs` | creates, changes and deletes tunnel resources |
//! | `gauges.rs` | metrics |
//! | `pools.rs` | the tunnels of this proxy, each with a pool of connections |
//! | `maintain.rs` | the lifecycle of one tunnel |
//! | `inbound.rs` | streams from the other cluster's proxies |
//!
//! The proxies of cluster B connect to those of cluster A with the protocol of agents, and appear there as one agent,
//! `b.example.com`, of which each proxy of B is an instance:
//!
//! ```text
//!  cluster a.example.com                                   cluster b.example.com
//!  user ─▶ a1 ─peer─▶ a2 ◀══ mesh-agent/1, dialled by B ══ b1 ─peer─▶ b2 ◀══ db ──▶ 10.0.0.7:5432
//!                     │                                    │
//!                     │  dial of db.b.example.com          │  as cluster:a.example.com: B's grants, then db's allow
//!                     └─ dial of b.example.com ───────────▶│──TCP──▶ 10.0.0.9:443    the allow of B's [[trust]] of A
//! ```

mod change;
mod gauges;
mod inbound;
mod maintain;
mod pools;
mod resources;

use std::fmt;

use mesh_proto::name::Cluster;
use mesh_proto::tunnel::Tunnel;
use tokio::time::Instant;

pub(crate) use self::change::{ChangeError, Changed, TunnelSpec};
pub(super) use self::maintain::TunnelContext;
#[doc(hidden)]
pub use self::pools::Tunnels;
pub(crate) use self::resources::Resources;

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
    pub(crate) const NAMES: [&str; 4] = ["connecting", "connected", "failing", INVALID];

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
pub(crate) const INVALID: &str = "invalid";
