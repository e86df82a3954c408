//! The protocol of the mesh as pure code: names, targets, rules and frames.
//!
//! # Contract
//!
//! - This crate does no I/O, reads no clock, draws no random numbers, starts no threads and depends on
//!   no async runtime. Functions that depend on time take it as an argument.
//! - Data from the wire is checked against limits before it is copied, and no input makes this crate
//!   panic: decoders return an error that describes the fault.
//! - Names are validated only here: a [`Cluster`], [`NodeName`], [`Target`] or [`Principal`] that was
//!   parsed from text or decoded from the wire is valid everywhere.
//! - The bytes of a released frame never change; `tests/golden.rs` pins them.
//!
//! # Map
//!
//! | module | contents |
//! |---|---|
//! | [`name`] | validated names: clusters, nodes, groups, services, tokens; how users name agents |
//! | [`target`] | the targets that an agent can be asked to dial |
//! | `actor` | a principal with the groups that its certificate states |
//! | [`allow`] | allow lists: the addresses, names and sockets that a node may dial |
//! | [`backoff`] | the delays between attempts |
//! | `denials` | the deny list of a cluster |
//! | `diagnosis` | the cause and the remedy of a failure, and their forms as text |
//! | `distance` | which nodes are about as near as the nearest one |
//! | `drain` | when a node that shuts down stops accepting work |
//! | [`flow`] | UDP flows: their queues, when they end, and the table of a port |
//! | [`grant`] | the permissions of principals at a proxy |
//! | [`intercept`] | which developer session gets a request, and when an intercept ends |
//! | `labels`, `rng` | enums whose variants have names; seeded random numbers |
//! | [`membership`] | the proxies' view of each other |
//! | [`pool`] | the agent's connection pool: which proxies to connect to, when, and which connections to release |
//! | [`principal`] | principals, on whose behalf a stream is opened |
//! | [`refusal`] | the reasons for which a dial is refused |
//! | [`remedy`] | what to do about a failure, with its commands and config entries as values |
//! | [`renewal`] | when a node renews its certificate |
//! | [`resume`] | streams that continue on another path: what each end keeps, acknowledges and sends again |
//! | [`close`] | codes for resetting streams and closing connections |
//! | [`epoch`] | epochs, which order the starts of a proxy |
//! | [`routes`] | which proxy holds which agent: a proxy's own rows, and copies of its peers' rows |
//! | [`silence`] | when the path of a connection counts as silent |
//! | [`site`] | the table that finds a site by host name and path |
//! | `text` | shortens and quotes texts for messages |
//! | [`time`] | points in time, which all state machines take as arguments |
//! | [`tracker`] | leases: whether an agent should connect to one more proxy |
//! | [`transport_selection`] | the choice between UDP and WebSocket, and the return to UDP |
//! | [`tunnel`] | tunnel resources: fields, checks, the stored form |
//! | [`wire`] | frames, their limits and their encoding |

#[doc(hidden)]
pub mod actor;
pub mod allow;
pub mod backoff;
pub mod close;
#[doc(hidden)]
pub mod denials;
#[doc(hidden)]
pub mod diagnosis;
#[doc(hidden)]
pub mod distance;
#[doc(hidden)]
pub mod drain;
pub mod epoch;
pub mod flow;
#[cfg(mesh_fuzz)]
pub mod fuzzing;
pub mod grant;
pub mod intercept;
mod labels;
pub mod membership;
pub mod name;
pub mod pool;
pub mod principal;
pub mod refusal;
pub mod remedy;
pub mod renewal;
pub mod resume;
mod rng;
pub mod routes;
pub mod silence;
pub mod site;
pub mod target;
#[doc(hidden)]
pub mod text;
pub mod time;
pub mod tracker;
pub mod transport_selection;
pub mod tunnel;
pub mod wire;

pub use allow::{AllowList, AllowRule, InvalidAllowRule};
pub use close::{CloseCode, ResetCode};
pub use grant::{
    AgentPattern, Denied, Grant, InvalidPattern, Permission, Policy, PrincipalPattern,
    TargetPattern, UnknownPermission,
};
pub use name::{
    AgentRef, Cluster, Generation, Group, InvalidName, NodeName, ServiceName, TokenName,
};
pub use principal::{InvalidPrincipal, Principal};
pub use refusal::Reason;
pub use target::{DialTarget, HostName, InvalidTarget, IpProtocol, Target, UnixPath};
