//! The proxy accepts agents and users, and connects users to the targets of agents.
//!
//! It knows both only by their frames, so it must not know the code of the agent, of a user's client or of developer
//! sessions. For its tunnels to other clusters, it runs `mesh-pool` as an agent does. It reaches the web server for
//! sites, `mesh-edge`, only through the traits in [`edge`].
//!
//! `start.rs` creates the parts and connects them, `node.rs` shuts them down, and each struct lists the parts that it uses. The folders form
//! layers, which docs/internals/architecture.md lists.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod access_log;
mod clients;
mod context;
mod directory;
pub mod edge;
mod handle;
mod health;
mod ingress;
mod listen;
mod log_target;
mod node;
mod peers;
mod report;
mod router;
mod site_certificates;
mod start;
pub mod tunnels;

pub use self::access_log::logins::{LoginLog, RefusedLogin, Secret};
pub use self::clients::administer::Caller;
pub use self::context::disconnect::DisconnectReason;
pub use self::context::lifecycle::{Closure, Phase};
#[doc(hidden)]
pub use self::context::metrics::catalog::METRIC_TABLES;
pub use self::context::metrics::{HandshakeRefusal, Path, ProxyMetrics};
pub use self::context::settings::ProxySettings;
pub use self::directory::agent_connection::AgentConnection;
pub use self::directory::members::Start;
pub use self::handle::Proxy;
pub use self::ingress::IngressError;
pub use self::peers::history::{PastPeer, ProxyHistory};
pub use self::report::{AccessQuery, ExplainQuery, ProxyReporter, SitesReport, UsageReport, View};
pub use self::report::{DiscoveryError, MeshOverview, PeerOverviews, Reader};
pub use self::report::{Event, Events, InvalidQuery, Reports};
pub use self::router::DialRequest;
pub use self::router::stream::{DirectStream, Stream};
pub use self::start::reload::ProxyReload;
pub use self::start::{ProxyAssembly, StartError};
