//! Starts and ends intercepts: the handlers of reverse connections, and the rights that they need.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, header};
use mesh_proto::intercept::{EndReason, InterceptRule, OpenError, exposed_name};
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use mesh_proto::wire::{Protocol, SERVICES_MAX};
use tokio::sync::mpsc;

use super::intercepts::action;
use super::reverse_connection::ReverseConnection;
use super::reverse_connection_pool::Intercept;
use super::{AgentContext, Developer, RequestError, document};
use crate::api::workload::{EARLIER_CONNECTIONS_HEADER, ReverseQuery, UPGRADE};

/// The interval at which reservations are checked while there are intercepts.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The port in `CONNECT` for a service that has none.
const DEFAULT_PORT: u16 = 80;

/// Ends the intercepts that have expired or lost their rights, and all when the agent leaves.
pub(crate) async fn supervise_intercepts(agent: Arc<AgentContext>) {
    let intercepts = &agent.intercepts;
    let mut config = agent.config.changes();
    let (mut changes, mut leaving) = (intercepts.changes(), agent.leaving.subscribe());
    loop {
        intercepts.update(|table, now| table.expire(now));
        let is_leaving = leaving.borrow_and_update().is_some();
        let all = intercepts.all();
        for intercept in &all {
            let developer = Developer {
                agent: agent.clone(),
                user: Principal::User(intercept.user().clone()),
            };
            if developer.authorize(&intercept.rule).is_err() {
                intercepts.update(|table, _| table.end(&intercept.rule, EndReason::Config));
            } else if is_leaving {
                intercepts.update(|table, _| table.end(&intercept.rule, EndReason::Shutdown));
            }
        }
        if all.is_empty() {
            changes.changed().await;
            continue;
        }
        tokio::select! {
            biased;
            () = config.changed() => {}
            _ = leaving.changed() => {}
            () = tokio::time::sleep(EXPIRY_INTERVAL) => {}
        }
    }
}

/// Accepts a reverse connection, and sends it to the owner of the stream.
pub(super) async fn open(
    State(developer): State<Developer>,
    Extension(upgraded): Extension<mpsc::Sender<ReverseConnection>>,
    Path(name): Path<ServiceName>,
    headers: HeaderMap,
    query: Result<Query<ReverseQuery>, QueryRejection>,
) -> Result<Response, RequestError> {
    let Query(query) = query?;
    if headers
        .get(header::UPGRADE)
        .is_none_or(|protocol| protocol != UPGRADE)
    {
        return Err(bad_request(format!(
            "a reverse connection needs the header `Upgrade: {UPGRADE}`"
        )));
    }
    let action = action(query.expose);
    let connection = developer.open(&name, query).inspect_err(|RequestError(_, why)| {
        tracing::info!(target: "audit", who = %developer.user, %action, service = %name, why, "refused");
    })?;
    let _ = upgraded.try_send(connection);
    let earlier = developer.agent.intercepts.unsplit_count(&name).to_string();
    let headers = [
        ("connection", "upgrade"),
        ("upgrade", UPGRADE),
        (EARLIER_CONNECTIONS_HEADER, earlier.as_str()),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Ends an intercept without a reservation.
pub(super) async fn end(
    State(developer): State<Developer>,
    Path(name): Path<ServiceName>,
    query: Result<Query<ReverseQuery>, QueryRejection>,
) -> Result<StatusCode, RequestError> {
    let rule = developer.rule(&name, query?.0)?;
    // A user without the right has no intercept, and must not displace the records of ended ones.
    if developer.authorize(&rule).is_ok() {
        developer
            .agent
            .intercepts
            .update(|table, _| table.end(&rule, EndReason::Session));
    }
    Ok(StatusCode::NO_CONTENT)
}

impl Developer {
    fn open(
        &self,
        name: &ServiceName,
        query: ReverseQuery,
    ) -> Result<ReverseConnection, RequestError> {
        let rule = self.rule(name, query)?;
        let port = self.authorize(&rule)?;
        let agent = &self.agent.name;
        self.agent.intercepts.open(&rule, port).map_err(|error| match error {
            OpenError::Conflict(other) => RequestError(StatusCode::CONFLICT, conflict(&other, &rule)),
            OpenError::Ended(EndReason::Operator) => RequestError(StatusCode::GONE, format!("the operator of {agent} ended this intercept")),
            OpenError::Ended(_) => RequestError(StatusCode::GONE, "the session ended this intercept".into()),
            OpenError::Limit | _ => RequestError(
                StatusCode::TOO_MANY_REQUESTS,
                format!("{agent} has too many intercepts or reverse connections: end some, or try again later"),
            ),
        })
    }

    /// `name` is that of the service, or with `expose` that of the workload.
    fn rule(&self, name: &ServiceName, query: ReverseQuery) -> Result<InterceptRule, RequestError> {
        if self.user != Principal::User(query.flag.user().clone()) {
            let user = self.user.to_string();
            let name = user.trim_start_matches("user:");
            return Err(forbidden(format!(
                "the flag of {user} must begin with \"{name}-\""
            )));
        }
        let mut rule = InterceptRule::new(name.clone(), query.flag);
        (rule.serial, rule.header, rule.path) = (query.serial, query.header, query.path);
        (rule.all, rule.copy, rule.expose) = (query.all, query.copy, query.expose);
        if rule.expose {
            if rule.all || has_http_options(&rule) {
                return Err(bad_request(
                    "an exposed port gets all its connections: leave out the other options".into(),
                ));
            }
            rule.service = exposed_name(name, rule.flag.user()).map_err(|error| {
                bad_request(format!("{error}; shorten the name of the workload"))
            })?;
        }
        Ok(rule)
    }

    /// Checks `rule` against the current config. Returns the port of its service.
    fn authorize(&self, rule: &InterceptRule) -> Result<u16, RequestError> {
        if rule.expose {
            return self.authorize_expose(rule).map(|()| DEFAULT_PORT);
        }
        let (agent, user, name) = (&self.agent.name, &self.user, &rule.service);
        let mut workloads = self.workloads()?;
        let config = self.agent.config();
        let service = config.services.iter().find(|service| service.name == *name);
        if service.is_none() && !workloads.is_empty() {
            let message = if self
                .agent
                .services()
                .iter()
                .any(|found| found.name == *name)
            {
                format!(
                    "{agent} found {name} in Kubernetes: to intercept it, add a [[service]] and workload.intercept at {agent}"
                )
            } else {
                format!(
                    "{agent} has no service \"{name}\": name one of its services, as in SERVICE=PORT"
                )
            };
            return Err(RequestError(StatusCode::NOT_FOUND, message));
        }
        workloads.retain(|workload| config.sessions.permits_intercept(workload, name));
        let Some(service) = service.filter(|_| !workloads.is_empty()) else {
            return Err(forbidden(format!(
                "{agent} does not permit {user} to intercept {name}: add it to workload.intercept at {agent}"
            )));
        };
        if service.protocol != Protocol::Http && (!rule.all || has_http_options(rule)) {
            return Err(bad_request(format!(
                "{name} has the protocol {}, and can only be intercepted as a whole: use --all without --header, --path and --copy, or set service.protocol = \"http\" at {agent}",
                service.protocol
            )));
        }
        if rule.all && !workloads.iter().any(|workload| workload.intercept_all) {
            return Err(forbidden(format!(
                "{agent} does not permit {user} to intercept all requests to {name}: that needs workload.intercept_all at {agent}"
            )));
        }
        Ok(document::port(&self.agent.config().sessions, service).unwrap_or(DEFAULT_PORT))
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
                .is_some_and(|workload| is_of_rule(&workload.name))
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
                "{agent} does not permit {user} to expose a port: that needs workload.expose at {agent}"
            )));
        }
        let services = self.agent.services();
        let exposed = self.agent.intercepts.exposed_names();
        let earlier = exposed.iter().take_while(|other| *other != name).count();
        let message = if services.iter().any(|service| service.name == *name) {
            format!("{agent} already has a service \"{name}\": rename it or the workload")
        } else if services.len() + earlier >= SERVICES_MAX {
            format!("{agent} already has {SERVICES_MAX} services: split them over several agents")
        } else {
            return Ok(());
        };
        Err(RequestError(StatusCode::CONFLICT, message))
    }
}

impl From<QueryRejection> for RequestError {
    fn from(rejection: QueryRejection) -> Self {
        bad_request(rejection.body_text())
    }
}

fn has_http_options(rule: &InterceptRule) -> bool {
    rule.header.is_some() || rule.path.is_some() || rule.copy
}

fn conflict(other: &Intercept, rule: &InterceptRule) -> String {
    let remedy = if other.user() == rule.flag.user() {
        "end that session first; if it was killed, try again in 20 s"
    } else if rule.expose {
        "end that session first"
    } else {
        "leave out --all, or narrow it with --path"
    };
    let other = other.report();
    let (who, service) = (&other.who, &other.service);
    let since = certs::format_utc(i64::try_from(other.since).unwrap_or(i64::MAX));
    let since = since.rsplit('T').next().unwrap_or_default();
    if other.expose {
        return format!("{who} exposes {service} since {since}: {remedy}");
    }
    format!("{who} intercepts all requests to {service} since {since}: {remedy}")
}

fn bad_request(message: String) -> RequestError {
    RequestError(StatusCode::BAD_REQUEST, message)
}

fn forbidden(message: String) -> RequestError {
    RequestError(StatusCode::FORBIDDEN, message)
}
