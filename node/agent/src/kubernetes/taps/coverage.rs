//! Whether an intercept is in effect at the pods of its Service.

use std::time::Duration;

use mesh_proto::intercept::InterceptRule;
use tokio::time::{Instant, timeout, timeout_at};

use super::channel::TapState;
use super::pod::{Pod, Rights};
use super::service::{PODS_MAX, TapStates, with_rights};
use super::{TapTarget, TappedService};
use crate::AgentContext;
use crate::intercepts::Intercept;

/// The longest wait for the list of pods, and then for their taps. Sessions wait 10 s for both.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const START_TIMEOUT: Duration = Duration::from_secs(7);

/// How long a later pod may be without its tap before sessions get a warning.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Why an intercept does not start.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TapRefusal {
    /// The agent does not know the pods yet.
    Unknown(String),
    /// The user may intercept none of them.
    Forbidden(String),
    /// None of them can have a tap.
    Impossible(String),
}

/// The effect of an intercept.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The number of connections that it does not apply to.
    pub(crate) earlier: u64,
    /// Names the pods at which it misses requests.
    pub(crate) warning: Option<String>,
}

/// The state of an intercept at one pod.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AtPod {
    Active { earlier: u64 },
    Starting { is_late: bool, why: String },
    Hindered(String),
    Failed(String),
}

impl TappedService {
    /// Waits for the first list of the pods.
    pub(crate) async fn listed(&self) -> Result<(), TapRefusal> {
        let mut pods = self.pods.subscribe();
        let _ = timeout(LIST_TIMEOUT, pods.wait_for(|pods| pods.listed.is_some())).await;
        let listed = pods.borrow().listed.clone();
        let listed =
            listed.unwrap_or_else(|| Err("the API server has not listed the pods yet".into()));
        listed.map_err(TapRefusal::Unknown)
    }

    /// Fails if the Service has pods, and the rule is permitted for none.
    pub(crate) fn check_rights(
        &self,
        agent: &AgentContext,
        target: &TapTarget,
        rule: &InterceptRule,
    ) -> Result<(), TapRefusal> {
        with_rights(agent, target, |rights| {
            let (pods, mut denial) = (self.pods.borrow(), Ok(()));
            for pod in pods.by_name.values() {
                denial = pod.permits(rights, rule);
                if denial.is_ok() {
                    break;
                }
            }
            denial.map_err(TapRefusal::Forbidden)
        })
    }

    /// Waits for the taps if the intercept is new. Only a new one can fail, because pods come and go.
    pub(crate) async fn coverage(
        &self,
        agent: &AgentContext,
        target: &TapTarget,
        intercept: &Intercept,
    ) -> Result<Coverage, TapRefusal> {
        let deadline = intercept.started + START_TIMEOUT;
        let (is_new, mut state) = (Instant::now() < deadline, self.state.subscribe());
        loop {
            let pods = with_rights(agent, target, |rights| {
                let (pods, state) = (self.pods.borrow(), state.borrow_and_update());
                let serving = pods.by_name.values().filter(|pod| pod.is_serving());
                let at = |pod: &Pod| at_pod(pod, rights, &state, intercept.id, &intercept.rule);
                Vec::from_iter(serving.map(|pod| (pod.metadata.name.clone(), at(pod))))
            });
            let is_starting = pods
                .iter()
                .any(|(_, at)| matches!(at, AtPod::Starting { .. }));
            if !(is_new && is_starting) || timeout_at(deadline, state.changed()).await.is_err() {
                return summarize(&pods, is_new);
            }
        }
    }
}

fn at_pod(
    pod: &Pod,
    rights: &Rights<'_>,
    state: &TapStates,
    id: u64,
    rule: &InterceptRule,
) -> AtPod {
    if let Err(why) = pod
        .permits(rights, rule)
        .and_then(|()| pod.plan(rights.target))
    {
        return AtPod::Failed(why);
    }
    let starting = |is_late, why: Option<&String>| AtPod::Starting {
        is_late,
        why: why.map_or_else(|| "the tap is still starting".into(), Clone::clone),
    };
    match state.get(&pod.metadata.uid) {
        None if state.len() >= PODS_MAX => {
            AtPod::Failed(format!("only {PODS_MAX} pods of a Service get a tap"))
        }
        Some(TapState {
            connecting: Some((since, why)),
            ..
        }) => starting(since.elapsed() >= WARN_AFTER, why.as_ref()),
        Some(TapState { status, .. }) if status.intercepts.contains(&id) => {
            match (&status.failure, &status.problem) {
                (Some(why), _) => AtPod::Failed(why.clone()),
                (None, Some(why)) => AtPod::Hindered(why.clone()),
                (None, None) => AtPod::Active {
                    earlier: status.earlier,
                },
            }
        }
        None | Some(_) => starting(false, None),
    }
}

pub(super) fn summarize(pods: &[(String, AtPod)], is_new: bool) -> Result<Coverage, TapRefusal> {
    if let Some((_, AtPod::Failed(why))) = pods.first()
        && is_new
        && pods.iter().all(|(_, at)| matches!(at, AtPod::Failed(_)))
    {
        return Err(TapRefusal::Impossible(why.clone()));
    }
    let (mut coverage, mut missing) = (Coverage::default(), Vec::new());
    for (pod, at) in pods {
        match at {
            AtPod::Active { earlier } => {
                coverage.earlier = coverage.earlier.saturating_add(*earlier);
            }
            AtPod::Starting { is_late: false, .. } if !is_new => {}
            AtPod::Starting { why, .. } | AtPod::Hindered(why) | AtPod::Failed(why) => {
                missing.push((pod, why));
            }
        }
    }
    coverage.warning = match missing.first() {
        Some((pod, why)) => Some(format!(
            "misses {} of {} pods, such as {pod}: {why}",
            missing.len(),
            pods.len()
        )),
        None => pods
            .is_empty()
            .then(|| "has no running pod; it will cover those that start".into()),
    };
    Ok(coverage)
}
