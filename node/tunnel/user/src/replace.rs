//! Looks for a replacement of a connection that is still open: after the credentials have changed, while its proxy
//! is isolated, silent or far, and when a stream cannot resume through it. The connection stays in use until there is a
//! better one.

use std::sync::Weak;
use std::time::Duration;

use mesh_link::connect::AddressUse;
use mesh_proto::backoff::Backoff;
use tokio::time::Instant;

use super::ClientContext;
use super::candidates::Candidates;
use super::connect::{self, Acceptable, Accepted};
use super::connection::{ProxyReach, UserConnection};
use super::event::{Event, ReplaceReason};
use super::near;
use super::reconnect::{BACKOFF_FIRST, BACKOFF_MAX, retry_delay};

/// The pause after a search that has found no other proxy for a stream.
const RESUME_SEARCH_PAUSE: Duration = Duration::from_secs(3);

/// Completes with a connection that should replace `current`. See [`near::find`] for `start` and `retiring`.
pub(super) async fn find(
    context: &ClientContext,
    current: &UserConnection,
    start: near::Start,
    retiring: Vec<Weak<UserConnection>>,
) -> (Accepted, ReplaceReason) {
    tokio::select! {
        biased;
        accepted = with_new_credentials(context, current) => (accepted, ReplaceReason::NewCertificate),
        accepted = away_from_isolation(context, current) => (accepted, ReplaceReason::Isolated),
        accepted = able_to_resume(context, current) => (accepted, ReplaceReason::CannotResume),
        accepted = near::find(context, current, start, retiring) => (accepted, ReplaceReason::Nearer),
    }
}

async fn with_new_credentials(context: &ClientContext, current: &UserConnection) -> Accepted {
    let mut changes = context.credentials.changes();
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    let mut candidates = Candidates::default();
    loop {
        if context.credentials.now().chain() == current.credentials.chain() {
            changes.changed().await;
            backoff.reset();
            continue;
        }
        let mut acceptable = Acceptable::as_good_as(current);
        // A far proxy is better than a certificate that expires.
        if backoff.attempts() > 0 && matches!(acceptable, Acceptable::AsNearAs(_)) {
            acceptable = Acceptable::NotIsolated;
        }
        let round = connect::round(context, &mut candidates, AddressUse::Configured, acceptable);
        let failures = match Box::pin(round).await {
            Ok(accepted) => return accepted,
            Err(failures) => failures,
        };
        let retry_in = retry_delay(&mut backoff, &mut context.random.generator());
        if backoff.attempts() == 1 {
            context.report(&Event::Unreachable { failures, retry_in });
        }
        tokio::time::sleep(retry_in).await;
    }
}

async fn away_from_isolation(context: &ClientContext, current: &UserConnection) -> Accepted {
    if context.config.takes_leaving {
        return std::future::pending().await;
    }
    let other = Acceptable::OtherThan(std::slice::from_ref(&current.proxy));
    loop {
        current.wait_for_reach(ProxyReach::is_isolated).await;
        tokio::select! {
            biased;
            () = current.wait_for_reach(|reach| !reach.is_isolated()) => {}
            accepted = search(context, current, other) => return accepted,
        }
    }
}

/// Completes with any new connection while `current` is silent.
pub(super) async fn away_from_silence(
    context: &ClientContext,
    current: &UserConnection,
) -> Accepted {
    let since = Instant::now();
    loop {
        current.quic.until_silence_is(true).await;
        context
            .transports
            .flow_silent(&current.quic, since, Duration::ZERO);
        tokio::select! {
            biased;
            () = current.quic.until_silence_is(false) => context.transports.flow_answered(&current.quic),
            accepted = search(context, current, Acceptable::Any) => return accepted,
        }
    }
}

async fn able_to_resume(context: &ClientContext, current: &UserConnection) -> Accepted {
    let mut requests = current.unable_to_resume.subscribe();
    let mut candidates = Candidates::default();
    loop {
        // Cannot fail: `current` owns the sender.
        let _ = requests.wait_for(|unable| !unable.is_empty()).await;
        let unable = current.unable_to_resume.borrow().clone();
        candidates.mark_used(current.candidate.clone());
        let acceptable = Acceptable::OtherThan(&unable);
        let round = connect::round(context, &mut candidates, AddressUse::Configured, acceptable);
        if let Ok(accepted) = Box::pin(round).await {
            return accepted;
        }
        // A stream that still waits then repeats its request.
        tokio::time::sleep(RESUME_SEARCH_PAUSE).await;
        current.unable_to_resume.send_replace(Vec::new());
    }
}

/// Also tries the current address, because a load balancer may select another proxy there.
async fn search(
    context: &ClientContext,
    current: &UserConnection,
    acceptable: Acceptable<'_>,
) -> Accepted {
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    let mut candidates = Candidates::default();
    loop {
        candidates.mark_used(current.candidate.clone());
        let round = connect::round(context, &mut candidates, AddressUse::Configured, acceptable);
        if let Ok(accepted) = Box::pin(round).await {
            return accepted;
        }
        current.mark_without_alternative();
        tokio::time::sleep(retry_delay(&mut backoff, &mut context.random.generator())).await;
    }
}
