//! Starts and ends intercepts: the handlers of reverse connections.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, header};
use mesh_api::workload::{
    EARLIER_CONNECTIONS_HEADER, ReverseQuery, TAP_HEADER, UPGRADE, WARNING_HEADER,
};
use mesh_proto::intercept::{EndReason, InterceptRule, OpenError, exposed_name};
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use mesh_proto::wire::clean_message;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::sync::mpsc;

use super::intercept_rights::Source;
use super::{Developer, RequestError};
use crate::DevelopContext;
use crate::intercepts::{Intercept, ReverseConnection, action};
use crate::kubernetes::refresh_services;
use crate::kubernetes::taps::Coverage;

/// The interval at which reservations are checked while there are intercepts.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// The characters of a warning that are encoded, beside those outside of ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b'%');

/// Ends the intercepts that have expired or lost their rights, and all when the agent leaves.
pub(crate) async fn supervise_intercepts(agent: Arc<DevelopContext>) {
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
                user: intercept.owner(),
            };
            // While the agent cannot tell, as for a new pod, each tap still checks the rights.
            let checked = developer.authorize(&intercept.rule);
            if checked.is_err_and(|error| error.0 != StatusCode::SERVICE_UNAVAILABLE) {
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
    // The intercept belongs at the next process. The session retries until that one is connected.
    if developer.agent.leaving.borrow().is_some() {
        let why = "the agent is about to leave".to_owned();
        return Err(RequestError(StatusCode::SERVICE_UNAVAILABLE, why));
    }
    let action = action(query.expose);
    let (connection, coverage) = developer.open(&name, query).await.inspect_err(|RequestError(_, why)| {
        tracing::info!(target: "audit", who = %developer.user, %action, service = %name, why, "refused");
    })?;
    let _ = upgraded.try_send(connection);
    let earlier = coverage.earlier.to_string();
    let headers = [
        ("connection", "upgrade"),
        ("upgrade", UPGRADE),
        (EARLIER_CONNECTIONS_HEADER, earlier.as_str()),
    ];
    let warning = coverage.warning.map(|text| {
        let encoded = utf8_percent_encode(&clean_message(&text), ENCODED).to_string();
        [(WARNING_HEADER, encoded)]
    });
    let tap = coverage.is_by_taps.then_some([(TAP_HEADER, "")]);
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers, warning, tap, ()).into_response())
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
    async fn open(
        &self,
        name: &ServiceName,
        query: ReverseQuery,
    ) -> Result<(ReverseConnection, Coverage), RequestError> {
        let close_earlier = query.close_earlier;
        let (rule, intercepts) = (self.rule(name, query)?, &self.agent.intercepts);
        let source = match self.authorize(&rule) {
            Err(RequestError(StatusCode::NOT_FOUND, _))
                if self.agent.config().sessions.kubernetes.tap_image.is_some() =>
            {
                refresh_services(&self.agent.kubernetes).await;
                self.authorize(&rule)
            }
            checked => checked,
        }?;
        let Source::Taps(target) = &source else {
            if close_earlier {
                return Err(bad_request(format!(
                    "{name} is not intercepted by a tap in Kubernetes: leave out --close-earlier"
                )));
            }
            let coverage = Coverage {
                earlier: intercepts.unsplit_count(name) as u64,
                ..Coverage::default()
            };
            return Ok((self.register(&rule, source.port())?, coverage));
        };
        let pods = self.agent.kubernetes.taps.follow(name);
        pods.listed()
            .await
            .map_err(|refusal| self.tap_error(name, refusal))?;
        // Now with the pods.
        if close_earlier {
            pods.check_closing(&self.agent, target, &self.user, &rule)
                .map_err(|refusal| self.tap_error(name, refusal))?;
        }
        let connection = self.register(&rule, self.authorize(&rule)?.port())?;
        let id = connection.intercept.id;
        if close_earlier && pods.close_earlier(&self.agent, id) {
            tracing::info!(target: "audit", who = %self.user, action = %"intercept", service = %name, id, "closing earlier connections");
        }
        match pods
            .coverage(&self.agent, target, &connection.intercept)
            .await
        {
            Ok(coverage) => Ok((connection, coverage)),
            Err(refusal) => {
                intercepts.update(|table, _| table.end(&rule, EndReason::Config));
                Err(self.tap_error(name, refusal))
            }
        }
    }

    fn register(&self, rule: &InterceptRule, port: u16) -> Result<ReverseConnection, RequestError> {
        let agent = &self.agent.name;
        self.agent.intercepts.open(rule, &self.user.attributes, port).map_err(|error| match error {
            OpenError::Conflict(other) => RequestError(StatusCode::CONFLICT, conflict(&other, rule)),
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
        if self.user.principal != Principal::User(query.flag.user().clone()) {
            let user = self.user.to_string();
            let name = user.trim_start_matches("user:");
            return Err(forbidden(format!(
                "the flag of {user} must begin with \"{name}-\""
            )));
        }
        if query.expose && (query.all || query.has_http_options()) {
            return Err(bad_request(
                "an exposed port gets all its connections: leave out the other options".into(),
            ));
        }
        let mut rule = query.into_rule(name.clone());
        if rule.expose {
            rule.service = exposed_name(name, rule.flag.user()).map_err(|error| {
                bad_request(format!("{error}; shorten the name of the workload"))
            })?;
        }
        Ok(rule)
    }
}

fn conflict(other: &Intercept, rule: &InterceptRule) -> String {
    let remedy = if other.rule.flag.user() == rule.flag.user() {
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

pub(super) fn bad_request(message: String) -> RequestError {
    RequestError(StatusCode::BAD_REQUEST, message)
}

pub(super) fn forbidden(message: String) -> RequestError {
    RequestError(StatusCode::FORBIDDEN, message)
}
