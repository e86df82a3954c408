//! Dials through the user's other proxies, if the one in use has no path to the agent.
//!
//! The client does not move for this: while the link between two zones is down, its agents may be on both sides.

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

/// The deadline at each proxy of a search. A proxy that has just lost the agent uses all of it.
pub(super) const SEARCH_DEADLINE: Duration = Duration::from_secs(3);

/// How long dials begin at the proxy that has reached their agent.
const FOUND_LIFETIME: Duration = Duration::from_secs(60);

/// How long no further search is made for an agent that no proxy has reached.
const MISSING_LIFETIME: Duration = Duration::from_secs(5);

/// The most agents whose results are kept.
const AGENTS_MAX: usize = 1024;

/// The results of recent searches: the proxy that reaches each agent, if any, and until when that counts.
#[derive(Debug, Default)]
pub(super) struct Detours(Mutex<BTreeMap<AgentRef, (Option<NodeName>, Instant)>>);

impl Detours {
    pub(super) fn record(&self, agent: &AgentRef, proxy: Option<&NodeName>) {
        let (now, mut results) = (Instant::now(), self.0.lock());
        results.retain(|other, (_, until)| *until > now && other != agent);
        if results.len() < AGENTS_MAX {
            let lifetime = proxy.map_or(MISSING_LIFETIME, |_| FOUND_LIFETIME);
            results.insert(agent.clone(), (proxy.cloned(), now + lifetime));
        }
    }

    fn get(&self, agent: &AgentRef) -> Option<Option<NodeName>> {
        let (proxy, until) = self.0.lock().get(agent)?.clone();
        (until > Instant::now()).then_some(proxy)
    }
}

/// Whether another proxy may succeed after a refusal with this reason.
pub(super) fn is_without_path(reason: Reason) -> bool {
    matches!(reason, Reason::NoAgent | Reason::Lost | Reason::Timeout)
}

/// Returns the spare connection through which a recent search has reached the agent.
pub(super) fn known(context: &ClientContext, agent: &AgentRef) -> Option<Arc<UserConnection>> {
    context.spares.get(&context.detours.get(agent)??)
}

/// Dials on the result of [`known`]. Returns `None` if the dial should be repeated as usual.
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
    // The client's own proxy may have a better answer for the next dial, unless this one is from the target.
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

/// Tries one proxy after the other, after that of `current` has found no path. Returns `None` if none has a better answer.
pub(super) async fn search(
    context: &ClientContext,
    current: &Arc<UserConnection>,
    request: &Request,
    purpose: Purpose<'_>,
    early: &mut EarlyBytes<'_>,
) -> Option<Result<DialledStream, DialError>> {
    let (detours, agent) = (&context.detours, &request.agent);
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
            // Either the target is slow, or the path of this proxy is silent too.
            Some(Err(DialError::Refused {
                reason: Reason::Timeout,
                ..
            })) => {}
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

/// A client that needs one proxy takes no detours. Nor does one at an isolated proxy, which it is trying to replace.
pub(super) fn are_permitted(context: &ClientContext, current: &UserConnection) -> bool {
    !context.config.takes_leaving
        && !current.is_isolated()
        && current.credentials.identity().kind == Kind::User
}

/// Returns `None` if this proxy cannot serve the dial, and no target has received any of its bytes.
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
    let is_unsent = if let DialFailure::Refused(refused) = &failure {
        spare.handle_refusal(refused);
        true
    } else {
        !early.were_sent()
    };
    let reason = failure.reason();
    let is_unable = reason.may_try_elsewhere()
        || matches!(reason, Reason::NoAgent | Reason::Lost | Reason::Unsupported);
    (!is_unsent || !is_unable).then(|| Err(DialError::of(failure, spare.proxy.clone(), deadline)))
}
