//! An intercept as the developer requests it, and as the session reports it.

use anyhow::{Context as _, Result, bail};
use mesh_api::workload::{Workload, WorkloadService};
use mesh_proto::intercept::exposed_name;
use mesh_proto::name::{NodeName, ServiceName};
use serde::{Deserialize, Serialize};

use super::kind::InterceptKind;

/// A requested intercept, or exposed port.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InterceptSpec {
    /// By default, the service with the workload's name, or else the only one that selects its pods.
    pub service: Option<ServiceName>,
    /// By default, the port on which the original listens.
    pub port: Option<u16>,
    #[serde(flatten)]
    pub kind: InterceptKind,
    /// A process with which the intercept ends.
    pub owner_pid: Option<u32>,
    /// Whether taps close the quiet connections from before the intercept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub close_earlier: bool,
}

impl InterceptSpec {
    /// Returns the service that callers address.
    pub(super) fn service(
        &self,
        name: &ServiceName,
        workload: &Workload,
        user: &NodeName,
    ) -> Result<ServiceName> {
        if self.kind.is_exposed() {
            return exposed_name(name, user)
                .context("cannot name the exposed service after the workload and the user");
        }
        if let Some(service) = &self.service {
            return Ok(service.clone());
        }
        // Without a host name, a service with this name belongs to another namespace.
        let mut hosts = workload.services.iter().flat_map(|service| &service.names);
        let has_namesake = hosts.any(|host| host == name.as_str());
        match &workload.selected_by[..] {
            _ if has_namesake => Ok(name.clone()),
            [] => Ok(name.clone()),
            [only] => Ok(only.clone()),
            several => {
                let names = Vec::from_iter(several.iter().map(ServiceName::as_str));
                bail!(
                    "several Services select the pods of {name}: write SERVICE=PORT with one of {}",
                    names.join(", ")
                )
            }
        }
    }

    /// Returns the agent's name for `name`, which may be the host name of a Service: the agent's name of one in
    /// another namespace, or with several ports, is longer.
    pub(super) fn resolve(&self, name: &ServiceName, workload: &Workload) -> Result<ServiceName> {
        let all = || workload.services.iter();
        let first = all().find(|service| service.names.iter().any(|host| host == name.as_str()));
        let is_udp = |udp: &WorkloadService| {
            udp.name == *name
                || (first.is_none() && udp.names.iter().any(|host| host == name.as_str()))
        };
        if !self.kind.is_exposed() && workload.udp_services.iter().any(is_udp) {
            bail!("{name} is a UDP service, and only TCP can be intercepted: name another service");
        }
        let Some(first) = first.filter(|first| first.name != *name && !self.kind.is_exposed())
        else {
            return Ok(name.clone());
        };
        if first.same_host_as.is_none() {
            return Ok(first.name.clone());
        }
        let ports = || all().filter(|service| service.same_host_as == first.same_host_as);
        let default = ports().find(|service| service.alias == service.same_host_as);
        let http =
            ports().filter(|service| service.is_http && default.is_none_or(|it| it == *service));
        let http = Vec::from_iter(http);
        match (
            ports()
                .find(|service| Some(service.port) == self.port)
                .or(default),
            &http[..],
        ) {
            (_, &[only]) | (Some(only), _) => Ok(only.name.clone()),
            (None, _) => {
                let names: Vec<_> = ports().map(|service| service.name.as_str()).collect();
                bail!(
                    "{name} has several ports: write SERVICE=PORT with one of {}",
                    names.join(", ")
                )
            }
        }
    }

    pub(crate) fn local_port(&self, workload: &Workload) -> Option<u16> {
        self.port.or_else(|| {
            let name = self.resolve(self.service.as_ref()?, workload).ok()?;
            let mut services = workload.services.iter();
            services.find(|service| service.name == name)?.address_port
        })
    }
}

/// An intercept or exposed port of this session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct InterceptInfo {
    pub serial: u32,
    pub service: ServiceName,
    pub port: u16,
    #[serde(flatten)]
    pub kind: InterceptKind<String>,
    /// The agents at which it is in effect.
    pub agents: Vec<String>,
    /// The number of connections to the service that it does not apply to yet.
    pub earlier_connections: u64,
    /// Whether it works by taps in Kubernetes, which miss the connections from inside a pod.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_taps: bool,
    /// See [`InterceptSpec::close_earlier`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub close_earlier: bool,
}

#[cfg(test)]
mod tests {
    use super::super::RequestSelection;
    use super::*;

    const EXPOSE: &str = r#"{"service":null,"port":80,"header":null,"path":null,"all":false,"copy":false,"expose":true,"owner_pid":null}"#;

    #[test]
    fn a_spec_has_the_json_of_other_versions() {
        let requests = r#"{"service":"web","port":null,"header":"x-a:b","path":"/api","all":true,"copy":false,"expose":false,"owner_pid":7}"#;
        let selected = InterceptKind::Requests(RequestSelection {
            header: Some("x-a:b".parse().unwrap()),
            path: Some("/api".parse().unwrap()),
            all: true,
            copy: false,
        });
        for (json, kind) in [(requests, selected), (EXPOSE, InterceptKind::Exposed)] {
            let spec: InterceptSpec = serde_json::from_str(json).unwrap();
            assert_eq!(spec.kind, kind);
            assert_eq!(serde_json::to_string(&spec).unwrap(), json);
        }
    }

    #[test]
    fn a_report_has_the_json_of_other_versions() {
        let json = concat!(
            r#"{"serial":1,"service":"web","port":80,"header":"x-a","path":null,"all":false,"#,
            r#""copy":true,"expose":false,"agents":["a1"],"earlier_connections":2}"#
        );
        let kind = InterceptKind::Requests(RequestSelection {
            header: Some("x-a:secret".parse().unwrap()),
            path: None,
            all: false,
            copy: true,
        });
        let info: InterceptInfo = serde_json::from_str(json).unwrap();
        assert_eq!(info.kind, kind.redacted());
        assert_eq!(serde_json::to_string(&info).unwrap(), json);
    }

    #[test]
    fn a_host_name_selects_the_service_of_the_workloads_namespace() {
        let services = [
            ("web", "web.shop", 80, true, None),
            ("web--data", "web", 80, true, None),
            ("api-80", "api", 80, true, Some("api")),
            ("api-9090", "api-9090", 9090, false, Some("api")),
            ("rpc-90", "rpc", 90, true, Some("rpc")),
            ("rpc-91", "rpc-91", 91, false, Some("rpc")),
            ("db-5432", "db", 5432, false, Some("db")),
            ("db-9187", "db-9187", 9187, false, Some("db")),
        ];
        let services = services.map(|(name, host, port, is_http, same_host_as)| {
            let service = serde_json::json!({"name": name, "names": [host], "port": port, "is_http": is_http, "same_host_as": same_host_as, "alias": (port == 91).then_some("rpc")});
            serde_json::from_value(service).unwrap()
        });
        let workload = Workload {
            services: services.into(),
            ..Workload::default()
        };
        for (name, port, expected) in [
            ("web", 8080, "web--data"),
            ("api", 9090, "api-80"),
            ("api-9090", 8080, "api-9090"),
            ("db", 5432, "db-5432"),
            (
                "db",
                1,
                "db has several ports: write SERVICE=PORT with one of db-5432, db-9187",
            ),
            ("rpc", 1, "rpc-91"),
            ("other", 1, "other"),
        ] {
            let spec = InterceptSpec {
                port: Some(port),
                ..InterceptSpec::default()
            };
            let resolved = spec.resolve(&name.parse().unwrap(), &workload);
            assert_eq!(
                resolved.map_or_else(|error| error.to_string(), |name| name.to_string()),
                expected
            );
        }
    }

    #[test]
    fn a_port_alone_selects_the_only_service_of_the_pods() {
        let several =
            "several Services select the pods of web: write SERVICE=PORT with one of a, b";
        for (hosts, selected_by, expected) in [
            ("a b", "", "web"),
            ("a b", "b", "b"),
            ("a b", "a b", several),
            ("a b web", "a b", "web"),
        ] {
            let service = |name| serde_json::json!({"name": name, "names": [name], "port": 80});
            let workload = serde_json::json!({
                "services": Vec::from_iter(hosts.split(' ').map(service)),
                "selected_by": Vec::from_iter(selected_by.split_whitespace()),
                "variables": {}, "withheld": {}, "files": [],
            });
            let found = InterceptSpec::default().service(
                &"web".parse().unwrap(),
                &serde_json::from_value(workload).unwrap(),
                &"alice".parse().unwrap(),
            );
            let found = found.map_or_else(|error| error.to_string(), |name| name.to_string());
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn an_exposed_port_selects_no_requests() {
        for (unset, set) in [
            (r#""header":null"#, r#""header":"x-a:b""#),
            (r#""path":null"#, r#""path":"/api""#),
            (r#""all":false"#, r#""all":true"#),
            (r#""copy":false"#, r#""copy":true"#),
        ] {
            let parsed = serde_json::from_str::<InterceptSpec>(&EXPOSE.replace(unset, set));
            let error = parsed.unwrap_err().to_string();
            assert!(error.contains("an exposed port"), "{set}: {error}");
        }
    }
}
