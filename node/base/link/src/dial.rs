//! The client side of a dial, on one QUIC connection.
//!
//! Proxies, users and agents all dial with this code, and differ only in which connections they try. For each
//! connection they make one *attempt*, a [`PendingDial`]: it opens a stream, sends `Open::Dial`, and waits for the
//! answer, which the other node sends with [`crate::answer`]. To save a round trip, the first payload follows the
//! request without waiting for the answer: see [`EarlyBytes`].
//!
//! There are three kinds of dials:
//!
//! | kind | the stream carries | selected by |
//! |---|---|---|
//! | plain | the bytes of one TCP or Unix connection | default |
//! | *flow* | UDP packets, unless they travel in QUIC datagrams | [`PendingDial::set_protocol`] |
//! | *resumable* | bytes in frames, so that they can continue on another connection | [`PendingDial::set_resumption`] |

mod early;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use futures_util::FutureExt as _;
use mesh_proto::close::ResetCode;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{
    Answer, Dial, Open, Refused, Resume, ResumeAnswer, ResumeRequest, WireError,
};
use mesh_quic::flow::Datagrams;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::early::EarlyBytes;
use crate::connections::TrackedConnection;
use crate::observe::metrics::{NodeMetrics, StreamMeter};
use crate::quic::frames::{self, FrameError, FrameReader};
use crate::quic::open::{OpenError, open_stream};
use crate::quic::stall::StallBudget;
use crate::quic::{RecvStream, StreamError, TunnelRecv, TunnelSend, TunnelStream};

/// The limit for a deadline that an application sets, because adding [`Duration::MAX`] to an instant would overflow.
pub const DIALER_DEADLINE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// What a dial requests about resumption, and the answer if the dial has succeeded.
///
/// A *resumable* stream survives the loss of its connection. Its first dial makes an *offer*, and an agent that accepts
/// the offer answers with a *ticket*. A later dial presents that ticket to *resume* the stream. The caller keeps this
/// value during the dial, and reads [`Self::answer()`] afterwards.
#[derive(Debug)]
pub struct Resumption {
    pub request: ResumeRequest,
    /// Set only in a [notice](Self::notice): the number of the refused request. See [`Dial::with_refused_attempt`].
    refused_attempt: Option<u64>,
    answer: Mutex<Option<ResumeAnswer>>,
    is_undelivered: AtomicBool,
}

impl Resumption {
    pub fn new(request: ResumeRequest) -> Self {
        Self {
            request,
            refused_attempt: None,
            answer: Mutex::default(),
            is_undelivered: AtomicBool::new(false),
        }
    }

    /// Creates the notice with which a proxy informs the agent that it has refused a request to resume.
    ///
    /// The notice has the form of such a request, but with the attempt number 0. Real requests count from 1, so it
    /// cannot take over the stream.
    pub fn notice(refused: Resume) -> Self {
        Self {
            refused_attempt: Some(refused.attempt),
            ..Self::new(ResumeRequest::Resume(Resume {
                attempt: 0,
                ..refused
            }))
        }
    }

    /// Returns the frame that opens the stream for `dial`.
    fn opening(&self, dial: Dial) -> Open {
        let dial = match self.refused_attempt {
            Some(attempt) => dial.with_refused_attempt(attempt),
            None => dial,
        };
        Open::resumable(self.request, dial)
    }

    /// Returns the id of the agent's process that holds the stream. It is `None` for an offer that has no ticket.
    pub fn instance(&self) -> Option<[u8; 16]> {
        match (&self.request, self.answer()) {
            (ResumeRequest::Resume(resume), _) => Some(resume.instance),
            (_, Some(ResumeAnswer::Ticket(ticket))) => Some(ticket.instance),
            (ResumeRequest::Offer(_), _) => None,
        }
    }

    /// Returns the agent's answer. It is `None` until the dial has succeeded, and if the stream is not resumable.
    pub fn answer(&self) -> Option<ResumeAnswer> {
        *self.answer.lock()
    }

    /// Returns whether a refusal had the flag [`Refused::is_undelivered`], which a proxy must pass on.
    pub fn is_undelivered(&self) -> bool {
        self.is_undelivered.load(Ordering::Relaxed)
    }

    /// Returns whether the origin can find the stream without the answer, because it has chosen the id.
    fn has_chosen_id(&self) -> bool {
        matches!(self.request, ResumeRequest::Offer(offer) if offer.id.is_some())
    }
}

/// One attempt of a dial: a stream on which the dial is about to be requested.
///
/// Call [`Self::open`], then any of the setters, and last [`Self::request`]. The offer of a resumable stream also needs
/// [`Self::seal_early_bytes`] before the request. The [`EarlyBytes`] are only borrowed, so that the next attempt can
/// send them again.
pub struct PendingDial<'a, 's> {
    connection: &'a TrackedConnection,
    metrics: &'a NodeMetrics,
    early: &'a mut EarlyBytes<'s>,
    send: TunnelSend,
    recv: RecvStream,
    protocol: IpProtocol,
    /// The number under which the datagrams of a UDP flow are expected. `None` if the dial uses no datagrams.
    flow: Option<u32>,
    resumption: Option<&'a Resumption>,
}

impl<'a, 's> PendingDial<'a, 's> {
    /// Begins an attempt: opens a stream. If the connection is at its limit of streams, it waits briefly for one, but
    /// not beyond `until`.
    ///
    /// This is a step of its own, because that wait shortens the deadline that the caller puts into the request.
    pub async fn open(
        connection: &'a TrackedConnection,
        until: Instant,
        metrics: &'a NodeMetrics,
        early: &'a mut EarlyBytes<'s>,
    ) -> Result<Self, DialFailure> {
        early.begin_attempt();
        match open_stream(connection, until, metrics).await {
            Ok((send, recv)) => Ok(Self {
                connection,
                metrics,
                early,
                send: TunnelSend::new(send, StreamMeter::open(metrics)),
                recv,
                protocol: IpProtocol::Tcp,
                flow: None,
                resumption: None,
            }),
            Err(OpenError::Lost(error)) => Err(StreamError::ConnectionLost(error).into()),
            Err(OpenError::Full) => Err(DialFailure::StreamLimit),
        }
    }

    /// Sets whether the first payload waits for the answer, so that the dial can be repeated: see
    /// [`EarlyBytes::defer`].
    pub fn defer_early_bytes(&mut self, is_deferred: bool) {
        self.early.defer(is_deferred);
    }

    /// Sets whether the dial is for TCP, which is the default, or for a UDP flow. With `has_datagrams`, a flow uses
    /// QUIC datagrams if the answer permits it.
    pub fn set_protocol(&mut self, protocol: IpProtocol, has_datagrams: bool) {
        self.protocol = protocol;
        if protocol == IpProtocol::Udp && has_datagrams {
            // The flow receives datagrams from now on, because the first ones can overtake the answer.
            self.flow = self.send.set_flow(Datagrams::Expected);
        }
    }

    /// Freezes the early bytes of this attempt, so that later ones wait for the answer. Returns their number for the
    /// offer of a resumable stream. If there are none yet, it first waits at most `wait` for some.
    ///
    /// The early bytes are not in frames, so the agent needs their number to know where the frames begin.
    pub async fn seal_early_bytes(&mut self, wait: Duration) -> Result<u16, DialFailure> {
        self.early.seal(wait).await.map_err(DialFailure::Local)
    }

    /// Makes the dial offer or resume a resumable stream. The answer is stored in `resumption`.
    pub fn set_resumption(&mut self, resumption: Option<&'a Resumption>) {
        self.resumption = resumption;
    }

    /// Returns the counters of the stream.
    pub fn meter(&self) -> &Arc<StreamMeter> {
        self.send.meter()
    }

    /// Requests the dial, and waits for the answer until `until`. `budget` limits the memory that the stream takes if
    /// its reader stalls.
    ///
    /// The caller completes `silence` when the connection seems dead and it would rather try another one. The attempt
    /// then ends with [`DialFailure::Silent`], unless payload has been sent that the caller can neither repeat nor find
    /// by the id of its offer.
    ///
    /// On success, all bytes that were read from the local socket have been written to the stream. The exception is a
    /// resumable stream: bytes that were read after [`Self::seal_early_bytes`] remain in the [`EarlyBytes`].
    pub async fn request(
        mut self,
        dial: Dial,
        until: Instant,
        silence: impl Future<Output = ()>,
        budget: &Arc<StallBudget>,
    ) -> Result<TunnelStream, DialFailure> {
        let open = frames::encode(&match self.resumption {
            Some(resumption) => resumption.opening(dial),
            None => Open::dial(self.protocol, dial),
        })
        .map_err(DialFailure::Encode)?;

        let result = tokio::select! {
            biased;
            result = self.exchange(&open, silence) => result,
            () = tokio::time::sleep_until(until) => Err(DialFailure::Timeout),
        };
        // The other node may still be working on the dial. The reset notifies it that this node has given up.
        if let Err(DialFailure::Timeout | DialFailure::Silent) = result {
            self.send.reset(ResetCode::DeadlinePassed);
        }
        // This code keeps an agent that has accepted the offer from waiting for a request to resume.
        if matches!(result, Err(DialFailure::Local(_))) && self.resumption.is_some() {
            self.send.reset(ResetCode::SocketFailed);
        }
        result?;

        self.metrics
            .rtt
            .observe(self.connection.rtt().as_secs_f64());
        self.connection.count_packets(self.metrics);
        let recv = TunnelRecv::new(self.recv, self.send.meter().clone(), budget);
        let mut stream = TunnelStream::of(self.send, recv);
        // The caller can move the forwarding to the thread that owns the connection, where it is cheapest.
        stream.home = Some(self.connection.runtime.clone());
        Ok(stream)
    }

    /// Sends the encoded request `open` and the early bytes, reads the answer, and applies it to the stream.
    async fn exchange(
        &mut self,
        open: &[u8],
        silence: impl Future<Output = ()>,
    ) -> Result<(), DialFailure> {
        let began = Instant::now();
        let mut silence = pin!(silence.fuse());
        tokio::select! {
            biased;
            written = self.send.write_frame(open) => written?,
            () = &mut silence => return Err(DialFailure::Silent),
        }

        let has_chosen_id = self.resumption.is_some_and(Resumption::has_chosen_id);
        let mut reader = FrameReader::default();
        let mut answer = pin!(reader.next(&mut self.recv));
        let answer = loop {
            tokio::select! {
                biased;
                answer = &mut answer => break answer?,
                error = self.early.forward(&mut self.send) => return Err(DialFailure::Local(error)),
                // A dial that cannot be repeated keeps waiting, because the connection may recover.
                () = &mut silence => if has_chosen_id || !self.early.were_sent() {
                    return Err(DialFailure::Silent);
                },
            }
        };

        if let (Some(resumption), Answer::Refused(refused)) = (self.resumption, &answer) {
            let is_undelivered = refused.is_undelivered();
            resumption
                .is_undelivered
                .store(is_undelivered, Ordering::Relaxed);
        }
        let opened = match answer {
            Answer::Opened(opened) => opened,
            Answer::Refused(refused) => return Err(DialFailure::Refused(refused)),
        };
        self.send.meter().set_dial(began.elapsed(), opened.report());
        // The answer permits datagrams by naming the number of the flow. Otherwise the packets stay on the stream.
        if self.flow.is_some() && opened.flow() == self.flow {
            self.send.set_flow(Datagrams::Permitted);
        }
        if let Some(resumption) = self.resumption {
            *resumption.answer.lock() = opened.resume_answer(&resumption.request);
            // The offer was not accepted, so the stream is a plain one, and all buffered bytes can follow.
            if resumption.answer().is_none() {
                self.early.unseal();
            }
        }

        // The flush can wait long, so the memory of the answer is freed first.
        drop(opened);
        match self.early.flush(&mut self.send).await {
            // A target that accepts no more bytes may have sent a response, which the caller must still be able to
            // read.
            Ok(()) | Err(StreamError::Reset(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Why a dial failed on one connection. If its reason is `lost`, the dial may be repeated unless
/// [`EarlyBytes::were_sent`].
#[derive(Debug)]
pub enum DialFailure {
    /// The remote node refused the dial.
    Refused(Refused),
    /// The remote node allows no further stream.
    StreamLimit,
    /// The remaining streams of the connection are kept for other sites and targets. [`PendingDial`] never returns
    /// this: a proxy checks that limit before it begins an attempt.
    ApplicationLimit,
    /// The stream ended without an answer.
    Ended,
    /// The stream or its connection failed.
    Lost(StreamError),
    /// No packets arrive on the connection.
    Silent,
    /// The deadline has passed.
    Timeout,
    /// The request does not fit into a frame.
    Encode(WireError),
    /// The answer violates the protocol.
    Malformed(WireError),
    /// The local socket failed, and [`EarlyBytes::cancel_on_error`] was set.
    Local(io::Error),
}

impl DialFailure {
    /// Returns the reason for programs, from which callers decide whether to try another connection.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Refused(refused) => refused.reason,
            Self::StreamLimit | Self::ApplicationLimit => Reason::Overloaded,
            Self::Ended | Self::Lost(_) | Self::Silent => Reason::Lost,
            Self::Timeout => Reason::Timeout,
            Self::Encode(_) => Reason::BadTarget,
            Self::Malformed(_) | Self::Local(_) => Reason::Internal,
        }
    }

    /// Returns the text for users. `remote` names the other end of the connection: "the proxy p1". `deadline` appears
    /// only in the text of a timeout.
    pub fn diagnosis(&self, remote: impl fmt::Display, deadline: Duration) -> Diagnosis {
        match self {
            Self::Refused(refused) => refused.diagnosis(),
            Self::StreamLimit => format!("{remote} has reached its limit of open streams (its quic.streams_max)").into(),
            Self::ApplicationLimit => Diagnosis::new(
                format!("{remote} is near its limit of open streams, and the rest is kept for other sites and targets"),
                "check whether this one hangs, or raise quic.streams_max there",
            ),
            Self::Ended | Self::Lost(StreamError::Reset(_)) => Diagnosis::new(
                format!("{remote} ended the stream before it had answered"),
                "it may be restarting",
            ),
            Self::Lost(error) => format!("no answer from {remote}: {error}").into(),
            Self::Silent => format!(
                "no packets arrive from {remote}: its process or host may be frozen, or the network between may be down"
            ).into(),
            Self::Timeout => format!("no answer from {remote} within {deadline:?}").into(),
            Self::Encode(error) => error.to_string().into(),
            Self::Malformed(error) => format!("the answer of {remote} is malformed: {error}").into(),
            Self::Local(error) => format!("the local connection failed: {error}").into(),
        }
    }
}

impl From<StreamError> for DialFailure {
    fn from(error: StreamError) -> Self {
        Self::Lost(error)
    }
}

impl From<FrameError> for DialFailure {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Read(error) => Self::Lost(error.into()),
            FrameError::Ended | FrameError::Truncated => Self::Ended,
            FrameError::Wire(error) => Self::Malformed(error),
        }
    }
}
