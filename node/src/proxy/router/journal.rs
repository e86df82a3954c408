//! Records the ways that a dial tries, in order, for callers that set [`super::DialRequest::journal`].

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mesh_proto::refusal::Reason;

use super::Refusal;
use super::way::Way;

/// The record of one dial.
#[derive(Debug, Default)]
pub(in crate::proxy) struct Journal(Mutex<Vec<Tried>>);

/// One step of a dial.
#[derive(Debug, Clone)]
pub(in crate::proxy) enum Tried {
    /// A session of the agent here, or a peer that holds one.
    Way {
        way: Way,
        /// The message of its failure; `None` if its other end has answered for the target.
        failure: Option<String>,
    },
    /// All other peers were asked whether they hold the agent.
    AskedAll {
        /// The number of peers that were asked.
        peers: usize,
        took: Duration,
        /// Whether one of them holds it.
        found: bool,
    },
}

impl Journal {
    pub(super) fn way(&self, way: &Way, refusal: Option<&Refusal>) {
        let failure = refusal.filter(|refusal| !is_about_target(refusal));
        self.note(Tried::Way {
            way: way.clone(),
            failure: failure.map(|refusal| refusal.message.clone()),
        });
    }

    pub(super) fn note(&self, tried: Tried) {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(tried);
    }

    /// Returns all steps so far.
    pub(in crate::proxy) fn read(&self) -> Vec<Tried> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Returns `false` if the other end did not answer, has no session of the agent, or accepts no dials.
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
