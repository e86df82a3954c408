//! The status of an agent for the admin API.

use std::sync::Arc;

use super::Shared;
use crate::problems::of_certificates;
use crate::report::{AgentStatus, OwnService, Problem, ProblemKind, Status, Traffic};

/// A read-only handle to a running agent.
#[derive(Debug, Clone)]
pub(crate) struct Observer {
    shared: Arc<Shared>,
}

impl Observer {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Returns the agent's traffic.
    pub(crate) fn traffic(&self) -> Traffic {
        self.shared.node_metrics.traffic()
    }

    /// Returns the agent's status.
    pub(crate) fn status(&self) -> Status {
        let shared = &self.shared;
        let config = shared.config();
        let common = &config.common;
        let counts = shared.pool.counts();
        let connections = shared.connections.all();
        Status {
            role: "agent".into(),
            name: common.name.to_string(),
            cluster: common.cluster.to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            state: if self.is_leaving() {
                "leaving"
            } else if !connections.is_empty() {
                "connected"
            } else {
                "connecting"
            }
            .into(),
            uptime_seconds: shared.started.elapsed().as_secs_f64(),
            problems: self.problems(),
            certificates: shared.node_metrics.expiries(shared.clock.unix_time()),
            proxy: None,
            agent: Some(AgentStatus {
                desired: counts.desired,
                connected: counts.connected,
                held: counts.held,
                dialling: counts.dialling,
                streams: shared.node_metrics.streams_open(),
                proxies: connections.iter().map(|proxy| proxy.report()).collect(),
                services: config
                    .services
                    .iter()
                    .map(|service| OwnService {
                        name: service.name.to_string(),
                        protocol: service.protocol.to_string(),
                        address: service.address.to_string(),
                    })
                    .collect(),
            }),
        }
    }

    /// Returns the current problems, the worst first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let shared = &self.shared;
        let mut problems = Vec::new();
        problems.extend(shared.last_reload.problem());
        let (counts, failing) = (shared.pool.counts(), shared.pool.current_failure());
        if !self.is_leaving() && counts.connected < counts.desired {
            let why = failing.map_or_else(String::new, |why| format!(": {why}"));
            problems.push(Problem {
                kind: ProblemKind::Connections,
                what: format!(
                    "connected to {} of {} proxies{why}",
                    counts.connected, counts.desired
                ),
                remedy: "the agent continues to try; check that the proxies run and that UDP reaches them, and read the log".into(),
            });
        }
        let ends = shared.node_metrics.certificate_ends();
        problems.extend(of_certificates(&ends, shared.clock.unix_time()));
        problems
    }

    fn is_leaving(&self) -> bool {
        self.shared.leaving.borrow().is_some()
    }
}
