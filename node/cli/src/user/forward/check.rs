//! Warns of forwards whose connections would be refused. It only queries the proxy, so no target sees a connection.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use http::request::Builder;
use mesh_api::admin_api::{AccessDecision, AccessRequest, Route, StepState};
use mesh_user::spec::ForwardSpec;
use mesh_user::{UserDialer, admin_request};
use serde::de::DeserializeOwned;

use super::output::Printer;
use crate::client::admin::json;
use crate::client::connection::Notice;
use crate::terminal::program::PROGRAM;

/// The most forwards that are checked.
const FORWARDS_MAX: usize = 64;

/// The time limit of all checks together.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Reports each problem once. Reports nothing if the proxy cannot answer.
pub(super) async fn warn(dialer: &UserDialer, forwards: &[ForwardSpec], printer: &Printer) {
    let checks = async {
        let mut reported = BTreeSet::new();
        // One at a time, because all users of a proxy share its limit of admin requests.
        for range in forwards.iter().take(FORWARDS_MAX) {
            if let Some(problem) = problem(dialer, range).await
                && reported.insert(problem.clone())
            {
                printer.notice(&Notice::Warning(&problem));
            }
        }
    };
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(checks)).await;
}

async fn problem(dialer: &UserDialer, range: &ForwardSpec) -> Option<String> {
    let body = json(&AccessRequest {
        agent: range.agent.to_string(),
        target: range.targets.first().to_string(),
        principal: None,
    })?;
    // The grants come first, as in a dial: a refusal does not reveal whether the agent exists.
    let decision: AccessDecision = query(dialer, Request::post("/api/v1/access"), body).await?;
    if !decision.allowed {
        let mut steps = decision.steps.into_iter();
        let blocked = steps.find(|step| step.state == StepState::Blocked)?;
        return Some(match blocked.remedy {
            Some(remedy) => format!("{}; {remedy}", blocked.found),
            None => blocked.found,
        });
    }
    // The proxy does not know the agents of other clusters.
    let agent = range
        .agent
        .local_name(&dialer.credentials().identity().cluster)?;
    let request = Request::get(format!("/api/v1/routes/{agent}"));
    let route: Route = query(dialer, request, Bytes::new()).await?;
    route.holders.is_empty().then(|| {
        format!("the agent {agent} is offline or unknown, so its forwards fail until it connects, unless another of your proxies reaches it; check its name and state with `{PROGRAM} agents`")
    })
}

async fn query<T: DeserializeOwned>(
    dialer: &UserDialer,
    request: Builder,
    body: Bytes,
) -> Option<T> {
    let request = request.header(CONTENT_TYPE, "application/json");
    admin_request(dialer, request, body, TIMEOUT).await.ok()
}
