//! The client side of a dial on one connection: opens a stream, sends `Open::Dial` and the first payload, and waits
//! for the answer. Proxies, users and agents differ only in which connections they try.

mod early;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::FutureExt as _;
use mesh_proto::close::ResetCode;
use mesh_proto::diagnosis::{Diagnosis, received};
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{
    Answer, Dial, Opened, Opening, Refused, Resume, ResumeAnswer, ResumeRequest, WireError,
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

/// What a dial requests about resumption, and the answer if the dial has succeeded.
#[derive(Debug)]
pub struct Resumption {
    pub request: ResumeRequest,
    /// See [`Dial::with_refused_attempt`].
    refused_attempt: Option<u64>,
    answer: Mutex<Option<ResumeAnswer>>,
}

impl Resumption {
    pub fn new(request: ResumeRequest) -> Self {
        Self {
            request,
            refused_attempt: None,
            answer: Mutex::default(),
        }
    }

    /// Creates the notice that a request to resume was refused.
    pub fn notice(refused: Resume) -> Self {
        Self {
            refused_attempt: Some(refused.attempt),
            ..Self::new(ResumeRequest::Resume(Resume {
                attempt: 0,
                ..refused
            }))
        }
    }

    fn opening(&self, dial: Dial) -> Opening {
        let dial = match self.refused_attempt {
            Some(attempt) => dial.with_refused_attempt(attempt),
            None => dial,
        };
        Opening::resumable(self.request, dial)
    }

    /// Returns the process of the agent that holds the stream, once there is one.
    pub fn instance(&self) -> Option<[u8; 16]> {
        match (&self.request, self.answer()) {
            (ResumeRequest::Resume(resume), _) => Some(resume.instance),
            (_, Some(ResumeAnswer::Ticket(ticket))) => Some(ticket.instance),
            (ResumeRequest::Offer(_), _) => None,
        }
    }

    /// Returns `None` if the stream is a plain one.
    pub fn answer(&self) -> Option<ResumeAnswer> {
        *self.answer.lock()
    }
}

/// A stream on which a dial is about to be requested.
pub struct PendingDial<'a, 's> {
    connection: &'a TrackedConnection,
    metrics: &'a NodeMetrics,
    early: &'a mut EarlyBytes<'s>,
    send: TunnelSend,
    recv: RecvStream,
    protocol: IpProtocol,
    /// The number under which the datagrams of a flow are expected.
    flow: Option<u32>,
    resumption: Option<&'a Resumption>,
}

impl<'a, 's> PendingDial<'a, 's> {
    /// Begins an attempt. This is a step of its own, because the wait for a stream shortens the deadline that the
    /// caller puts into the request.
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

    /// See [`EarlyBytes::defer`].
    pub fn defer_early_bytes(&mut self, is_deferred: bool) {
        self.early.defer(is_deferred);
    }

    /// Sets what is requested. With `has_datagrams`, a flow uses them if the answer permits it.
    pub fn set_protocol(&mut self, protocol: IpProtocol, has_datagrams: bool) {
        self.protocol = protocol;
        if protocol == IpProtocol::Udp && has_datagrams {
            self.flow = self.send.set_flow(Datagrams::Expected);
        }
    }

    /// See `EarlyBytes::seal`.
    pub async fn seal_early_bytes(&mut self, wait: Duration) -> Result<u16, DialFailure> {
        self.early.seal(wait).await.map_err(DialFailure::Local)
    }

    pub fn set_resumption(&mut self, resumption: Option<&'a Resumption>) {
        self.resumption = resumption;
    }

    pub fn meter(&self) -> &Arc<StreamMeter> {
        self.send.meter()
    }

    /// Requests the dial, and waits for the answer until `until`. Gives up earlier when `silence` completes, if the dial
    /// can be repeated. On success, all bytes that were read from the local socket have been written to the stream,
    /// except the later ones of a resumable stream: see `EarlyBytes::seal`.
    pub async fn request(
        mut self,
        dial: Dial,
        until: Instant,
        silence: impl Future<Output = ()>,
        budget: &Arc<StallBudget>,
    ) -> Result<TunnelStream, DialFailure> {
        let open = frames::encode(&match self.resumption {
            Some(resumption) => resumption.opening(dial),
            None => Opening::dial(self.protocol, dial),
        })
        .map_err(DialFailure::Encode)?;
        let result = tokio::select! {
            biased;
            result = self.exchange(&open, silence) => result,
            () = tokio::time::sleep_until(until) => Err(DialFailure::Timeout),
        };
        if let Err(DialFailure::Timeout | DialFailure::Silent) = result {
            self.send.reset(ResetCode::DeadlinePassed);
        }
        result?;
        self.metrics
            .rtt
            .observe(self.connection.rtt().as_secs_f64());
        self.connection.count_packets(self.metrics);
        let recv = TunnelRecv::new(self.recv, self.send.meter().clone(), budget);
        let mut stream = TunnelStream::of(self.send, recv);
        stream.home = Some(self.connection.runtime.clone());
        Ok(stream)
    }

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
        let mut reader = FrameReader::default();
        let mut answer = pin!(reader.next(&mut self.recv));
        let answer = loop {
            tokio::select! {
                biased;
                answer = &mut answer => break answer?,
                error = self.early.forward(&mut self.send) => return Err(DialFailure::Local(error)),
                // A dial that cannot be repeated keeps waiting, because the connection may recover.
                () = &mut silence => if !self.early.were_sent() {
                    return Err(DialFailure::Silent);
                },
            }
        };
        let request = self.resumption.map(|resumption| &resumption.request);
        let opened = opened(answer, self.protocol, request)?;
        self.send.meter().set_dial(began.elapsed(), opened.report());
        if self.flow.is_some() && opened.flow() == self.flow {
            self.send.set_flow(Datagrams::Permitted);
        }
        if let Some(resumption) = self.resumption {
            *resumption.answer.lock() = opened.resume_answer(&resumption.request);
            if resumption.answer().is_none() {
                self.early.unseal();
            }
        }
        // The flush can wait long, and needs none of the answer's memory.
        drop(opened);
        match self.early.flush(&mut self.send).await {
            // A target that accepts no more bytes may have responded before.
            Ok(()) | Err(StreamError::Reset(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn opened(
    answer: Answer,
    protocol: IpProtocol,
    request: Option<&ResumeRequest>,
) -> Result<Opened, DialFailure> {
    let refused = match answer {
        Answer::Opened(opened) => return Ok(opened),
        Answer::Refused(refused) => refused,
    };
    Err(match (protocol, request) {
        _ if !refused.is_by_older_node() => DialFailure::Refused(refused),
        (IpProtocol::Udp, _) => DialFailure::TooOld(LaterDial::Flow),
        (_, Some(ResumeRequest::Resume(_))) => DialFailure::TooOld(LaterDial::Resume),
        (IpProtocol::Tcp, _) => DialFailure::Refused(refused),
    })
}

/// A kind of dial that released nodes do not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaterDial {
    Flow,
    Resume,
}

/// Why a dial failed on one connection. If its reason is `lost`, the dial may be repeated unless
/// [`EarlyBytes::were_sent`].
#[derive(Debug)]
pub enum DialFailure {
    /// The remote node refused the dial.
    Refused(Refused),
    /// The remote node does not know this kind of dial.
    TooOld(LaterDial),
    /// The remote node allows no further stream.
    StreamLimit,
    /// The remaining streams of the connection are kept for other applications.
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
    /// The local socket failed; see `EarlyBytes::cancel_on_error`.
    Local(io::Error),
}

impl DialFailure {
    pub fn reason(&self) -> Reason {
        match self {
            Self::Refused(refused) => refused.reason,
            Self::TooOld(_) => Reason::Unsupported,
            Self::StreamLimit | Self::ApplicationLimit => Reason::Overloaded,
            Self::Ended | Self::Lost(_) | Self::Silent => Reason::Lost,
            Self::Timeout => Reason::Timeout,
            Self::Encode(_) => Reason::BadTarget,
            Self::Malformed(_) | Self::Local(_) => Reason::Internal,
        }
    }

    /// Returns the text for users. `remote` names the other end of the connection: "the proxy p1".
    pub fn diagnosis(&self, remote: impl fmt::Display, deadline: Duration) -> Diagnosis {
        match self {
            Self::Refused(refused) => refused.diagnosis(),
            Self::TooOld(LaterDial::Flow) => format!("{remote} is too old for UDP: update it").into(),
            Self::TooOld(LaterDial::Resume) => format!("{remote} is too old to resume streams: update it").into(),
            Self::StreamLimit => format!("{remote} has reached its limit of open streams (its quic.streams_max)").into(),
            Self::ApplicationLimit => Diagnosis::new(
                format!("{remote} is near its limit of open streams, and the rest is kept for other sites and targets"),
                "check whether this one hangs, or raise quic.streams_max there",
            ),
            Self::Ended | Self::Lost(StreamError::Reset(_)) => Diagnosis::new(
                format!("{remote} ended the stream before it had answered"),
                "it may be restarting",
            ),
            // The error may quote the reason with which the other node has closed the connection.
            Self::Lost(error) => received::diagnosis(&error.to_string()).context(&format!("no answer from {remote}")),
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
