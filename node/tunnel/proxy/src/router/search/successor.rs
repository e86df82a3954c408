//! Asks another process of an agent whether the one that held a resumable stream has ended.
//!
//! A resumable stream survives the loss of its path: its *origin*, the client's end, repeats a request to resume until
//! it reaches the agent process that holds the stream. If that process has ended, the origin would try in vain until
//! its timeout. A proxy cannot distinguish an ended process from a broken path, but a *successor* can: another process
//! of the same agent on the same host. The router asks one after a request to resume has found no path.

use std::sync::Arc;
use std::time::Duration;

use mesh_link::dial::{EarlyBytes, Resumption};
use mesh_link::instance;
use mesh_proto::name::AgentName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Resume, ResumeId, ResumeRequest};
use tokio::time::Instant;

use super::Searcher;
use crate::router::hop::NextHop;
use crate::router::{DialRequest, Refusal, SearchScope};

/// The longest wait for the answer. It can be short, because the origin repeats its request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl Searcher {
    /// Returns the final refusal of a request to resume, if its process is known to have ended. With `None`, the caller
    /// keeps its own refusal, after which the origin tries again.
    pub(in crate::router) async fn ask_successor(
        &self,
        agent: &AgentName,
        request: &DialRequest,
    ) -> Option<Refusal> {
        let resume = request.resume().filter(|_| !agent.is_cluster())?;
        // A hop that answers still leads to the process, so it has not ended.
        if !self
            .finder
            .usable_hops(agent, request, SearchScope::Mesh)
            .is_empty()
        {
            return None;
        }

        let mut connections = self.directory.connections.live(agent).into_iter();
        // An *instance* is the id of a process. A part of it identifies the host, and a *neighbour* is another process
        // on the same host.
        let successor = connections
            .find(|connection| instance::is_neighbour(&connection.instance, &resume.instance))?;

        // The question is the same request to resume, but with a stream id of zero, because only the process that holds
        // a stream may learn its id.
        let question = ResumeRequest::Resume(Resume {
            id: ResumeId([0; 16]),
            ..*resume
        });
        let question = DialRequest {
            resumption: Some(Arc::new(Resumption::new(question))),
            ..request.clone()
        };

        let hop = NextHop::Agent(successor);
        let mut early = EarlyBytes::default();
        let until = Instant::now() + ANSWER_TIMEOUT;
        let failure = self
            .opener
            .open(&hop, &question, until, agent, &mut early)
            .await
            .err()?;
        // The successor answers `bad_target` if it knows that the process has ended.
        (failure.reason() == Reason::BadTarget).then(|| hop.refusal(&failure, ANSWER_TIMEOUT))
    }
}
