//! The access log: one line for each request, after its end, and others while a long one is open.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::AbortHandle;
use http::Method;
use mesh_io::clock::whole_ms;
use mesh_io::digits;
use mesh_io::http::connection::ConnectionState;
use mesh_io::http::{executor, request_target};
use mesh_io::slots::Slot;
use mesh_link::quic::StreamError;
use mesh_link::quic::stall::StreamClient;
use mesh_link::revocation;
use mesh_proto::actor::Actor;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::TraceContext;
use mesh_proxy::edge::{
    FullName, Ingress, LoadGuard, OpenLine, OpenLines, Outcome, ProxyMetrics, RefusedLogin,
    RequestEnd, RequestTimes, Secret, client_name,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::exchange::UserConnection;
use super::revocation::RequestAdmission;
use super::timing::RequestTimer;

/// An abandoned request is a failure of its site if its client has waited so long for the target. This is below the
/// usual timeouts of API clients, and above the time in which a page cancels a request that it no longer needs.
const PATIENCE_MIN: Duration = Duration::from_secs(2);

/// A request is a failure after this time, even if its client still waits.
const UNANSWERED_AFTER: Duration = Duration::from_secs(60);

/// An HTTP/1 client that has only finished sending closes its side within this time after its request. One that closes
/// it later has given up.
const HALF_CLOSE_DELAY_MAX: Duration = Duration::from_millis(100);

/// The log entry of a request. It is written when the last reference is dropped, and therefore
/// exactly once. The bodies of request and response hold a reference, and so does an upgraded connection.
#[derive(Debug)]
pub(super) struct AccessLogEntry {
    pub(super) ingress: Arc<Ingress>,
    /// The kind of the ingress, as a label of metrics.
    kind: &'static str,
    connection: Arc<ConnectionState>,
    started: Instant,
    pub(super) trace: TraceContext,
    /// The trace of the request for which the connection to the target was dialled, if it was
    /// another request.
    dialled_by: OnceLock<TraceContext>,
    method: Method,
    /// Without the query, which may contain secrets.
    pub(super) path: String,
    pub(super) local: SocketAddr,
    pub(super) peer: Option<SocketAddr>,
    actor: OnceLock<Actor>,
    /// The address that a trusted proxy has reported.
    client: OnceLock<IpAddr>,
    /// The name and path of the site, as in the config.
    site: OnceLock<Arc<str>>,
    pub(super) destination: Mutex<Option<(AgentRef, Target)>>,
    /// `None` unless the request has a route.
    pub(super) admission: Mutex<Option<RequestAdmission>>,
    load: OnceLock<LoadGuard>,
    pub(super) ingress_slot: OnceLock<Arc<Slot>>,
    pub(super) site_slot: OnceLock<Slot>,
    /// `None` while the target waits for more of the request's body.
    waits_for_target_since: Mutex<Option<Instant>>,
    pub(super) timer: Mutex<RequestTimer>,
    /// The result of `timer`.
    times: OnceLock<RequestTimes>,
    reason: OnceLock<Reason>,
    /// The text of an error that the client was not shown.
    error: OnceLock<String>,
    /// 0 until the response has a status.
    status: AtomicU16,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    complete: AtomicBool,
    is_open_ended: AtomicBool,
    /// Whether a missing response would still be a failure of the site. A request with a body may itself be slow, or be
    /// a gRPC stream that gets no head before its first message.
    may_hang: AtomicBool,
    /// Whether the counters have the request. They get it once: with its response, or when its client gives up.
    is_counted: AtomicBool,
    cut: OnceLock<&'static str>,
    open_lines: OpenLines,
    abort: Option<AbortHandle>,
}

impl AccessLogEntry {
    /// Begins the entry of a request. `bodyless` is true for a request without a body.
    pub(super) fn begin(
        ingress: Arc<Ingress>,
        kind: &'static str,
        user: &UserConnection,
        method: Method,
        path: &str,
        bodyless: bool,
        trace: TraceContext,
    ) -> Self {
        let connection = user.state.clone();
        connection.request_began(bodyless);
        connection.set_body_unread(true);
        let started = Instant::now();
        Self {
            ingress,
            kind,
            connection,
            started,
            trace,
            dialled_by: OnceLock::new(),
            method,
            path: request_target::readable(path).into_owned(),
            local: user.local,
            peer: user.peer,
            actor: OnceLock::new(),
            client: OnceLock::new(),
            site: OnceLock::new(),
            destination: Mutex::default(),
            admission: Mutex::default(),
            load: OnceLock::new(),
            ingress_slot: OnceLock::new(),
            site_slot: OnceLock::new(),
            waits_for_target_since: Mutex::new(Some(started)),
            timer: Mutex::default(),
            times: OnceLock::new(),
            reason: OnceLock::new(),
            error: OnceLock::new(),
            status: AtomicU16::new(0),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            complete: AtomicBool::new(false),
            is_open_ended: AtomicBool::new(false),
            may_hang: AtomicBool::new(bodyless),
            is_counted: AtomicBool::new(false),
            cut: OnceLock::new(),
            open_lines: OpenLines::default(),
            abort: executor::abort_handle(),
        }
    }

    fn metrics(&self) -> &ProxyMetrics {
        &self.ingress.context.env.metrics
    }

    pub(super) fn client_address(&self) -> Option<IpAddr> {
        let peer = self.peer.map(|peer| peer.ip().to_canonical());
        self.client.get().copied().or(peer)
    }

    /// Logs that the request is still open, if it has an agent and a line is due.
    pub(super) fn log_open(&self) {
        let age = self.started.elapsed();
        if let Some((agent, target)) = &*self.destination.lock()
            && let Some(actor) = self.actor.get()
            && self.open_lines.take_due(age)
        {
            let line = OpenLine {
                agent: FullName(agent, &self.ingress.context.settings.cluster),
                target,
                principal: &actor.principal,
                attributes: &actor.attributes,
                claimed: None,
                client: self.client_address(),
                listen: Some(self.ingress.name),
                site: self.site(),
                is_resumed: false,
                probe_by: None,
                claimed_probe_by: None,
                age,
                trace: self.trace,
            };
            line.write();
        }
    }

    /// Describes the request as a refused login.
    pub(super) fn refused_login(&self, secret: Secret) -> RefusedLogin<'_> {
        RefusedLogin {
            secret,
            client: self.client_address(),
            listen: &self.ingress.name,
            site: self.site(),
            trace: Some(self.trace.id()),
        }
    }

    /// Sets the authenticated user.
    pub(super) fn set_actor(&self, actor: &Actor) {
        let _ = self.actor.set(actor.clone());
    }

    pub(super) fn principal(&self) -> Option<&Principal> {
        self.actor.get().map(|actor| &actor.principal)
    }

    /// Logs the client's address instead of the peer's, if they differ.
    pub(super) fn set_client(&self, client: IpAddr) {
        if self
            .peer
            .is_none_or(|peer| peer.ip().to_canonical() != client)
        {
            let _ = self.client.set(client);
        }
    }

    pub(super) fn set_site(&self, label: Arc<str>) {
        let _ = self.site.set(label);
    }

    pub(super) fn site(&self) -> Option<&str> {
        self.site.get().map(Arc::as_ref)
    }

    /// Sets the agent and target. After a failover, the last agent is logged.
    pub(super) fn set_target(&self, agent: &AgentRef, target: &Target) {
        *self.destination.lock() = Some((agent.clone(), target.clone()));
    }

    /// Counts the request as load of its agent until it has ended.
    pub(super) fn keep_load(&self, load: LoadGuard) {
        let _ = self.load.set(load);
    }

    /// Sets the trace in which the connection to the target was dialled.
    pub(super) fn set_dial_trace(&self, dialled_by: TraceContext) {
        if dialled_by != self.trace {
            let _ = self.dialled_by.set(dialled_by);
        }
    }

    pub(super) fn set_error(&self, text: String) {
        let _ = self.error.set(text);
    }

    /// The target is ready for more of the request's body. `is_available`: the client has sent it.
    pub(super) fn body_polled(&self, is_available: bool) {
        self.connection.set_body_unread(false);
        self.timer.lock().body_polled(is_available);
        *self.waits_for_target_since.lock() = is_available.then(Instant::now);
    }

    /// Returns when the request has last made progress, or `None` if it waits for its client.
    pub(super) fn waits_for_target_since(&self) -> Option<Instant> {
        *self.waits_for_target_since.lock()
    }

    /// Records the status of the response, and updates the metrics.
    pub(super) fn answered(&self, status: u16, reason: Option<Reason>) {
        self.check_for_departure();
        self.status.store(status, Ordering::Relaxed);
        if let Some(reason) = reason {
            let _ = self.reason.set(reason);
            self.metrics()
                .traffic
                .failed(self.ingress.name, self.site());
        }
        self.stop_timer(reason.is_none());
        let is_dialled = self.destination.lock().is_some();
        // The grants of the ingress also apply to a person with a ticket.
        let is_anonymous =
            matches!(self.principal(), Some(Principal::Ingress(_))) || self.login_end().is_some();
        let outcome = Outcome::of(status, reason, is_dialled, is_anonymous);
        self.count(RequestEnd::Status(status), outcome, self.started.elapsed());
    }

    /// For a request that its client repeats at once in another way.
    pub(super) fn exclude_from_metrics(&self) {
        self.may_hang.store(false, Ordering::Relaxed);
        self.is_counted.store(true, Ordering::Relaxed);
    }

    /// Updates the metrics. After the first call, only the site's health can change, as by a response that its client
    /// has not waited for.
    fn count(&self, end: RequestEnd, outcome: Option<Outcome>, duration: Duration) {
        if self.is_counted.swap(true, Ordering::Relaxed) {
            if let Some(outcome) = outcome {
                self.record_outcome(outcome, duration);
            }
            return;
        }
        let metrics = self.metrics();
        metrics.http_request(self.kind, end);
        if let Some(site) = self.site.get() {
            metrics.site_request(site, end, outcome, duration);
        }
        metrics.request_duration.observe(duration.as_secs_f64());
    }

    /// How long the request had made no progress at `time`. Zero while it waits for its client.
    fn waited_for_target(&self, time: Instant) -> Duration {
        self.waits_for_target_since()
            .map_or(Duration::ZERO, |since| time.duration_since(since))
    }

    /// Counts the request of an HTTP/1 client that has given up. The request itself continues, because only a reset
    /// proves that the client no longer reads, and that can take minutes.
    fn check_for_departure(&self) {
        if let Some(closed_at) = self.connection.half_closed_at()
            && self.waited_for_target(closed_at) > HALF_CLOSE_DELAY_MAX
        {
            self.count_as_abandoned(closed_at);
        }
    }

    fn count_as_abandoned(&self, left_at: Instant) {
        if self.waited_for_target(left_at) >= PATIENCE_MIN || self.connection.is_abandoned() {
            self.count_as_unanswered();
        }
        self.count(RequestEnd::Abandoned, None, left_at - self.started);
    }

    fn count_as_unanswered(&self) {
        if self.may_hang.swap(false, Ordering::Relaxed) && self.destination.lock().is_some() {
            self.record_outcome(Outcome::Failed, Duration::ZERO);
        }
    }

    fn record_outcome(&self, outcome: Outcome, duration: Duration) {
        if let Some(site) = self.site()
            && let Some(outcomes) = self.metrics().site_outcomes(site)
        {
            outcomes.record(outcome, duration);
        }
    }

    /// The first call divides the time so far.
    fn stop_timer(&self, has_response: bool) -> RequestTimes {
        *self.times.get_or_init(|| {
            let timer = std::mem::take(&mut *self.timer.lock());
            let body_bytes = self.received_bytes.load(Ordering::Relaxed);
            timer.finish(self.started, body_bytes, has_response)
        })
    }

    /// Excludes the body from the times of the site, because an upgrade or an event stream has no fixed end.
    pub(super) fn set_open_ended(&self) {
        self.is_open_ended.store(true, Ordering::Relaxed);
    }

    /// Gives the site the times of a request that has ended, unless the proxy has rejected the client.
    fn record_times(&self, mut times: RequestTimes) {
        if let Some(site) = self.site.get()
            && (self.destination.lock().is_some() || self.status.load(Ordering::Relaxed) >= 500)
            && let Some(outcomes) = self.metrics().site_outcomes(site)
        {
            let now = Instant::now();
            if self.complete.load(Ordering::Relaxed) && !self.is_open_ended.load(Ordering::Relaxed)
            {
                times.body = (now - self.started).saturating_sub(times.total());
            }
            outcomes.times.record(times, now);
        }
    }

    /// Call it regularly while the request is open, because an application that hangs returns no error.
    pub(super) fn check_for_hang(&self) {
        if self.status.load(Ordering::Relaxed) != 0 {
            return;
        }
        self.check_for_departure();
        if self.started.elapsed() >= UNANSWERED_AFTER {
            self.count_as_unanswered();
        }
    }

    /// For a request that the site's agent has served without being its target, which would otherwise count only if it fails.
    pub(super) fn count_as_served(&self) {
        if let Some(outcomes) = self
            .site()
            .and_then(|site| self.metrics().site_outcomes(site))
        {
            outcomes.record(Outcome::Served, self.started.elapsed());
        }
    }

    /// Adds bytes that were sent to the user.
    pub(super) fn add_sent(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds bytes that were received from the user.
    pub(super) fn add_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether the request's body may be incomplete although hyper reports its end.
    pub(super) fn may_cut_body(&self) -> bool {
        self.connection.may_cut_body()
    }

    /// The request's body is complete.
    pub(super) fn request_ended(&self) {
        self.connection.request_ended();
    }

    /// The response is complete.
    pub(super) fn response_ended(&self) {
        self.complete.store(true, Ordering::Relaxed);
        self.connection.response_ended();
    }

    /// The response from the target was cut off.
    pub(super) fn cut(&self, cause: &'static str) {
        let _ = self.cut.set(cause);
    }

    /// Ends the request, even if its client does not read.
    pub(super) fn abort(&self, cause: &'static str) {
        self.cut(cause);
        if let Some(abort) = &self.abort {
            abort.abort();
        }
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.cut.get() == Some(&revocation::CUT)
    }

    /// More data follows the response, because the connection was upgraded.
    pub(super) fn continue_after_response(&self) {
        self.set_open_ended();
        self.complete.store(false, Ordering::Relaxed);
    }
}

impl StreamClient for AccessLogEntry {
    fn name(&self) -> String {
        let name = |principal| client_name(principal, self.client_address());
        self.principal().map(name).unwrap_or_default()
    }

    fn has_buffer(&self) -> bool {
        true
    }

    /// Ends the request, which would otherwise keep its buffers and one of the agent's streams.
    fn stream_was_cut(&self) {
        self.abort(StreamError::Stalled.cause());
    }
}

/// Returns what `push` writes. `to_string` would grow its buffer several times.
fn text<T>(value: T, push: impl FnOnce(&mut String, T)) -> String {
    let mut text = String::with_capacity(64);
    push(&mut text, value);
    text
}

fn push_actor(text: &mut String, actor: &Actor) {
    // Writing to a string cannot fail.
    let _ = write!(text, "{actor}");
}

fn target_text(target: &Target) -> String {
    match target {
        Target::Address(address) => text(*address, digits::push_address),
        Target::Host { .. } | Target::Unix(_) | Target::Service(_) => target.to_string(),
    }
}

impl Drop for AccessLogEntry {
    fn drop(&mut self) {
        self.connection.request_over();
        let times = self.stop_timer(false);
        self.record_times(times);
        let divided_ms = |part| times.undivided.is_zero().then(|| whole_ms(part));
        let status = self.status.load(Ordering::Relaxed);
        let is_abandoned = self.connection.is_abandoned();
        if is_abandoned {
            self.cut("abandoned");
        }
        if !self.complete.load(Ordering::Relaxed)
            && let Some(cause) = self.ingress.context.lifecycle.cut_cause(IpProtocol::Tcp)
        {
            self.cut(cause);
        }
        // With another cause, the proxy has ended the request, and not its client.
        if status == 0 && (is_abandoned || self.cut.get().is_none()) {
            self.check_for_departure();
            self.count_as_abandoned(Instant::now());
        }
        let (address, own) = (
            self.client_address(),
            &self.ingress.context.settings.cluster,
        );
        let destination = self.destination.get_mut().as_ref();
        let client = || self.client.get().map(|ip| text(*ip, digits::push_ip));
        tracing::info!(
            target: "access",
            kind = "http",
            site = self.site.get().map(Arc::as_ref),
            method = %self.method,
            agent = destination.map(|(agent, _)| agent.as_str()),
            target = destination.map(|(_, target)| target_text(target)),
            principal = self.actor.get().map(|actor| text(actor, push_actor)),
            path = %self.path,
            // None if the user disconnected before there was a response.
            status = (status > 0).then_some(status),
            reason = self.reason.get().map(|reason| reason.as_str()),
            error = self.error.get(),
            duration_ms = whole_ms(self.started.elapsed()),
            sent_bytes = self.sent_bytes.load(Ordering::Relaxed),
            received_bytes = self.received_bytes.load(Ordering::Relaxed),
            peer = client().or_else(|| self.peer.map(|peer| text(peer, digits::push_address))),
            complete = self.complete.load(Ordering::Relaxed),
            cut = self.cut.get(),
            trace = %self.trace.id(),
            dial_trace = self.dialled_by.get().map(|trace| display(trace.id())),
            agent_fqdn = destination.map(|(agent, _)| display(FullName(agent, own))),
            client = address.map(|ip| display(text(ip, digits::push_ip))),
            wait_ms = whole_ms(times.wait),
            tunnel_ms = divided_ms(times.tunnel),
            app_ms = divided_ms(times.app),
            groups = self.actor.get().and_then(|actor| actor.attributes.log_field()),
            "request"
        );
    }
}
