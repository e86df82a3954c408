//! The status of an agent for the admin API.

use std::sync::Arc;

use mesh_api::admin_api::{
    AgentStatusFields, ConfiguredServiceFields, DenyMatches, Problem, ProblemKind, Status,
    StatusFields, Traffic,
};
use mesh_config::{DenyEntry, InvalidDenyEntry};
use mesh_link::denied::{self, Denials};
use mesh_link::observe::problems::{dropped_log_lines, expiring_certificates, slow_readers};
use mesh_proto::pool::Failover;
use mesh_proto::transport_selection::PacketTransport;
use tokio::time::Instant;

use crate::context::AgentContext;
use crate::serve::health;

/// The admin API's handle to a running agent.
#[derive(Debug, Clone)]
pub struct AgentReporter {
    context: Arc<AgentContext>,
}

impl AgentReporter {
    pub(super) fn new(context: Arc<AgentContext>) -> Self {
        Self { context }
    }

    /// Returns what an entry of `tls.deny` matches among the agent's proxies.
    pub async fn deny_matches(&self, entry: &str) -> Result<DenyMatches, InvalidDenyEntry> {
        let entry = DenyEntry::parse(entry, &self.context.pool.cluster)?;
        let proxies = self.context.pool.connections.all();
        let certificates: Vec<_> = proxies
            .iter()
            .flat_map(|proxy| proxy.quic.certificates())
            .collect();
        Ok(denied::matches(&self.context.config(), &entry, &certificates).await)
    }

    /// Returns the agent's copy of the cluster's deny list.
    pub fn denials(&self) -> &Arc<Denials> {
        &self.context.pool.denials
    }

    /// Returns the agent's traffic.
    pub fn traffic(&self) -> Traffic {
        self.context.pool.node_metrics.traffic()
    }

    /// Ends an intercept. Returns whether it existed.
    pub fn end_intercept(&self, id: u64) -> bool {
        let interceptor = self.context.serve.interceptor.as_ref();
        interceptor.is_some_and(|interceptor| interceptor.end(id))
    }

    /// Returns the agent's status.
    pub fn status(&self) -> Status {
        let context = &self.context;
        let config = context.config();
        let common = &config.common;
        let counts = context.pool.state.counts();
        let connections = context.pool.connections.all();
        let interceptor = context.serve.interceptor.as_ref();
        let (state, state_since) = self.state();
        StatusFields {
            role: "agent".into(),
            name: common.name.to_string(),
            cluster: common.cluster.to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            state: state.into(),
            state_seconds: Some(state_since.elapsed().as_secs_f64()),
            uptime_seconds: context.started.elapsed().as_secs_f64(),
            config_loads: Some(context.pool.node_metrics.config_loads()),
            config_digest: context
                .pool
                .node_metrics
                .config_digest()
                .map(|digest| digest.to_string()),
            problems: self.problems(),
            certificates: context
                .pool
                .node_metrics
                .expiries(context.pool.clock.unix_time()),
            proxy: None,
            agent: Some(
                AgentStatusFields {
                    desired: counts.desired,
                    connected: counts.connected,
                    held: counts.held,
                    dialling: counts.connecting,
                    websocket_connections: connections
                        .iter()
                        .filter(|proxy| proxy.quic.transport() == PacketTransport::WebSocket)
                        .count(),
                    udp_blocked: context.pool.transports.is_udp_blocked(),
                    addresses_untested: mesh_pool::address_check::is_untested(&context.pool),
                    streams: context.pool.node_metrics.streams_open(),
                    proxies: connections.iter().map(|proxy| proxy.report()).collect(),
                    intercepts: interceptor
                        .map_or_else(Vec::new, |interceptor| interceptor.reports()),
                    services: context
                        .serve
                        .targets
                        .services()
                        .iter()
                        .map(|service| {
                            ConfiguredServiceFields {
                                name: service.name.to_string(),
                                protocol: service.protocol.to_string(),
                                address: service.address.to_string(),
                                check_error: context
                                    .serve
                                    .health
                                    .errors
                                    .lock()
                                    .get(&service.name)
                                    .cloned(),
                            }
                            .build()
                        })
                        .collect(),
                }
                .build(),
            ),
        }
        .build()
    }

    /// Returns the current problems, the worst first.
    pub fn problems(&self) -> Vec<Problem> {
        let context = &self.context;
        let mut problems = context.pool.denials.problems();
        // Such an agent is a new one at each start, and has nothing else to save either.
        let renewal = &context.config().renewal;
        if renewal.enrolled.is_some() && renewal.state_dir.is_none() {
            problems.clear();
        }
        problems.extend(context.last_reload.problems());
        problems.extend(context.pool.problems.described());
        let counts = context.pool.state.counts();
        let failing = context.pool.state.current_failure();
        if !self.is_leaving() && counts.connected < counts.desired {
            let why = failing.map_or_else(String::new, |why| format!(": {why}"));
            problems.push(Problem::new(
                ProblemKind::Connections,
                format!(
                    "connected to {} of {} proxies{why}",
                    counts.connected, counts.desired
                ),
                "the agent continues to try; check that the proxies run and that UDP or TCP reaches them, and read the log",
            ));
        }
        if !self.is_leaving() {
            problems.extend(context.pool.state.failover().map(failover_problem));
        }
        let connections = context.pool.connections.all();
        problems.extend(connections.iter().find_map(|proxy| proxy.clones.problem()));
        problems.extend(health::problem(&context.serve.health));
        problems.extend(slow_readers(&context.pool.budget));
        problems.extend(dropped_log_lines());
        let lifetimes = context.pool.node_metrics.certificate_lifetimes();
        problems.extend(expiring_certificates(
            &lifetimes,
            context.pool.clock.unix_time(),
        ));
        problems
    }

    /// Returns the name of the agent's state, and when that state began.
    fn state(&self) -> (&'static str, Instant) {
        let connections = &self.context.pool.connections;
        match (self.context.leaving_since.get(), connections.up_since()) {
            (Some(since), _) => ("leaving", *since),
            (None, Some(since)) => ("connected", since),
            (None, None) => ("connecting", connections.down_since()),
        }
    }

    fn is_leaving(&self) -> bool {
        self.context.pool.leaving.borrow().is_some()
    }
}

fn failover_problem(Failover { from, to }: Failover) -> Problem {
    Problem::new(
        ProblemKind::FailedOver,
        format!(
            "failed over to another zone: the nearest connected proxy, {}, is {} ms away, and {} was {} ms away",
            to.0,
            to.1.as_millis(),
            from.0,
            from.1.as_millis()
        ),
        "check that the near proxies run and that the agent reaches them; it then returns by itself, unless rebalancing is off; \
         if they were removed, restart the agent or wait a day",
    )
}
