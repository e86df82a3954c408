//! The plans of all channels of a tap, by port. Several Services, and several agents, may use one port.
//!
//! The kubelet's probes are never intercepted. The tap recognizes them by their `User-Agent`, or by their path and the
//! node's address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use http::Request;
use http::header::USER_AGENT;
use mesh_proto::intercept::{InterceptTable, OpenError};
use mesh_proto::name::ServiceName;
use mesh_proto::time::Time;

use super::plan::{Plan, Probes};
use crate::intercepts::select_request;

/// How the `User-Agent` of the kubelet's probes and hooks begins.
const KUBELET_AGENTS: [&str; 2] = ["kube-probe/", "kube-lifecycle/"];

/// Whether the connections of a port are split by request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Splitting {
    Never,
    /// An intercept needs requests, but the manifests do not show the protocol.
    IfHttp,
    Always,
}

/// The intercepts of one port. `S` leads to the session of one.
pub(super) struct PortRoutes<S> {
    /// The first plan's. All rules of the port have it.
    pub(super) service: ServiceName,
    table: InterceptTable<S>,
    splitting: Splitting,
    probes: Probes,
}

impl<S: Clone> PortRoutes<S> {
    pub(super) fn new(plan: &Plan, gateways: &[IpAddr]) -> Self {
        let mut probes = plan.probes.clone();
        if !probes.sources.is_empty() {
            probes.sources.extend(gateways);
        }
        Self {
            service: plan.service.clone(),
            table: InterceptTable::default(),
            splitting: Splitting::Never,
            probes,
        }
    }

    /// Adds the intercepts of a plan. Returns `false` if earlier plans take the requests of one of them.
    pub(super) fn add(&mut self, plan: &Plan, session: impl Fn(usize) -> S) -> bool {
        let mut is_complete = true;
        for (index, (_, query)) in plan.intercepts.iter().enumerate() {
            let rule = query.clone().into_rule(self.service.clone());
            self.splitting = self
                .splitting
                .max(match (plan.is_http, query.takes_connections()) {
                    (true, _) => Splitting::Always,
                    (false, false) => Splitting::IfHttp,
                    (false, true) => Splitting::Never,
                });
            let opened = self.table.open(Time::ZERO, &rule, |_| session(index));
            is_complete &= !matches!(opened, Err(OpenError::Conflict(_) | OpenError::Limit));
        }
        is_complete
    }

    pub(super) fn has_intercepts(&self) -> bool {
        self.table.iter().next().is_some()
    }

    pub(super) fn splitting(&self) -> Splitting {
        self.splitting
    }

    /// Returns the session that gets a whole connection. Only its address shows that it may be a probe.
    pub(super) fn select_connection(&self, client: IpAddr) -> Option<S> {
        let selected = self.table.select(&self.service, "", &[]).cloned();
        selected.filter(|_| !self.probes.sources.contains(&client))
    }

    pub(super) fn select<B>(&self, client: IpAddr, request: &Request<B>) -> Option<S> {
        let agent = request.headers().get(USER_AGENT);
        let agent = agent.map_or(&[][..], |agent| agent.as_bytes());
        let mut paths = self.probes.paths.iter();
        let is_probe = KUBELET_AGENTS
            .iter()
            .any(|start| agent.starts_with(start.as_bytes()))
            || (self.probes.sources.contains(&client)
                && paths.any(|path| path == request.uri().path()));
        if is_probe {
            return None;
        }
        select_request(&self.table, &self.service, request)
    }
}

pub(super) type Routes<S> = BTreeMap<u16, PortRoutes<S>>;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NODE: &str = "10.0.0.1";
    const GATEWAY: &str = "10.1.0.1";
    const OTHER: &str = "10.1.0.7";

    fn plan(service: &str, is_http: bool, flag: &str, all: bool) -> Plan {
        let plan = json!({
            "service": service, "port": 80, "is_http": is_http,
            "probes": { "sources": [NODE], "paths": ["/ready"] },
            "intercepts": [[1, { "flag": flag, "all": all }]],
        });
        serde_json::from_value(plan).unwrap()
    }

    fn routes(plan: &Plan) -> PortRoutes<&'static str> {
        let mut routes = PortRoutes::new(plan, &[GATEWAY.parse().unwrap()]);
        assert!(routes.add(plan, |_| "first"));
        routes
    }

    #[test]
    fn probes_go_to_the_application_also_with_all() {
        let http = routes(&plan("web", true, "alice-00000000", true));
        for (client, path, agent, expected) in [
            (NODE, "/", "curl/8", Some("first")),
            (NODE, "/ready", "custom", None),
            (GATEWAY, "/ready?full", "custom", None),
            (OTHER, "/ready", "custom", Some("first")),
            (OTHER, "/live", "kube-probe/1.34", None),
            (OTHER, "/stop", "kube-lifecycle/1.34", None),
        ] {
            let request = Request::get(path)
                .header(USER_AGENT, agent)
                .body(())
                .unwrap();
            assert_eq!(
                http.select(client.parse().unwrap(), &request),
                expected,
                "{client} {path}"
            );
        }
        let tcp = routes(&plan("db", false, "alice-00000000", true));
        assert_eq!(
            [http.splitting(), tcp.splitting()],
            [Splitting::Always, Splitting::Never]
        );
        for (client, expected) in [(NODE, None), (GATEWAY, None), (OTHER, Some("first"))] {
            assert_eq!(tcp.select_connection(client.parse().unwrap()), expected);
        }
    }

    #[test]
    fn two_services_share_a_port() {
        let mut routes = routes(&plan("web", false, "alice-00000000", true));
        assert!(!routes.add(
            &plan("preview", false, "carol-00000000", true),
            |_| "second"
        ));
        assert!(routes.add(&plan("preview", false, "bob-00000000", false), |_| "third"));
        assert_eq!(routes.splitting(), Splitting::IfHttp);
        for (flag, expected) in [("bob-00000000", "third"), ("carol-00000000", "first")] {
            let request = Request::get("/")
                .header("x-mesh-session", flag)
                .body(())
                .unwrap();
            assert_eq!(
                routes.select(OTHER.parse().unwrap(), &request),
                Some(expected)
            );
        }
    }
}
