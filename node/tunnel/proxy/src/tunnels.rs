//! Tunnels to other clusters: the tunnel resources in the store, and the state of each tunnel.
//!
//! | file | contents |
//! |---|---|
//! | `resources.rs` | the known tunnel resources, and the reports about them |
//! | `change.rs` | creates, changes and deletes tunnel resources |
//! | `gauges.rs` | metrics |
//! | `pools.rs` | the tunnels of this proxy, each with a pool of connections |
//! | `maintain.rs` | the lifecycle of one tunnel |
//! | `denials.rs` | the deny list of one tunnel |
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
mod denials;
mod gauges;
mod inbound;
mod maintain;
mod pools;
mod resources;

pub use mesh_link::hooks::tunnels::INVALID;
pub use mesh_link::hooks::tunnels::{TunnelRunner, TunnelState};

pub use self::change::{ChangeError, Changed, TunnelSpec};
pub(super) use self::maintain::TunnelContext;
#[doc(hidden)]
pub use self::pools::Tunnels;
pub use self::resources::Resources;
