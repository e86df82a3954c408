//! Records the hops that a dial tries, in order, so that `mesh explain` can show its path.
//!
//! The caller sets [`crate::router::DialRequest::journal`], the search adds an entry for each step, and the caller
//! reads them after the dial. Ordinary dials have no journal.

use std::time::Duration;

use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::refusal::Reason;
use parking_lot::Mutex;

use crate::router::Refusal;
use crate::router::hop::NextHop;

/// The remedy for a hop that has failed without an answer.
const SILENT: &str = "check the host at its other end and the log there: the process may hang, or the network between may be down";

/// The record of one dial.
#[derive(Debug, Default)]
pub(crate) struct Journal(Mutex<Vec<JournalEntry>>);

/// One step of a dial.
#[derive(Debug, Clone)]
pub(crate) enum JournalEntry {
    /// A connection of the agent here, or a peer that holds one.
    NextHop {
        hop: NextHop,
        /// Why it failed; `None` if it delivered the dial, even if the target then failed.
        failure: Option<Diagnosis>,
    },
    /// All other peers were queried whether they hold the agent.
    QueriedPeers {
        /// The number of peers that were queried.
        peers: usize,
        took: Duration,
        /// Whether one of them holds it.
        found: bool,
    },
}

impl Journal {
    /// Records that `hop` was tried. A refusal that is about the target is no failure of the hop, which has delivered
    /// the dial.
    pub(in crate::router) fn hop(&self, hop: &NextHop, refusal: Option<&Refusal>) {
        let failure = refusal.filter(|refusal| !is_about_target(refusal));
        self.record(JournalEntry::NextHop {
            hop: hop.clone(),
            failure: failure.map(diagnosis_of_hop),
        });
    }

    pub(in crate::router) fn record(&self, tried: JournalEntry) {
        self.0.lock().push(tried);
    }

    /// Returns all steps so far.
    pub(crate) fn read(&self) -> Vec<JournalEntry> {
        self.0.lock().clone()
    }
}

/// Whether the hop delivered the dial, and the refusal concerns the target, as for a closed port. Returns `false` if
/// the other end did not answer, has no connection of the agent, or accepts no dials.
fn is_about_target(refusal: &Refusal) -> bool {
    match refusal.reason {
        Reason::BadTarget
        | Reason::NotAllowed
        | Reason::Refused
        | Reason::Unreachable
        | Reason::ResolveFailed
        | Reason::Unsupported
        | Reason::Timeout => refusal.by_other_side,
        Reason::NoAgent
        | Reason::Lost
        | Reason::Draining
        | Reason::Overloaded
        | Reason::Internal => false,
    }
}

fn diagnosis_of_hop(refusal: &Refusal) -> Diagnosis {
    let mut diagnosis = refusal.diagnosis.clone();
    if diagnosis.remedy().is_none() && matches!(refusal.reason, Reason::Lost | Reason::Timeout) {
        diagnosis.add_clause(SILENT);
    }
    diagnosis
}
