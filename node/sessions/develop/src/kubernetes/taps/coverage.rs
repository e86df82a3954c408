//! Whether an intercept is in effect at the pods of its Service.

use std::time::Duration;

use mesh_proto::actor::Actor;
use mesh_proto::intercept::InterceptRule;
use tokio::time::{Instant, timeout_at};

use super::channel::TapState;
use super::pod::{FALLBACK, Rights, UNKNOWN_OWNER};
use super::service::{PODS_MAX, TapStates};
use super::{TapTarget, TappedService};
use crate::DevelopContext;
use crate::intercepts::Intercept;
use crate::kubernetes::objects::Pod;

/// The longest wait for the list of pods, and then for their taps. Sessions wait 10 s for both.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const START_TIMEOUT: Duration = Duration::from_secs(7);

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
    /// Whether it works by taps, which miss the connections from inside a pod.
    pub(crate) is_by_taps: bool,
}

/// The state of an intercept at one pod.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AtPod {
    Active { earlier: u64 },
    Starting(String),
    Hindered(String),
    Failed(String),
}

impl TappedService {
    /// Waits for the first list of the pods, and for their owners.
    pub(crate) async fn listed(&self) -> Result<(), TapRefusal> {
        let (mut pods, mut owners) = (self.pods.subscribe(), self.owners.subscribe());
        let deadline = Instant::now() + LIST_TIMEOUT;
        let _ = timeout_at(deadline, pods.wait_for(|pods| pods.listed.is_some())).await;
        let listed = pods.borrow().listed.clone();
        let listed =
            listed.unwrap_or_else(|| Err("the API server has not listed the pods yet".into()));
        listed.map_err(TapRefusal::Unknown)?;
        // A pod gets no tap until its owner is known.
        let _ = timeout_at(deadline, owners.wait_for(Option::is_some)).await;
        Ok(())
    }

    /// Fails if the Service has pods, and the rule is permitted for none.
    pub(crate) fn check_rights(
        &self,
        agent: &DevelopContext,
        target: &TapTarget,
        user: &Actor,
        rule: &InterceptRule,
    ) -> Result<(), TapRefusal> {
        self.check_any_pod(agent, target, |pod, rights| pod.permits(rights, user, rule))
    }

    /// The same for closing earlier connections.
    pub(crate) fn check_closing(
        &self,
        agent: &DevelopContext,
        target: &TapTarget,
        user: &Actor,
        rule: &InterceptRule,
    ) -> Result<(), TapRefusal> {
        self.check_any_pod(agent, target, |pod, rights| {
            pod.permits_closing(rights, user, rule)
        })
    }

    fn check_any_pod(
        &self,
        agent: &DevelopContext,
        target: &TapTarget,
        check: impl Fn(&Pod, &Rights<'_>) -> Result<(), String>,
    ) -> Result<(), TapRefusal> {
        self.with_rights(agent, target, |rights| {
            let (pods, mut denial, mut is_unknown) = (self.pods.borrow(), Ok(()), false);
            for pod in pods.by_name.values() {
                if pod.lineage(rights).is_none() {
                    is_unknown |= pod.has_started();
                    continue;
                }
                denial = check(pod, rights);
                if denial.is_ok() {
                    return Ok(());
                }
            }
            if is_unknown {
                return Err(TapRefusal::Unknown(UNKNOWN_OWNER.into()));
            }
            denial.map_err(TapRefusal::Forbidden)
        })
    }

    /// Waits for the taps if the intercept is new. Only a new one can fail, because pods come and go.
    pub(crate) async fn coverage(
        &self,
        agent: &DevelopContext,
        target: &TapTarget,
        intercept: &Intercept,
    ) -> Result<Coverage, TapRefusal> {
        let deadline = intercept.started + START_TIMEOUT;
        let (is_new, mut state) = (Instant::now() < deadline, self.state.subscribe());
        loop {
            let (pods, has_endpoint) = self.with_rights(agent, target, |rights| {
                let (pods, state) = (self.pods.borrow(), state.borrow_and_update());
                let serving = pods.by_name.values().filter(|pod| pod.is_serving());
                let at = |pod: &Pod| at_pod(pod, rights, &state, intercept);
                let states =
                    Vec::from_iter(serving.map(|pod| (pod.metadata.name.clone(), at(pod))));
                let has_endpoint = pods.by_name.values().any(|pod| pod.is_endpoint(target));
                (states, has_endpoint)
            });
            let is_starting = pods.iter().any(|(_, at)| matches!(at, AtPod::Starting(_)));
            if !(is_new && is_starting) || timeout_at(deadline, state.changed()).await.is_err() {
                return summarize(&pods, is_new, has_endpoint);
            }
        }
    }
}

fn at_pod(pod: &Pod, rights: &Rights<'_>, state: &TapStates, intercept: &Intercept) -> AtPod {
    let id = intercept.id;
    if pod.lineage(rights).is_none() {
        return AtPod::Starting(UNKNOWN_OWNER.into());
    }
    if let Err(why) = pod
        .permits(rights, &intercept.owner(), &intercept.rule)
        .and_then(|()| pod.plan(rights.target))
    {
        return AtPod::Failed(why);
    }
    match state.get(&pod.metadata.uid) {
        None if state.len() >= PODS_MAX => {
            AtPod::Failed(format!("only {PODS_MAX} pods of a Service get a tap"))
        }
        Some(TapState {
            retrying: Some(why),
            ..
        }) => AtPod::Starting(why.clone()),
        Some(TapState { status, .. }) if status.intercepts.contains(&id) => {
            match (&status.failure, &status.problem) {
                (Some(why), _) => AtPod::Failed(why.clone()),
                (None, Some(why)) => AtPod::Hindered(why.clone()),
                (None, None) => AtPod::Active {
                    earlier: status.earlier,
                },
            }
        }
        None | Some(_) => AtPod::Starting("the tap is still starting".into()),
    }
}

/// Sessions report the end of a warning as full coverage, so every pod without an active tap causes one.
pub(super) fn summarize(
    pods: &[(String, AtPod)],
    is_new: bool,
    has_endpoint: bool,
) -> Result<Coverage, TapRefusal> {
    if let Some((_, AtPod::Failed(why))) = pods.first()
        && is_new
        && pods.iter().all(|(_, at)| matches!(at, AtPod::Failed(_)))
    {
        return Err(TapRefusal::Impossible(why.clone()));
    }
    let mut coverage = Coverage {
        is_by_taps: true,
        ..Coverage::default()
    };
    let mut missing = Vec::new();
    for (pod, at) in pods {
        match at {
            AtPod::Active { earlier } => {
                coverage.earlier = coverage.earlier.saturating_add(*earlier);
            }
            AtPod::Starting(why) | AtPod::Hindered(why) | AtPod::Failed(why) => {
                missing.push((pod, why));
            }
        }
    }
    coverage.warning = if has_endpoint {
        missing.first().map(|(pod, why)| {
            format!(
                "misses {} of {} pods, such as {pod}: {why}",
                missing.len(),
                pods.len()
            )
        })
    } else {
        Some(format!(
            "gets no requests from the Service until a pod is ready: repair, roll back or scale up the workload (see `kubectl get pods`), or {FALLBACK}"
        ))
    };
    Ok(coverage)
}
