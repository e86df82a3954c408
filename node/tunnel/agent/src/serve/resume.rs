//! The agent's end of resumable streams, which survive the loss of a proxy or of a QUIC connection.
//!
//! The other end is the *origin*, in the user's process. A *path* is the chain of QUIC streams that currently connects
//! the two ends; [`mesh_io::forward::resumable`] explains how bytes continue on a new one. The agent keeps its
//! connection to the target meanwhile. `serve.rs` calls this module at two points:
//!
//! - A dial contains an *offer* to make its stream resumable. [`accept_offer`] decides on it, and [`begin`] answers
//!   with a *ticket*, which has the random id of the stream and the id of this process.
//! - Later, the origin presents that ticket in a *request to resume*, which arrives on a new path. [`serve`] checks the
//!   request, and passes the path to the stream. The origin numbers these requests, and the number is the *attempt*.
//!
//! Each stream has a task of its own (`resume/stream.rs`), because the tasks of a QUIC connection end with that
//! connection. `resume/table.rs` finds the task for a request, and `resume/chosen_ids.rs` serves origins whose ticket
//! was lost.

mod chosen_ids;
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
use super::revocation::{Reached, check_connected};
use super::{DEADLINE_MAX, ServeContext, ServedDial, access, authorize};
use crate::targets::{DialledAddress, TargetConnection, timed_out};

/// A dial that has reached its target, and whose offer was accepted.
pub(super) struct NewStream {
    pub(super) dial: Arc<ServedDial>,
    /// The result of [`accept_offer`].
    pub(super) offer: ResumeOffer,
    pub(super) target: TargetConnection,
    /// What `target` is connected to. Each request to resume checks that this is still allowed.
    pub(super) peer: Reached,
    /// The address of `target`, for the access log.
    pub(super) address: Option<DialledAddress>,
    /// When the dial arrived, for the access log.
    pub(super) started: Instant,
    /// Makes a leaving agent wait for the stream.
    pub(super) work: Option<Work>,
}

/// Returns the offer of `dial`, with its timeout limited to `agent.resume_timeout`.
///
/// Returns `None` if the dial has no offer or the timeout is zero. The stream is then a plain one.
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
    // A proxy that refuses the origin's request informs the agent with a *notice*, which has the form of a request.
    // Without it, the agent would keep the target's connection until the timeout. A notice is only recorded, and its
    // QUIC stream is closed with a refusal.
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

    let report = |original_dial: Option<&Dial>, refused: Option<&Refused>| {
        context.pool.metrics.resumed(refused);
        access::log_resumption(
            &context.pool.name,
            &context.pool.cluster,
            &connection.proxy,
            dial,
            original_dial,
            refused,
        );
    };
    let entry = match admitted {
        Ok(entry) => entry,
        Err(refused) => {
            // The origin gives up after these two reasons, so the stream need not wait for another request.
            if matches!(refused.reason, Reason::NotAllowed | Reason::BadTarget) {
                record_refusal(context, dial, request.id, request.attempt);
            }
            report(None, Some(&refused));
            return refuse(&mut send, &mut recv, refused.understood()).await;
        }
    };

    // Attribute the new path to the client that opened the stream, in case it stalls.
    send.meter().set_client(&entry.dial);
    let original = entry.dial.clone();
    let (outcome, attached) = oneshot::channel();
    entry.offer_path(NewPath {
        tunnel: as_path(context, connection, send, recv),
        connection: connection.clone(),
        attempt: request.attempt,
        received: request.received,
        outcome,
    });

    // If the stream's task never takes the path, the path is dropped with the entry at the latest, which ends the wait
    // below. This function must therefore not keep the entry alive.
    drop(entry);
    let why = match attached.await {
        Ok(Ok(())) => return report(Some(&original.dial), None),
        Ok(Err(violation)) => format!("the request is outdated: {violation}"),
        Err(_) => "a later request has replaced this one, or the stream has ended".to_owned(),
    };
    report(None, Some(&Refused::new(Reason::Lost, &why)));
}

/// Records that a request to resume was refused for a reason that a retry does not change.
///
/// This ends the stream if it has no path, or loses its path soon. A stream whose path works continues.
fn record_refusal(context: &ServeContext, dial: &Dial, id: ResumeId, attempt: u64) {
    if let Some(entry) = context.resumable.find(id, dial) {
        // The origin can notice the loss of a path before the agent does, so the refusal stays valid until the agent
        // would have noticed too. A path that outlasts this time was working.
        let time_to_notice_loss = 2 * context.config().common.quic.idle_timeout;
        entry.refuse_attempt(attempt, Instant::now() + time_to_notice_loss);
    }
}

/// Checks a request to resume like a new dial, and returns the stream that it names.
///
/// The reason of a refusal directs the origin: it gives up after `NotAllowed` and `BadTarget`, and tries again after
/// `NoAgent` and `Lost`.
async fn admit(
    context: &ServeContext,
    dial: &Dial,
    request: &Resume,
) -> Result<Arc<StreamEntry>, Refused> {
    authorize(context, dial, IpProtocol::Tcp).await?;

    // Several processes can run as the same agent, and only the one that issued the ticket has the stream. If that
    // process is known to have ended, the refusal is final. Otherwise, another attempt may reach it.
    if instance::has_ended(&context.pool.instance, &request.instance) {
        let message = "the process of the agent that held the stream has ended";
        return Err(Refused::new(Reason::BadTarget, message));
    }
    if request.instance != context.pool.instance {
        let message = format!("this is another process of the agent {}", context.pool.name);
        return Err(Refused::new(Reason::NoAgent, &message));
    }

    // A stream of another principal or target gets the same answer as a missing one, so that the answer does not reveal
    // a valid id.
    let entry = context.resumable.find(request.id, dial).ok_or_else(|| {
        let message =
            "the agent no longer has the stream: it has ended, or its time to resume has passed";
        let refused = Refused::new(Reason::BadTarget, message);
        if context.resumable.withdraw(request.id) {
            refused.undelivered()
        } else {
            refused
        }
    })?;
    check_connected(context, &dial.target, entry.peer).await?;

    if !entry.admit_attempt(request.attempt) {
        let message = "a later request has resumed the stream";
        return Err(Refused::new(Reason::Lost, message));
    }
    Ok(entry)
}

/// Turns a QUIC stream into a path.
///
/// The agent closes a connection that it no longer needs only after the tasks of its streams have ended. A resumable
/// stream's task does not belong to the connection, so the path holds a token that keeps the connection open instead.
fn as_path(
    context: &ServeContext,
    connection: &ProxyConnectionHandle,
    send: TunnelSend,
    recv: RecvStream,
) -> TunnelStream {
    // If the agent exits, it then closes this connection with a code that stops the origins from trying to resume.
    connection.has_resumable.store(true, Ordering::Relaxed);
    let meter = send.meter().clone();
    let in_use = connection.quic.streams.token();
    meter.on_end(Box::new(move |_| drop(in_use)));
    TunnelStream::of(send, TunnelRecv::new(recv, meter, &context.pool.budget))
}
