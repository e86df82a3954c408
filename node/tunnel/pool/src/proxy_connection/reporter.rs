//! Decides when a connection sends a `Connections` frame, with which an agent reports its status to a proxy.
//!
//! The frame has the numbers of wanted and open connections, whether the agent has failed over to far proxies, its
//! problems, the digest of its config, and the measured quality of this connection. Reports are delayed, so that a burst
//! of changes causes one frame. Only an agent reports: the pool of a tunnel to another cluster does not.

use std::time::Duration;

use mesh_config::ConfigDigest;
use mesh_io::changes::Watcher;
use mesh_io::tasks::sleep_until;
use mesh_link::quic::Connection;
use mesh_proto::wire::measured::LinkQuality;
use mesh_proto::wire::problems::AgentProblems;
use mesh_proto::wire::{AgentFrame, Connections};
use tokio::time::Instant;

use crate::PoolContext;

/// How long changes of the agent's connections are collected before they are reported to a proxy.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// How long after streams have sent data the connection's quality is reported. An idle agent reports no quality.
const QUALITY_DELAY: Duration = Duration::from_secs(3);

/// The content of a report, without the quality.
#[derive(Clone, Copy, PartialEq, Eq)]
struct AgentStatus {
    desired: u32,
    connected: u32,
    has_failed_over: bool,
    problems: AgentProblems,
    config_digest: Option<ConfigDigest>,
}

impl AgentStatus {
    fn of(context: &PoolContext) -> Self {
        let counts = context.state.counts();
        let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            desired: number(counts.desired),
            connected: number(counts.connected),
            has_failed_over: context.state.failover().is_some(),
            problems: context.problems.kinds(),
            config_digest: context.node_metrics.config_digest(),
        }
    }

    fn frame(self, quality: LinkQuality) -> Connections {
        let frame = Connections {
            desired: self.desired,
            connected: self.connected,
            ext: Vec::new(),
        };
        let frame = frame
            .with_quality(quality)
            .with_failover(self.has_failed_over)
            .with_problems(self.problems);
        match self.config_digest {
            Some(digest) => frame.with_config_digest(digest.0),
            None => frame,
        }
    }
}

/// The schedule of the reports on one connection. The loop of the connection awaits [`Self::next`], and sends the
/// frame.
pub(super) struct ConnectionReporter {
    /// Notified after each poll of the pool's state machine, when the numbers of connections may have changed.
    steps: Watcher,
    problems: Watcher,
    config_digest: Watcher,
    last_sent: Option<AgentStatus>,
    /// When to compare the status with `last_sent`. `None` while nothing has changed.
    status_due_at: Option<Instant>,
    /// When to report the quality. `None` while streams have sent nothing since it was last due.
    quality_due_at: Option<Instant>,
}

impl ConnectionReporter {
    pub(super) fn new(context: &PoolContext) -> Self {
        Self {
            steps: context.state.steps(),
            problems: context.problems.changes(),
            config_digest: context.node_metrics.config_digest_changes(),
            last_sent: None,
            status_due_at: Some(Instant::now() + REPORT_DELAY),
            quality_due_at: None,
        }
    }

    /// Returns the next report, some time after its content has changed or streams have sent data. Cancel-safe.
    pub(super) async fn next(&mut self, context: &PoolContext, quic: &Connection) -> AgentFrame {
        loop {
            let due_at = self
                .status_due_at
                .into_iter()
                .chain(self.quality_due_at)
                .min();
            tokio::select! {
                biased;
                () = sleep_until(due_at) => {}
                () = self.steps.changed(), if self.status_due_at.is_none() => {
                    self.status_due_at = Some(Instant::now() + REPORT_DELAY);
                    continue;
                }
                () = self.problems.changed(), if self.status_due_at.is_none() => {
                    self.status_due_at = Some(Instant::now() + REPORT_DELAY);
                    continue;
                }
                () = self.config_digest.changed(), if self.status_due_at.is_none() => {
                    self.status_due_at = Some(Instant::now() + REPORT_DELAY);
                    continue;
                }
                () = quic.sent_traffic(), if self.quality_due_at.is_none() => {
                    self.quality_due_at = Some(Instant::now() + QUALITY_DELAY);
                    continue;
                }
            }

            // Each report has the current status, but it has the quality only if that was due.
            let was_due = self.quality_due_at.take_if(|at| Some(*at) == due_at);
            let quality = was_due.map(|_| quic.quality()).unwrap_or_default();
            self.status_due_at = None;
            self.steps.mark_unchanged();
            self.problems.mark_unchanged();
            self.config_digest.mark_unchanged();

            let status = AgentStatus::of(context);
            // A default quality means that there is none to report. If the status is unchanged too, no frame is sent.
            if self.last_sent.replace(status) != Some(status) || quality != LinkQuality::default() {
                return AgentFrame::Connections(status.frame(quality));
            }
        }
    }
}
