//! The values that the [pool](super) exchanges with its driver, the code that opens and closes the connections.
//!
//! The pool returns an [`Action`]. When a proxy answers a connection attempt, the driver reports the [`ReachedProxy`],
//! and gets a [`Verdict`]. A *lease* identifies an attempt, and later its connection.

use crate::name::{Generation, Group, NodeName};
use crate::tracker::LeaseId;

use super::ReleaseReason;

/// The destination of a connection attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttemptDestination {
    /// Any proxy that answers at this configured address. Connect from a new socket, so that a load balancer sees a new
    /// flow, and can select another proxy.
    Configured {
        /// The address as written in the config.
        address: String,
    },
    /// Only this proxy, at one of its advertised addresses.
    Directed {
        /// The proxy's name.
        proxy: NodeName,
        /// The proxy's addresses, in the order in which to try them.
        addresses: Vec<String>,
    },
}

/// An instruction for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start a connection attempt.
    Connect {
        /// The lease of the attempt.
        lease: LeaseId,
        /// The destination.
        whom: AttemptDestination,
    },
    /// Release a connection: notify the proxy, and close it when its streams have ended.
    LetGo {
        /// The lease of the connection.
        lease: LeaseId,
        /// The reason.
        why: ReleaseReason,
    },
}

/// The proxy that answered a connection attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReachedProxy {
    /// The proxy's name in its certificate.
    pub proxy: NodeName,
    /// The epoch of its start. Later starts of the same name have higher epochs.
    pub epoch: u64,
    /// Its deployment.
    pub group: Group,
    /// The rollout number of that deployment.
    pub generation: Generation,
}

/// Whether to keep the connection of an answered attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Keep the connection.
    Keep,
    /// The proxy is already connected, or not needed: close the connection. Its lease has been released.
    Duplicate,
}

/// The numbers of current and wanted connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of wanted connections: [`Tracker::want`](crate::tracker::Tracker::want), but at least one.
    ///
    /// A proxy that its peers report as down may only be cut off from them. While it is connected, it adds one to both
    /// `desired` and `connected`.
    pub desired: usize,
    /// How many of the wanted connections exist. Connections to live proxies of the newest generation, the latest
    /// rollout, count. If there is no proxy to want, any one connection counts.
    pub connected: usize,
    /// All connections, including those to old generations and draining proxies.
    pub held: usize,
    /// Connection attempts in progress.
    pub connecting: usize,
    /// Proxies that are not connected, and are not tried yet because of the wait after a failure.
    pub cooling: usize,
}
