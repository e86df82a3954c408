//! Resumable streams at the agent: accepts offers, and checks requests to resume.
//!
//! A stream has a task of its own (`resume/stream.rs`), because the tasks of a connection end with it. `resume/table.rs`
//! finds that task for a new path.

mod stream;
mod table;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_link::answer::refuse;
use mesh_link::drain::Work;
use mesh_link::instance;
use mesh_link::quic::{RecvStream, TunnelRecv, TunnelSend, TunnelStream};
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Dial, Refused, Resume, ResumeId, ResumeOffer};
use tokio::sync::oneshot;
use tokio::time::Instant;

pub(super) use self::table::ResumableStreams;
use self::table::{NewPath, StreamEntry};
use super::targets::{Reached, TargetConnection, check_connected, timed_out};
use super::{DEADLINE_MAX, ServeContext, ServedDial, access, authorize};

const LOG_TARGET: &str = "node::agent::session";

/// A dial that has reached its target, and whose offer was accepted.
pub(super) struct NewStream {
    pub(super) dial: Arc<ServedDial>,
    pub(super) offer: ResumeOffer,
    pub(super) target: TargetConnection,
    pub(super) peer: Reached,
    pub(super) started: Instant,
    /// Makes a leaving agent wait for the stream.
    pub(super) work: Option<Work>,
}

/// Returns the offer of `dial` with the agent's limit applied, unless the stream is to be a plain one.
pub(super) fn accept_offer(context: &ServeContext, dial: &Dial) -> Option<ResumeOffer> {
    let mut offer = dial.resume_offer()?;
    let timeout_ms_max = context.config().resume_timeout.as_millis();
    offer.timeout_ms = offer
        .timeout_ms
        .min(timeout_ms_max.try_into().unwrap_or(u64::MAX));
    (offer.timeout_ms > 0).then_some(offer)
}

/// Answers the dial, and starts the task of its stream.
pub(super) fn begin(
    context: &Arc<ServeContext>,
    connection: &Arc<ProxyConnectionHandle>,
    new: NewStream,
    send: TunnelSend,
    recv: RecvStream,
) {
    let tunnel = as_path(context, connection, send, recv);
    stream::spawn(context.clone(), connection.clone(), new, tunnel);
}

/// Serves a request to resume: passes the path to its stream, or refuses it. It never connects to a target.
pub(super) async fn serve(
    context: &ServeContext,
    connection: &Arc<ProxyConnectionHandle>,
    dial: &Dial,
    request: &Resume,
    mut send: TunnelSend,
    mut recv: RecvStream,
) {
    if let Some(attempt) = dial.refused_attempt() {
        record_refusal(context, dial, request.id, attempt);
        let answer = Refused::new(Reason::BadTarget, "a notice opens no path");
        return refuse(&mut send, &mut recv, answer).await;
    }
    let deadline = Duration::from_millis(dial.deadline_ms).min(DEADLINE_MAX);
    let admitted = tokio::select! {
        biased;
        admitted = admit(context, dial, request) => admitted,
        () = send.stopped() => return,
        () = tokio::time::sleep(deadline) => Err(timed_out(&dial.target, deadline)),
    };
    let report = |first: Option<&Dial>, refused: Option<&Refused>| {
        context.pool.metrics.resumed(refused);
        access::log_resumption(
            &context.pool.name,
            &context.pool.cluster,
            &connection.proxy,
            dial,
            first,
            refused,
        );
    };
    let entry = match admitted {
        Ok(entry) => entry,
        Err(refused) => {
            if matches!(refused.reason, Reason::NotAllowed | Reason::BadTarget) {
                record_refusal(context, dial, request.id, request.attempt);
            }
            report(None, Some(&refused));
            return refuse(&mut send, &mut recv, refused.understood()).await;
        }
    };
    send.meter().set_client(&entry.dial);
    let (first, (outcome, attached)) = (entry.dial.clone(), oneshot::channel());
    entry.offer_path(NewPath {
        tunnel: as_path(context, connection, send, recv),
        connection: connection.clone(),
        attempt: request.attempt,
        received: request.received,
        outcome,
    });
    // A path that the task does not take ends with the entry at the latest.
    drop(entry);
    let why = match attached.await {
        Ok(Ok(())) => return report(Some(&first.dial), None),
        Ok(Err(violation)) => format!("the request is outdated: {violation}"),
        Err(_) => "a later request has replaced this one, or the stream has ended".to_owned(),
    };
    report(None, Some(&Refused::new(Reason::Lost, &why)));
}

/// Ends the stream of a request that was refused for good, unless it has a path that works.
fn record_refusal(context: &ServeContext, dial: &Dial, id: ResumeId, attempt: u64) {
    if let Some(entry) = context.resumable.find(id, dial) {
        // The origin can notice the loss of a path before the agent does. A path that outlasts this time has worked.
        let detection = 2 * context.config().common.quic.idle_timeout;
        entry.refuse_attempt(attempt, Instant::now() + detection);
    }
}

/// Applies the checks of a dial again, and finds the stream.
async fn admit(
    context: &ServeContext,
    dial: &Dial,
    request: &Resume,
) -> Result<Arc<StreamEntry>, Refused> {
    authorize(context, dial, IpProtocol::Tcp).await?;
    if instance::has_ended(&context.pool.instance, &request.instance) {
        let message = "the process of the agent that held the stream has ended";
        return Err(Refused::new(Reason::BadTarget, message));
    }
    if request.instance != context.pool.instance {
        let message = format!("this is another process of the agent {}", context.pool.name);
        return Err(Refused::new(Reason::NoAgent, &message));
    }
    // The same answer for a stream of another principal or target, so that it does not reveal a valid id.
    let entry = context.resumable.find(request.id, dial).ok_or_else(|| {
        let message =
            "the agent no longer has the stream: it has ended, or its time to resume has passed";
        Refused::new(Reason::BadTarget, message)
    })?;
    check_connected(context, &dial.target, entry.peer).await?;
    if !entry.admit_attempt(request.attempt) {
        let message = "a later request has resumed the stream";
        return Err(Refused::new(Reason::Lost, message));
    }
    Ok(entry)
}

/// Returns a tunnel that keeps its connection from closing in order, as the task of a plain stream does.
fn as_path(
    context: &ServeContext,
    connection: &ProxyConnectionHandle,
    send: TunnelSend,
    recv: RecvStream,
) -> TunnelStream {
    connection.has_resumable.store(true, Ordering::Relaxed);
    let (meter, in_use) = (send.meter().clone(), connection.quic.streams.token());
    meter.on_end(Box::new(move |_| drop(in_use)));
    TunnelStream::of(send, TunnelRecv::new(recv, meter, &context.pool.budget))
}
