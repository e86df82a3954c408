//! Counts dials, and writes them to the access log.
//!
//! The [`Path`] of a dial shows whether this proxy served it itself, forwarded it to a peer, or refused it before it
//! had a route. A *probe*, a dial that only tests the path, is logged but not counted. A request to *resume* is a dial
//! that continues a stream whose connection was lost.
//!
//! - [`refusals`] remembers the recent refusals, for the admin API.
//! - [`journal`] records the hops that one dial has tried, for `mesh explain`.
//! - [`trace`](mod@trace) generates the trace ids, which all nodes on the path of a dial log.

pub(super) mod journal;
pub(crate) mod refusals;
pub(super) mod trace;

use std::sync::Arc;

use mesh_io::clock::whole_ms;
use mesh_io::slots::Slot;
use mesh_link::observe::metrics::{StreamMeter, StreamTotals};
use mesh_proto::name::Cluster;
use mesh_proto::refusal::Reason;
use tokio::time::Instant;

use self::refusals::Refusals;
use super::access::AccessControl;
use super::stream::open::{StreamGuard, StreamPath, Streams};
use super::{DialRequest, FailedDial, Refusal};
use crate::access_log::FullName;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::metrics::Path;
use crate::context::settings::ProxySettings;

/// Counts and logs the dials of a proxy, and lists the open and the refused ones.
///
/// Each dial gets one line in the access log. The router passes its result to [`Self::record`], which logs a refusal at
/// once. The code that opens a stream has called [`Self::track`] before, which logs the dial when the stream ends, so
/// that the line has its duration and its bytes.
#[derive(Debug)]
pub(crate) struct DialRecorder {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    access: Arc<AccessControl>,
    refusals: Arc<Refusals>,
    pub(crate) streams: Arc<Streams>,
}

impl DialRecorder {
    pub(super) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        access: Arc<AccessControl>,
        refusals: Arc<Refusals>,
    ) -> Self {
        let streams = Streams::new(
            env.metrics.traffic.clone(),
            settings.cluster.clone(),
            lifecycle.gate.clone(),
        );
        Self {
            env,
            settings,
            lifecycle,
            access,
            refusals,
            streams,
        }
    }

    /// Lists the stream of `meter` among the open ones until it ends, and logs its dial then. `held` is dropped at that
    /// end, before the line is written.
    pub(super) fn track(
        &self,
        request: &DialRequest,
        path: StreamPath,
        meter: &Arc<StreamMeter>,
        slot: Option<Slot>,
        held: impl Send + Sync + 'static,
    ) {
        let open = self.streams.add(request, path, meter, slot);
        let lifecycle = self.lifecycle.clone();
        let authorized = self.access.hold(request);
        meter.on_end(Box::new(move |totals| {
            drop((held, authorized));
            record_end(&open, totals, &lifecycle);
        }));
    }

    /// Counts a dial unless it is a probe, and logs it if it was refused.
    pub(super) fn record<T>(
        &self,
        request: &DialRequest,
        path: Path,
        started: Instant,
        result: Result<T, Refusal>,
    ) -> Result<T, FailedDial> {
        let stream = result.map_err(|refusal| self.refuse(request, path, started, refusal))?;
        self.count(request, path, started, None);
        Ok(stream)
    }

    /// Updates the metrics of dials, which omit probes.
    ///
    /// Requests to resume a stream have their own metric. Clients repeat them until one succeeds, which would inflate
    /// the number of failed dials on dashboards.
    fn count(&self, request: &DialRequest, path: Path, started: Instant, refused: Option<Reason>) {
        if request.resume().is_some() {
            self.env.metrics.resumed(refused);
        } else if !request.extensions.is_probe {
            self.env.metrics.dialled(path, started.elapsed(), refused);
            if refused.is_some() {
                // The traffic statistics list only agents that were found, because clients can invent names.
                let was_found = path != Path::None && refused != Some(Reason::NoAgent);
                self.streams.refused(request, was_found);
            }
        }
    }

    /// Logs a refused dial, counts it unless it is a probe, and returns the error for the caller.
    pub(super) fn refuse(
        &self,
        request: &DialRequest,
        path: Path,
        started: Instant,
        refusal: Refusal,
    ) -> FailedDial {
        let (reason, diagnosis) = (refusal.reason, refusal.diagnosis);
        // Nodes renew their certificates by dialling the *signer*, an optional agent. If the cluster has none, that
        // dial is neither counted nor logged, because each node would cause a refusal every hour.
        if self.access.lacks_signer(request, reason) {
            return request.error(reason, diagnosis);
        }

        self.count(request, path, started, Some(reason));
        // Clients repeat a request to resume until a path exists, so the list for the admin API gets such a refusal
        // only if it is for a missing permission.
        if !request.extensions.is_probe
            && (request.resume().is_none() || reason == Reason::NotAllowed)
        {
            self.refusals.record(request, reason, &diagnosis);
        }

        let totals = StreamTotals::default();
        log_dial(
            request,
            &self.settings.cluster,
            path,
            Some(reason),
            started,
            &totals,
        );
        FailedDial {
            by_other_cluster: refusal.by_other_cluster,
            is_for_everyone: refusal.is_for_everyone,
            ..request.error(reason, diagnosis)
        }
    }
}

/// Counts and logs the end of a stream.
fn record_end(open: &StreamGuard, totals: &StreamTotals, lifecycle: &Lifecycle) {
    let path = match open.path {
        StreamPath::Agent(_) | StreamPath::Direct(_) => Path::Local,
        StreamPath::Peer(_) => Path::Peer,
    };
    open.close(totals);
    let totals = StreamTotals {
        cut: totals
            .cut
            .or_else(|| lifecycle.cut_cause(open.request.protocol)),
        ..*totals
    };
    log_dial(
        &open.request,
        open.cluster(),
        path,
        None,
        open.since,
        &totals,
    );
}

/// Writes the line of a dial to the access log. `own` is this proxy's cluster.
///
/// In the line, `probe_by` is the requester of a probe, and `cut` is the reason why the stream's data ended early. The
/// `claimed` fields have the principal and the requester that another cluster has stated.
fn log_dial(
    request: &DialRequest,
    own: &Cluster,
    path: Path,
    refused: Option<Reason>,
    started: Instant,
    totals: &StreamTotals,
) {
    let (listen, site) = request.ingress_and_site();
    tracing::info!(
        target: "access",
        kind = "dial",
        agent = %request.agent,
        target = %request.dial_target(),
        principal = %request.principal,
        claimed = request.claimed.as_ref().map(ToString::to_string),
        resumed = request.resume().map(|_| true),
        path = path.as_str(),
        result = refused.map_or("ok", Reason::as_str),
        duration_ms = whole_ms(started.elapsed()),
        sent_bytes = totals.sent_bytes,
        received_bytes = totals.received_bytes,
        cut = totals.cut,
        trace = %request.trace.id(),
        agent_fqdn = %FullName(&request.agent, own),
        client = request.client_address().map(display),
        listen = listen.map(display),
        site,
        probe_by = request.probe_by(),
        claimed_probe_by = request.claimed_probe_by(),
        groups = request.attributes.log_field(),
        "dial"
    );
}
