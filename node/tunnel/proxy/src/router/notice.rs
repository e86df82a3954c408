//! Notifies an agent that a request to resume was refused.
//!
//! When a resumable stream loses its path, the agent keeps the connection to the target open, and waits for the client
//! to resume the stream. If a proxy refuses that request, for example because the user has lost the grant, the agent
//! would wait until its timeout. The proxy therefore sends it a *notice*, which travels like a dial.
//! [`InboundStream`](super::InboundStream) calls [`Notifier::notify_refusal`] for its own refusals, and to pass on the
//! notices of other proxies.
//!
//! A notice needs no grant, because it opens no stream, and affects only a stream of the principal that was refused. It
//! is sent after the client has received its refusal, so that the client learns nothing about the agent.

use std::sync::Arc;
use std::time::Duration;

use mesh_link::dial::{EarlyBytes, Resumption};
use mesh_proto::name::{AgentName, AgentRef};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::Resume;
use tokio::sync::Semaphore;

use super::access::AccessControl;
use super::record::trace::Traces;
use super::search::Searcher;
use super::{Destination, DialRequest, SearchScope};
use crate::context::lifecycle::{Lifecycle, Phase};

/// The most notices that wait or are on their way. Further ones are dropped, and their streams end at their timeout.
const PENDING_MAX: usize = 4096;

/// The most notices in flight. Notices need no grant, so any client could otherwise use up an agent's streams.
const SENDING_MAX: usize = 64;

/// The time limit for one attempt to send a notice. The wait for [`SENDING_MAX`] does not count.
const DEADLINE: Duration = Duration::from_secs(3);

/// The pauses before the user's proxy repeats a notice. After a restart, the user may connect earlier than the agent.
const PAUSES_SECS: [u64; 6] = [1, 2, 4, 8, 16, 32];

/// Sends the notices of a proxy, within limits that they all share.
#[derive(Debug)]
pub(super) struct Notifier {
    lifecycle: Arc<Lifecycle>,
    access: Arc<AccessControl>,
    searcher: Arc<Searcher>,
    traces: Arc<Traces>,
    /// The permits for [`PENDING_MAX`].
    pending: Semaphore,
    /// The permits for [`SENDING_MAX`].
    sending: Semaphore,
}

impl Notifier {
    pub(super) fn new(
        lifecycle: Arc<Lifecycle>,
        access: Arc<AccessControl>,
        searcher: Arc<Searcher>,
        traces: Arc<Traces>,
    ) -> Self {
        Self {
            lifecycle,
            access,
            searcher,
            traces,
            pending: Semaphore::new(PENDING_MAX),
            sending: Semaphore::new(SENDING_MAX),
        }
    }

    /// Notifies `agent` that `principal` may not resume a stream to `target`. `refused` is the request to resume.
    ///
    /// A notice opens no stream, so its answer is always a refusal. This returns the reason of the last one:
    ///
    /// | reason | meaning |
    /// |---|---|
    /// | `bad_target` | the notice has arrived |
    /// | `no_agent` | the agent was not found, or this proxy has dropped the notice |
    /// | any other | the notice has failed as a dial would |
    pub(super) async fn notify_refusal(
        &self,
        refused: Resume,
        agent: AgentRef,
        target: Target,
        principal: Principal,
        scope: SearchScope,
    ) -> Reason {
        let name = match (self.access.resolve(&agent), &principal) {
            // Nothing passes from one cluster to a third one.
            (Some(Destination::Cluster(_)), Principal::Cluster(_)) | (None, _) => None,
            (Some(destination), _) => destination.name(),
        };
        let (Some(name), Ok(_pending)) = (name, self.pending.try_acquire()) else {
            return Reason::NoAgent;
        };

        // Only the proxy to which the user is connected repeats the notice.
        let is_first_proxy = scope == SearchScope::Mesh && matches!(principal, Principal::User(_));
        let trace = self.traces.continue_trace(None);
        let mut request = DialRequest::new(agent, target, principal, DEADLINE, trace);
        request.resumption = Some(Arc::new(Resumption::notice(refused)));
        // Marked as a probe, so that the search tries each hop only once and does not wait for a better one.
        request.extensions.is_probe = true;

        let mut reason = self.send_notice(&name, &request, scope).await;
        for pause in PAUSES_SECS.map(Duration::from_secs) {
            // `bad_target` shows that the notice has arrived, and `not_allowed` would not change with a repetition.
            if !is_first_proxy || matches!(reason, Reason::BadTarget | Reason::NotAllowed) {
                break;
            }
            // Waits for the pause. A drain of this proxy ends the repetitions.
            let draining = self.lifecycle.wait_for(|phase| phase == Phase::Draining);
            if tokio::time::timeout(pause, draining).await.is_ok() {
                break;
            }
            reason = self.send_notice(&name, &request, scope).await;
        }
        reason
    }

    /// Sends the notice once, and returns the reason of the answer.
    async fn send_notice(
        &self,
        name: &AgentName,
        request: &DialRequest,
        scope: SearchScope,
    ) -> Reason {
        let _sending = self.sending.acquire().await;
        let mut early = EarlyBytes::default();
        let (_, answer) = Box::pin(self.searcher.search(name, request, scope, &mut early)).await;
        // Every node answers a notice with a refusal.
        answer
            .err()
            .map_or(Reason::Internal, |refusal| refusal.reason)
    }
}
