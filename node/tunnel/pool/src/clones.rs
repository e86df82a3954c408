//! What proxies report about *clones*: other processes that are connected with this agent's identity.
//!
//! A clone may receive the streams that are meant for this agent. Only the proxies can notice one, and they report it
//! in the `Members` frames on their control streams. Each connection keeps the last report, which the agent shows as a
//! problem in its status.

use std::net::SocketAddr;

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_link::observe::problems::listed;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;

use crate::log_target;

const REMEDY: &str = "two machines share one identity, or a former process still runs: issue each its own certificate, or stop one";

/// The last report of one proxy. The first address is that of this process, and the others are those of the clones, as
/// far as the proxy knows them. The list is empty if there are no clones.
#[derive(Debug, Default)]
pub struct CloneReport(Mutex<Vec<SocketAddr>>);

impl CloneReport {
    /// Stores a report, and logs it if it has changed.
    pub(super) fn set(&self, proxy: &NodeName, addresses: &[SocketAddr]) {
        if std::mem::replace(&mut *self.0.lock(), addresses.to_vec()) == addresses {
            return;
        }
        if let Some((own, others)) = addresses.split_first() {
            tracing::warn!(target: log_target::POOL, %proxy, %own, others = listed(others), remedy = REMEDY, "another process has this agent's identity, and may get its traffic");
        } else {
            tracing::info!(target: log_target::POOL, %proxy, "no other process has this agent's identity any more");
        }
    }

    /// Returns the problem for the agent's status, if the proxy reports a clone.
    pub fn problem(&self) -> Option<Problem> {
        let addresses = self.0.lock();
        let (own, others) = addresses.split_first()?;
        let others = listed(others).unwrap_or_else(|| "an unknown address".into());
        let what = format!(
            "another process has this agent's identity, and may get its traffic: it connects from {others}, and this one from {own}"
        );
        Some(Problem::new(ProblemKind::AgentsCloned, what, REMEDY))
    }
}
