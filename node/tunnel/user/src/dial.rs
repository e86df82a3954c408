//! Opens a stream to a target over the current connection.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_link::dial::{DialFailure, EarlyBytes, PendingDial, Resumption};
use mesh_link::quic::TunnelStream;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::{Dial, Resume, ResumeAnswer, ResumeRequest};
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::connection::{ProxyReach, UserConnection};
use super::resume::{LostOffer, Offer};
use super::{ClientContext, ClientState, GaveUp, detour, head_start};

/// The most connections on which one dial is tried.
const ATTEMPTS_MAX: usize = 4;

/// The longest that a dial waits for another proxy after an isolated one has refused it.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(3);

/// How long after the deadline the client still waits, because the proxy's refusal at the deadline contains the cause.
pub(super) const DEADLINE_GRACE: Duration = Duration::from_secs(1);

/// A target of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The agent that serves the target.
    pub agent: AgentRef,
    /// The target.
    pub target: Target,
}

/// An error of a dial.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// A proxy or an agent refused the dial.
    #[error("{message} (reported by {proxy})")]
    Refused {
        /// The proxy that answered.
        proxy: NodeName,
        /// The reason, for programs.
        reason: Reason,
        /// The reason, for people.
        message: String,
    },
    /// The connection to the proxy ended before the answer, and the dial may not be repeated automatically.
    #[error("the request to {proxy} was lost: {error}; try again")]
    Lost {
        /// The proxy.
        proxy: NodeName,
        /// How the connection ended.
        error: String,
    },
    /// There was no connection to a proxy.
    #[error("could not connect to any proxy within {waited:?}")]
    NoProxy {
        /// The duration of the wait.
        waited: Duration,
    },
    /// The client has stopped trying to connect, or has ended.
    #[error("{}", .0.as_ref().map_or_else(|| "the client has ended".to_owned(), ToString::to_string))]
    Ended(Option<GaveUp>),
    /// The local connection failed during the dial.
    #[error("the local connection failed: {0}")]
    Local(io::Error),
}

impl DialError {
    /// Returns the name for programs, from a closed set: a [`Reason`], `no_proxy`, `ended` or `local`.
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Refused { reason, .. } => reason.as_str(),
            Self::Lost { .. } => Reason::Lost.as_str(),
            Self::NoProxy { .. } => "no_proxy",
            Self::Ended(_) => "ended",
            Self::Local(_) => "local",
        }
    }

    pub(super) fn of(failure: DialFailure, proxy: NodeName, deadline: Duration) -> Self {
        let (reason, message) = (
            failure.reason(),
            failure.diagnosis("the proxy", deadline).to_string(),
        );
        match failure {
            DialFailure::Local(error) => Self::Local(error),
            DialFailure::Ended | DialFailure::Lost(_) | DialFailure::Silent => Self::Lost {
                proxy,
                error: message,
            },
            DialFailure::Refused(_)
            | DialFailure::StreamLimit
            | DialFailure::ApplicationLimit
            | DialFailure::Timeout
            | DialFailure::Encode(_)
            | DialFailure::Malformed(_) => Self::Refused {
                proxy,
                reason,
                message,
            },
        }
    }
}

/// What a dial requests.
#[derive(Debug, Clone, Copy)]
pub(super) enum Purpose<'a> {
    Plain(IpProtocol),
    /// A plain stream to the signer, for a machine that had this certificate.
    EnrolAgain(&'a [u8]),
    /// A stream that may be resumable.
    Offer(&'a Offer),
    /// A new path.
    Resume(Resume),
    /// A path for the stream of an offer that has had no answer.
    Find(&'a LostOffer),
}

/// A dial that has succeeded.
pub(super) struct DialledStream {
    pub(super) tunnel: TunnelStream,
    pub(super) connection: Arc<UserConnection>,
    /// Whether that is a spare connection, and not the one in use.
    pub(super) is_detour: bool,
    pub(super) answer: Option<ResumeAnswer>,
}

pub(super) async fn dial(
    context: &ClientContext,
    request: &Request,
    purpose: Purpose<'_>,
    early: &mut EarlyBytes<'_>,
) -> Result<DialledStream, DialError> {
    // Boxed, like the search below, so that other dials do not reserve memory for it.
    if let Some(spare) = detour::known(context, &request.agent)
        && let Some(result) =
            Box::pin(detour::follow(context, &spare, request, purpose, early)).await
    {
        return result;
    }
    let config = &context.config;
    let mut tried = Weak::new();
    let mut error = DialError::NoProxy {
        waited: config.wait_max,
    };
    // Limits all waits for a connection together.
    let wait_until = Instant::now() + config.wait_max;
    for _ in 0..ATTEMPTS_MAX {
        let (connection, result) = if early.is_absent()
            && !config.takes_leaving
            && let Some(offered) = context.head_start.want()
            && let Some(dialled) = Box::pin(head_start::dial(
                context,
                offered,
                (request, purpose),
                wait_until,
            ))
            .await
        {
            dialled
        } else {
            let (connection, in_use) = tokio::select! {
                biased;
                acquired = acquire_for_request(context, &tried) => acquired?,
                () = tokio::time::sleep_until(wait_until) => break,
                error = early.fill() => return Err(DialError::Local(error)),
            };
            let terms = (purpose, config.dial_deadline);
            let result = attempt(context, (&connection, in_use), request, terms, early).await;
            (connection, result)
        };
        tried = Arc::downgrade(&connection);
        let failure = match result {
            Ok(dialled) => return Ok(dialled),
            Err(failure) => failure,
        };
        let may_retry = if let DialFailure::Refused(refused) = &failure {
            let proxy_leaves = connection.handle_refusal(refused);
            let found_no_path = detour::is_without_path(refused.reason);
            let is_replaced = found_no_path && is_replaced_soon(context, &connection).await;
            if found_no_path && !is_replaced {
                let search = detour::search(context, &connection, request, purpose, early);
                if let Some(result) = Box::pin(search).await {
                    return result;
                }
            }
            proxy_leaves || is_replaced
        } else {
            let is_lost = failure.reason() == Reason::Lost || connection.quic.is_silent();
            is_lost && !early.were_sent() && !matches!(failure, DialFailure::Local(_))
        };
        if matches!(failure, DialFailure::Timeout) {
            // The same connection may answer again.
            tried = Weak::new();
        }
        error = DialError::of(failure, connection.proxy.clone(), config.dial_deadline);
        if !may_retry || (connection.quic.is_silent() && Instant::now() >= wait_until) {
            break;
        }
    }
    Err(error)
}

/// Returns whether a connection to an isolated proxy has been replaced, after a short wait for the search.
async fn is_replaced_soon(context: &ClientContext, connection: &Arc<UserConnection>) -> bool {
    if !connection.is_isolated() || context.config.takes_leaving {
        return false;
    }
    let except = Arc::downgrade(connection);
    tokio::select! {
        biased;
        other = acquire(context, &except) => other.is_ok(),
        () = connection.wait_for_reach(|reach| reach != ProxyReach::Isolated) => false,
        () = tokio::time::sleep(REPLACEMENT_WAIT) => false,
    }
}

/// Completes when `connection` is silent, and the client has another one.
pub(super) async fn superseded(context: &ClientContext, connection: &Arc<UserConnection>) {
    connection.quic.until_silence_is(true).await;
    let _ = Box::pin(acquire(context, &Arc::downgrade(connection))).await;
    connection.quic.until_silence_is(true).await;
}

/// Like [`acquire`], but does not wait for another login.
pub(super) async fn acquire_for_request(
    context: &ClientContext,
    except: &Weak<UserConnection>,
) -> Result<(Arc<UserConnection>, TaskTrackerToken), DialError> {
    tokio::select! {
        biased;
        acquired = acquire(context, except) => acquired,
        Some(why) = async { context.ended_login() } => Err(DialError::Ended(Some(GaveUp::Expired(why)))),
    }
}

/// Waits for an open connection other than `except`. The token keeps it open if it is replaced.
pub(super) async fn acquire(
    context: &ClientContext,
    except: &Weak<UserConnection>,
) -> Result<(Arc<UserConnection>, TaskTrackerToken), DialError> {
    let mut state = context.state.subscribe();
    let wanted = |state: &ClientState| match state {
        ClientState::Connecting => false,
        ClientState::Connected(connection) => {
            connection.quic.is_open() && Arc::as_ptr(connection) != except.as_ptr()
        }
        ClientState::Failed(_) => true,
    };
    tokio::select! {
        biased;
        () = context.cut.cancelled() => Err(DialError::Ended(None)),
        state = state.wait_for(wanted) => match state.as_deref() {
            Ok(ClientState::Connected(connection)) => Ok((connection.clone(), connection.quic.streams.token())),
            Ok(ClientState::Failed(gave_up)) => Err(DialError::Ended(Some(gave_up.clone()))),
            Ok(ClientState::Connecting) | Err(_) => Err(DialError::Ended(None)),
        },
    }
}

/// Dials on one connection. The stream keeps the token of [`acquire`].
pub(super) async fn attempt(
    context: &ClientContext,
    (connection, in_use): (&Arc<UserConnection>, TaskTrackerToken),
    request: &Request,
    (purpose, deadline): (Purpose<'_>, Duration),
    early: &mut EarlyBytes<'_>,
) -> Result<DialledStream, DialFailure> {
    let until = Instant::now() + deadline;
    let mut pending = PendingDial::open(&connection.quic, until, &context.metrics, early).await?;
    pending.defer_early_bytes(!connection.is_fresh());
    let resumption = match purpose {
        Purpose::Plain(protocol) => {
            pending.set_protocol(protocol, true);
            None
        }
        Purpose::EnrolAgain(_) => None,
        Purpose::Offer(offer) => {
            let prepared = offer.prepare(context, connection, &request.agent, &mut pending);
            Some(ResumeRequest::Offer(prepared.await?))
        }
        Purpose::Resume(resume) => Some(ResumeRequest::Resume(resume)),
        Purpose::Find(lost) => Some(ResumeRequest::Resume(lost.next_request())),
    };
    let resumption = resumption.map(Resumption::new);
    pending.set_resumption(resumption.as_ref());
    let mut dial = Dial {
        target: request.target.clone(),
        agent: request.agent.clone(),
        principal: Principal::User(context.config.credentials.identity().name.clone()),
        hops_left: 1,
        deadline_ms: whole_ms(deadline),
        trace: None,
        ext: Vec::new(),
    };
    if let Purpose::EnrolAgain(previous) = purpose {
        dial = dial.with_previous_certificate(previous);
    }
    let mut until = Instant::now() + deadline + DEADLINE_GRACE;
    if !connection.is_accepted() {
        // The proxy's deadline begins only when it has accepted the user.
        until += context.config.quic.handshake_timeout;
        dial = dial.with_head_start();
    }
    let silence = async {
        let left_isolated_proxy = async {
            connection.wait_for_reach(ProxyReach::is_isolated).await;
            let _ = acquire(context, &Arc::downgrade(connection)).await;
        };
        tokio::select! {
            biased;
            () = superseded(context, connection) => {}
            () = left_isolated_proxy => {}
        }
    };
    let result = pending.request(dial, until, silence, &context.budget).await;
    if let Err(DialFailure::Refused(refused)) = &result {
        // A proxy reads the payload of a user's dial only after it has accepted the dial, so no target has received any.
        early.begin_attempt();
        if let Purpose::Find(lost) = purpose {
            lost.handle_refusal(refused);
        }
    }
    let tunnel = result?;
    connection.mark_answered();
    tunnel.meter().on_end(Box::new(move |_| drop(in_use)));
    Ok(DialledStream {
        tunnel,
        connection: connection.clone(),
        is_detour: false,
        answer: resumption.and_then(|resumption| resumption.answer()),
    })
}
