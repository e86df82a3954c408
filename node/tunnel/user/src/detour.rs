//! Dials through the user's other proxies, if the one in use cannot reach the agent.
//!
//! A client sends its dials to one proxy, which normally reaches every agent, directly or through a peer. While the
//! link between two zones is down, it reaches only the agents on its own side. Moving the client to another proxy would
//! not help, because the client may need agents on both sides. Instead, single dials take a *detour*: they go through
//! another proxy, while the client stays where it is. The connections for this are the [*spare*
//! connections](super::spares).
//!
//! `dial.rs` calls this module at two points:
//!
//! - After the client's own proxy has refused a dial for a reason in [`is_without_path`], [`search`] tries the other
//!   proxies, and records the result in [`Detours`].
//! - Before each dial, [`known`] looks for a recent result. If there is one, [`follow`] dials through that proxy first.
//!
//! Resumable streams search by themselves (`resume/search.rs`), and share the recorded results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use certs::Kind;
use mesh_link::dial::{DialFailure, EarlyBytes};
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::refusal::Reason;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::ClientContext;
use super::connection::UserConnection;
use super::dial::{self, DialError, DialledStream, Purpose, Request};

/// The deadline of the dial at each proxy that a search tries. A proxy that has just lost the agent waits for it until
/// this deadline.
pub(super) const SEARCH_DEADLINE: Duration = Duration::from_secs(3);

/// How long after a successful search the dials to that agent try the same proxy first.
const FOUND_LIFETIME: Duration = Duration::from_secs(60);

/// How long no further search is made for an agent that no proxy has reached.
const MISSING_LIFETIME: Duration = Duration::from_secs(5);

/// The most agents whose results are kept.
const AGENTS_MAX: usize = 1024;

/// The results of recent searches, so that not every dial repeats the search.
///
/// For each agent, it has the proxy that has reached the agent, or `None` if no proxy has, and the time at which this
/// result expires.
#[derive(Debug, Default)]
pub(super) struct Detours(Mutex<BTreeMap<AgentRef, (Option<NodeName>, Instant)>>);

impl Detours {
    /// Replaces the result for `agent`, and removes expired ones. The new result is dropped if [`AGENTS_MAX`] others
    /// remain.
    pub(super) fn record(&self, agent: &AgentRef, proxy: Option<&NodeName>) {
        let now = Instant::now();
        let mut results = self.0.lock();
        results.retain(|other, (_, until)| *until > now && other != agent);
        if results.len() < AGENTS_MAX {
            let lifetime = proxy.map_or(MISSING_LIFETIME, |_| FOUND_LIFETIME);
            results.insert(agent.clone(), (proxy.cloned(), now + lifetime));
        }
    }

    /// Returns `None` if there is no recent result, and `Some(None)` if a recent search has found no proxy.
    fn get(&self, agent: &AgentRef) -> Option<Option<NodeName>> {
        let (proxy, until) = self.0.lock().get(agent)?.clone();
        (until > Instant::now()).then_some(proxy)
    }
}

/// Returns whether a refusal with this reason can mean that the proxy cannot reach the agent, so that another proxy may
/// succeed.
pub(super) fn is_without_path(reason: Reason) -> bool {
    matches!(reason, Reason::NoAgent | Reason::Lost | Reason::Timeout)
}

/// Returns the spare connection through which a recent search has reached the agent.
pub(super) fn known(context: &ClientContext, agent: &AgentRef) -> Option<Arc<UserConnection>> {
    context.spares.get(&context.detours.get(agent)??)
}

/// Dials on `spare`, the connection that [`known`] has returned.
///
/// Returns `None` if the caller should repeat the dial at the client's own proxy.
pub(super) async fn follow(
    context: &ClientContext,
    spare: &Arc<UserConnection>,
    request: &Request,
    purpose: Purpose<'_>,
    early: &mut EarlyBytes<'_>,
) -> Option<Result<DialledStream, DialError>> {
    let result = attempt(
        context,
        spare,
        request,
        (purpose, context.config.dial_deadline),
        early,
    )
    .await;

    // Forget the detour after a failure, because the client's own proxy may do better for the next dial. Keep it if the
    // target itself has refused or the local socket has failed: the detour is not at fault then.
    if !matches!(
        result,
        Some(
            Ok(_)
                | Err(DialError::Refused {
                    reason: Reason::Refused,
                    ..
                } | DialError::Local(_))
        )
    ) {
        context.detours.0.lock().remove(&request.agent);
    }
    result
}

/// Tries the other proxies one after another, after the proxy of `current` has failed to reach the agent.
///
/// Returns the first stream, or the first error after which no further proxy is tried. If there is neither, it returns
/// a `NotAllowed` if a proxy has answered so. Otherwise it returns `None`, and the caller keeps its own refusal. It
/// also returns `None` at once if detours are not permitted, or if a recent search has found no proxy.
pub(super) async fn search(
    context: &ClientContext,
    current: &Arc<UserConnection>,
    request: &Request,
    purpose: Purpose<'_>,
    early: &mut EarlyBytes<'_>,
) -> Option<Result<DialledStream, DialError>> {
    let detours = &context.detours;
    let agent = &request.agent;
    if !are_permitted(context, current) || detours.get(agent) == Some(None) {
        return None;
    }

    context.spares.request(current);
    let until = Instant::now() + context.config.dial_deadline;
    let mut tried = vec![current.proxy.clone()];
    let mut forbidden = None;
    while Instant::now() < until
        && let Ok(Some(spare)) = timeout_at(until, context.spares.other_than(&tried)).await
    {
        tried.push(spare.proxy.clone());
        match attempt(context, &spare, request, (purpose, SEARCH_DEADLINE), early).await {
            None => {}
            // The grants of the next proxy may differ.
            Some(Err(
                error @ DialError::Refused {
                    reason: Reason::NotAllowed,
                    ..
                },
            )) => forbidden = Some(Err(error)),
            // Either the target is slow, or this proxy's connection to the agent does not respond either.
            Some(Err(DialError::Refused {
                reason: Reason::Timeout,
                ..
            })) if !early.were_sent() => {}
            Some(result) => {
                if result.is_ok() {
                    detours.record(agent, Some(&spare.proxy));
                }
                return Some(result);
            }
        }
    }

    if forbidden.is_none() {
        detours.record(agent, None);
    }
    forbidden
}

/// Returns whether the client may take detours. Only a client with a user's certificate does, with two exceptions:
///
/// - It needs this particular proxy, and not only a way to an agent (`takes_leaving`).
/// - Its proxy is isolated, that is, none of the proxy's peers and agents responds. The client is already trying to
///   replace such a proxy.
pub(super) fn are_permitted(context: &ClientContext, current: &UserConnection) -> bool {
    !context.config.takes_leaving
        && !current.is_isolated()
        && current.credentials.identity().kind == Kind::User
}

/// Dials once on a spare connection.
///
/// Returns `None` if this proxy cannot serve the dial and no target has received any of its `early` bytes, so that it
/// is safe to repeat the dial elsewhere.
async fn attempt(
    context: &ClientContext,
    spare: &Arc<UserConnection>,
    request: &Request,
    (purpose, deadline): (Purpose<'_>, Duration),
    early: &mut EarlyBytes<'_>,
) -> Option<Result<DialledStream, DialError>> {
    let acquired = (spare, spare.quic.streams.token());
    let failure = match dial::attempt(context, acquired, request, (purpose, deadline), early).await
    {
        Ok(dialled) => {
            return Some(Ok(DialledStream {
                is_detour: true,
                ..dialled
            }));
        }
        Err(failure) => failure,
    };

    if let DialFailure::Refused(refused) = &failure {
        spare.handle_refusal(refused);
    }
    let reason = failure.reason();
    let is_unable = reason.may_try_elsewhere()
        || matches!(reason, Reason::NoAgent | Reason::Lost | Reason::Unsupported);
    (early.were_sent() || !is_unable)
        .then(|| Err(DialError::of(failure, spare.proxy.clone(), deadline)))
}
