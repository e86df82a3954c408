//! The phases of a proxy, from joining the mesh to the end of its drain.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_io::changes::Changes;
use mesh_io::clock::whole_ms;
use mesh_io::http::connection::ConnectionState;
use mesh_link::drain::DrainGate;
use mesh_link::quic::StreamError;
use mesh_proto::drain::Stop;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Draining, ProxyFrame};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval at which a drain looks at an HTTP/1 response that began before it.
const RESPONSE_POLL: Duration = Duration::from_millis(100);

/// The time that the last client of a notice has for its handshake and its first request.
const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);

/// The phase of the proxy between start and exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// It serves, but does not know the agents of all peers yet: `/readyz` fails. A proxy whose shared config may be
    /// outdated is in this phase too, and admits no one.
    Joining,
    /// It serves.
    Serving,
    /// It serves, but `/readyz` fails, so that load balancers choose other proxies.
    Notice,
    /// It refuses new work. Open streams may continue until the drain deadline.
    Draining,
}

impl Phase {
    fn before_drain(is_joined: bool) -> Self {
        if is_joined {
            Self::Serving
        } else {
            Self::Joining
        }
    }

    /// Whether the proxy has announced its drain.
    #[doc(hidden)]
    pub fn is_leaving(self) -> bool {
        matches!(self, Self::Notice | Self::Draining)
    }
}

/// Why a proxy admits no one. It is in [`Phase::Joining`] meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Closure {
    #[error("this proxy is starting, and admits no one until its peers confirm its shared config")]
    Starting,
    #[error(
        "this proxy has no copy of its source's config, so it admits no one: see `mesh status` on its host"
    )]
    NoCopy,
    #[error(
        "this proxy lacks changes that its followers have, so it admits no one: see `mesh status` on its host"
    )]
    Behind,
    #[error(
        "this proxy has lost its deny list, so it admits no one: see `mesh status` on its host"
    )]
    LostDenials,
}

/// The current phase and its transitions.
#[derive(Debug)]
pub struct Lifecycle {
    pub started: Instant,
    /// Cancelled at the end of a drain, to cut all remaining work.
    pub cut: CancellationToken,
    /// Cancelled when UDP flows would delay the next process of the only proxy.
    pub(crate) cut_flows: CancellationToken,
    /// Cancelled when the ingresses must close their TCP listeners, while the proxy still serves.
    pub(crate) close_listeners: CancellationToken,
    /// When an ingress last accepted a connection during a notice.
    last_accept: Mutex<Option<Instant>>,
    pub gate: Arc<DrainGate>,
    /// Each round of the only proxy's drain closes the connections to targets that are idle, or become so.
    pub drain_rounds: Changes,
    /// The phase has become [`Phase::Draining`]. Unlike `phase`, this wakes the agents' connections in a fixed order.
    pub(crate) drain_begun: Changes,
    phase: watch::Sender<Phase>,
    /// When the current phase began. Only changed under the write lock of `phase`.
    phase_since: Mutex<Instant>,
    closure: watch::Sender<Option<Closure>>,
    /// Only changed under the write lock of `phase`.
    is_joined: AtomicBool,
    /// Whether no other proxy served when the notice began.
    is_only_proxy: AtomicBool,
    drain_until: OnceLock<Instant>,
}

impl Lifecycle {
    pub(crate) fn new(is_joined: bool) -> Self {
        Self {
            started: Instant::now(),
            cut: CancellationToken::new(),
            cut_flows: CancellationToken::new(),
            close_listeners: CancellationToken::new(),
            last_accept: Mutex::new(None),
            gate: Arc::default(),
            drain_rounds: Changes::default(),
            drain_begun: Changes::default(),
            phase: watch::Sender::new(Phase::before_drain(is_joined)),
            phase_since: Mutex::new(Instant::now()),
            closure: watch::Sender::new(None),
            is_joined: AtomicBool::new(is_joined),
            is_only_proxy: AtomicBool::new(false),
            drain_until: OnceLock::new(),
        }
    }

    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns the phase, and how long it has lasted.
    pub(crate) fn phase_with_age(&self) -> (Phase, Duration) {
        let phase = self.phase.borrow();
        (*phase, self.phase_since.lock().elapsed())
    }

    /// Subscribes to changes of the phase.
    pub(crate) fn phases(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Completes when the phase satisfies `condition`.
    pub async fn wait_for(&self, condition: impl Fn(Phase) -> bool) {
        // Cannot fail: `self` owns the sender.
        let _ = self.phases().wait_for(|phase| condition(*phase)).await;
    }

    /// Completes when a notice begins. A current one does not count.
    pub async fn next_notice(&self) {
        self.wait_for(|phase| !phase.is_leaving()).await;
        self.wait_for(Phase::is_leaving).await;
    }

    /// Makes each drain wait for the response that an HTTP/1 connection has when the notice begins. A slow client still
    /// reads it after its stream has ended.
    pub async fn count_responses(&self, connection: &ConnectionState) -> Infallible {
        loop {
            self.next_notice().await;
            let (_work, request) = (self.gate.continued(), connection.requests());
            while connection.is_answering() && connection.requests() == request {
                Box::pin(tokio::time::sleep(RESPONSE_POLL)).await;
            }
        }
    }

    /// Whether the proxy has stopped waiting for its peers. A [`Closure`] can still keep it in [`Phase::Joining`].
    pub(crate) fn is_joined(&self) -> bool {
        self.is_joined.load(Ordering::Relaxed)
    }

    /// Returns whether the phase has changed. A leaving proxy keeps its phase.
    pub(crate) fn set_joined(&self, is_joined: bool) -> bool {
        self.phase.send_if_modified(|phase| {
            self.is_joined.store(is_joined, Ordering::Relaxed);
            self.update(phase)
        })
    }

    /// Returns whether that is a change.
    pub(crate) fn set_closure(&self, next: Option<Closure>) -> bool {
        let is_changed = self
            .closure
            .send_if_modified(|it| std::mem::replace(it, next) != next);
        self.phase.send_if_modified(|phase| self.update(phase));
        is_changed
    }

    fn update(&self, phase: &mut Phase) -> bool {
        !phase.is_leaving() && self.enter(phase, self.phase_before_drain())
    }

    /// Makes each change of the phase. Returns whether `next` is another one.
    fn enter(&self, phase: &mut Phase, next: Phase) -> bool {
        let is_changed = std::mem::replace(phase, next) != next;
        if is_changed {
            *self.phase_since.lock() = Instant::now();
        }
        is_changed
    }

    fn phase_before_drain(&self) -> Phase {
        Phase::before_drain(self.is_joined() && self.closure().is_none())
    }

    pub(crate) fn closure(&self) -> Option<Closure> {
        *self.closure.borrow()
    }

    pub(crate) fn closures(&self) -> watch::Receiver<Option<Closure>> {
        self.closure.subscribe()
    }

    /// Completes when [`Closure::Starting`] has ended.
    pub(crate) async fn started_up(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self
            .closures()
            .wait_for(|it| *it != Some(Closure::Starting))
            .await;
    }

    /// Whether users should move to another proxy. Those of the only proxy have none, so they stay while it serves.
    pub(crate) fn sends_users_away(&self, phase: Phase) -> bool {
        phase == Phase::Draining
            || (phase == Phase::Notice && !self.is_only_proxy.load(Ordering::Acquire))
    }

    pub(crate) fn begin_notice(&self, is_only_proxy: bool) {
        self.is_only_proxy.store(is_only_proxy, Ordering::Release);
        self.phase
            .send_if_modified(|phase| self.enter(phase, Phase::Notice));
    }

    pub(crate) fn cancel_notice(&self) {
        self.phase
            .send_if_modified(|phase| self.enter(phase, self.phase_before_drain()));
        self.gate.release();
    }

    pub(crate) fn record_accept(&self) {
        if self.phase() == Phase::Notice {
            *self.last_accept.lock() = Some(Instant::now());
        }
    }

    /// Closes the TCP listeners of the ingresses, and gives their last clients time for a request, at most up to `until`.
    ///
    /// A load balancer without health checks sends clients until a connection is refused, and cannot move those that
    /// the proxy has accepted.
    pub(crate) async fn stop_accepting(&self, until: Instant) {
        self.close_listeners.cancel();
        let last = *self.last_accept.lock();
        if let Some(last) = last {
            tokio::time::sleep_until(until.min(last + FIRST_REQUEST_GRACE)).await;
        }
    }

    pub(crate) fn begin_drain(&self, until: Instant, stop: Stop) {
        self.drain_until.get_or_init(|| until);
        self.phase
            .send_if_modified(|phase| self.enter(phase, Phase::Draining));
        self.drain_begun.notify();
        self.gate.release();
        if stop == Stop::Alone {
            self.cut_flows.cancel();
        }
    }

    /// Returns the `cut` of the access log for a connection that ends now, if the proxy's shutdown ends it. A drain
    /// ends UDP flows from its start, and the others at its end.
    pub fn cut_cause(&self, protocol: IpProtocol) -> Option<&'static str> {
        let is_drained_flow = protocol == IpProtocol::Udp && self.phase() == Phase::Draining;
        (is_drained_flow || self.cut.is_cancelled()).then_some(StreamError::LOST)
    }

    /// The drain deadline, once the proxy drains.
    pub(crate) fn drain_until(&self) -> Option<Instant> {
        self.drain_until.get().copied()
    }

    /// The frame that announces the drain, with the remaining time, or with `default` during the notice.
    pub(crate) fn draining_frame(&self, default: Duration) -> ProxyFrame {
        let remaining = self.drain_until().map_or(default, |until| {
            until.saturating_duration_since(Instant::now())
        });
        ProxyFrame::Draining(Draining {
            deadline_ms: whole_ms(remaining),
            ext: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_during_a_notice_takes_effect_when_it_is_cancelled() {
        for (was_joined, is_joined, expected) in [
            (false, false, Phase::Joining),
            (false, true, Phase::Serving),
            (true, false, Phase::Joining),
            (true, true, Phase::Serving),
        ] {
            let running = Lifecycle::new(was_joined);
            assert_eq!(running.set_joined(is_joined), was_joined != is_joined);
            assert_eq!(running.phase(), expected);

            let leaving = Lifecycle::new(was_joined);
            leaving.begin_notice(false);
            assert!(!leaving.set_joined(is_joined));
            assert_eq!(leaving.phase(), Phase::Notice);
            leaving.cancel_notice();
            assert_eq!(leaving.phase(), expected);

            leaving.begin_drain(Instant::now(), Stop::HandOver);
            assert!(!leaving.set_joined(!is_joined));
            assert_eq!(leaving.phase(), Phase::Draining);
        }
    }
}
