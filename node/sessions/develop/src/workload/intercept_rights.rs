//! The rights that an intercept or an exposed port needs.

use http::StatusCode;
use mesh_agent::targets::port_choices;
use mesh_api::workload::ReverseQuery;
use mesh_config::ServiceConfig;
use mesh_proto::intercept::{InterceptRule, exposed_name};
use mesh_proto::name::ServiceName;
use mesh_proto::wire::{Protocol, SERVICES_MAX};

use super::intercept_api::{bad_request, forbidden};
use super::{Developer, RequestError};
use crate::kubernetes::has_listed_services;
use crate::kubernetes::taps::{TapRefusal, TapTarget};
use crate::remedy::{Installer, Remedy, in_own_table};

/// The port in `CONNECT` for a service that has none.
const DEFAULT_PORT: u16 = 80;

/// How the requests of a permitted intercept arrive.
pub(super) enum Source {
    /// They pass the agent, for this port of the service.
    Agent(u16),
    Taps(TapTarget),
}

impl Source {
    /// Returns the port in `CONNECT`.
    pub(super) fn port(&self) -> u16 {
        match self {
            Self::Agent(port) => *port,
            Self::Taps(_) => DEFAULT_PORT,
        }
    }
}

impl Developer {
    /// Checks `rule` against the current config, and against the pods that the agent knows.
    pub(super) fn authorize(&self, rule: &InterceptRule) -> Result<Source, RequestError> {
        if rule.expose {
            return self
                .authorize_expose(rule)
                .map(|()| Source::Agent(DEFAULT_PORT));
        }
        let (agent, user, name) = (&self.agent.name, &self.user, &rule.service);
        let mut workloads = self.workloads()?;
        let has_workloads = !workloads.is_empty();
        let config = self.agent.config();
        let service = config.services.iter().find(|service| service.name == *name);
        let is_udp = |found: &ServiceConfig| found.name == *name && found.protocol == Protocol::UDP;
        if has_workloads && self.agent.services().iter().any(is_udp) {
            return Err(bad_request(format!(
                "{name} is a UDP service, and only TCP can be intercepted: name another service"
            )));
        }
        let source = match (service, TapTarget::find(&self.agent, name)) {
            (Some(service), _) => {
                workloads.retain(|workload| config.sessions.permits_intercept(workload, name));
                Source::Agent(
                    config
                        .sessions
                        .service_port(service)
                        .unwrap_or(DEFAULT_PORT),
                )
            }
            (None, Some(target)) => {
                workloads.retain(|workload| target.is_listed_in(&config.sessions, workload));
                Source::Taps(target)
            }
            (None, None) if workloads.is_empty() => Source::Agent(DEFAULT_PORT),
            (None, None) => return Err(self.unknown_service(name)),
        };
        let Some(first) = workloads.first() else {
            let remedy = if has_workloads {
                format!("add it to {}", in_own_table("workload.intercept"))
            } else {
                format!("add the user to {}", Remedy::Who.name())
            };
            return Err(forbidden(format!(
                "{agent} does not permit {user} to intercept {name}: {remedy} at {agent}"
            )));
        };
        if let Some(service) = service.filter(|service| service.protocol != Protocol::Http)
            && !ReverseQuery::from(rule).takes_connections()
        {
            return Err(bad_request(format!(
                "{name} has the protocol {}, and can only be intercepted as a whole: use --all \
                 without --header, --path and --copy, or set service.protocol = \"http\" at \
                 {agent}",
                service.protocol
            )));
        }
        if rule.all && !workloads.iter().any(|workload| workload.intercept_all) {
            return Err(forbidden(format!(
                "{agent} does not permit {user} to intercept all requests to {name}: that needs {} at {agent}",
                match source {
                    Source::Taps(_) => Remedy::InterceptAll.name_in(first),
                    Source::Agent(_) => in_own_table("workload.intercept_all"),
                }
            )));
        }
        if let Source::Taps(target) = &source
            && let Some(pods) = self.agent.kubernetes.taps.get(name)
        {
            let checked = pods.check_rights(&self.agent, target, user, rule);
            checked.map_err(|refusal| self.tap_error(name, refusal))?;
        }
        Ok(source)
    }

    pub(super) fn tap_error(&self, name: &ServiceName, refusal: TapRefusal) -> RequestError {
        let (status, why) = match refusal {
            TapRefusal::Unknown(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
            TapRefusal::Forbidden(why) => (StatusCode::FORBIDDEN, why),
            TapRefusal::Impossible(why) => (StatusCode::UNPROCESSABLE_ENTITY, why),
        };
        RequestError(
            status,
            format!("{} cannot intercept {name}: {why}", self.agent.name),
        )
    }

    fn unknown_service(&self, name: &ServiceName) -> RequestError {
        let agent = &self.agent.name;
        let has_tap = self.agent.config().sessions.kubernetes.tap_image.is_some();
        let kubernetes = &self.agent.kubernetes;
        let is_found = kubernetes
            .services
            .now()
            .iter()
            .any(|found| found.is_named(name));
        if let Some(remedy) = port_choices(&kubernetes.offered.now(), name)
            && !is_found
            && kubernetes.taps.get(name).is_none()
        {
            return RequestError(
                StatusCode::NOT_FOUND,
                format!("{name} has no default port: {remedy}"),
            );
        }
        let message = match (is_found, has_tap) {
            (true, false) => {
                let remedy = match Installer::of_agent() {
                    Installer::None => "kubernetes.tap or a [[service]], and workload.intercept",
                    Installer::Helm | Installer::KubeInstall => Remedy::Tap.name(),
                };
                format!(
                    "{agent} found {name} in Kubernetes: an intercept needs {remedy} at {agent}"
                )
            }
            (true, true) => format!(
                "{name} has no selector, or is one pod of a Service: intercept a Service that selects pods"
            ),
            // The sessions of a restarted agent return before it has read the Services.
            (false, true) if !has_listed_services(&self.agent.kubernetes) => {
                let why = "it has not listed the Services of all its namespaces yet";
                return self.tap_error(name, TapRefusal::Unknown(why.into()));
            }
            // Its sessions keep trying, and so keep its pods followed.
            (false, true) if kubernetes.taps.get(name).is_some() => {
                kubernetes.taps.follow(name);
                let why = "its Service or its port was removed; the intercept continues when that returns";
                return self.tap_error(name, TapRefusal::Unknown(why.into()));
            }
            (false, true) => format!(
                "{agent} has no service \"{name}\": name one of its services, as in SERVICE=PORT, or create a Service for the pods"
            ),
            (false, false) => format!(
                "{agent} has no service \"{name}\": name one of its services, as in SERVICE=PORT"
            ),
        };
        RequestError(StatusCode::NOT_FOUND, message)
    }

    fn authorize_expose(&self, rule: &InterceptRule) -> Result<(), RequestError> {
        let (agent, user, name) = (&self.agent.name, &self.user, &rule.service);
        let is_of_rule =
            |workload: &ServiceName| exposed_name(workload, rule.flag.user()).as_ref() == Ok(name);
        let mut tables = self.workloads()?;
        tables.retain(|table| {
            table
                .name
                .name()
                .is_some_and(|workload| workload.service_name().is_ok_and(|name| is_of_rule(&name)))
        });
        // This also finds `*`.
        let workload = name
            .as_str()
            .strip_suffix(&format!("-{}", rule.flag.user()));
        if let Some(Ok(workload)) = workload.map(str::parse) {
            tables.extend(self.table(&workload)?);
        }
        let is_permitted = tables.iter().any(|table| table.expose);
        if !is_permitted {
            return Err(forbidden(format!(
                "{agent} does not permit {user} to expose a port: that needs {} at {agent}",
                in_own_table("workload.expose")
            )));
        }
        let services = self.agent.services();
        let exposed = self.agent.intercepts.exposed_names();
        let earlier = exposed.iter().take_while(|other| *other != name).count();
        let discovered = self.agent.kubernetes.services.now();
        let message = if services.iter().any(|service| service.name == *name)
            || discovered.iter().any(|found| found.is_named(name))
        {
            format!("{agent} already has a service \"{name}\": rename it or the workload")
        } else if services.len() + earlier >= SERVICES_MAX {
            format!("{agent} already has {SERVICES_MAX} services: split them over several agents")
        } else {
            return Ok(());
        };
        Err(RequestError(StatusCode::CONFLICT, message))
    }
}
