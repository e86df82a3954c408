//! Follows the pods of one Service, and keeps a channel to the tap of each that an intercept covers.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use mesh_api::workload::ReverseQuery;
use mesh_io::tasks::Tasks;
use mesh_proto::name::ServiceName;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::TapTarget;
use super::channel::{Assignment, PodChannel, TapState};
use super::pod::{CustomOwners, Rights};
use crate::DevelopContext;
use crate::kubernetes::client::Client;
use crate::kubernetes::fields::Owner;
use crate::kubernetes::objects::Pod;
use crate::kubernetes::owners::{CACHE_AGE_MAX, custom_owners};
use crate::kubernetes::pod_cache::{self, PodQuery, label_terms};
use crate::kubernetes::server;
use crate::kubernetes::watch::{Collection, Watched as _};

/// The most pods of a Service that get a tap. Each has a connection to the API server.
pub(super) const PODS_MAX: usize = 256;

/// The pods of an intercepted Service.
#[derive(Default)]
pub(crate) struct TappedService {
    pub(super) state: watch::Sender<TapStates>,
    pub(super) pods: watch::Sender<Collection<Pod>>,
    /// `None` until the first attempt to follow the owners of the listed pods has ended.
    pub(super) owners: watch::Sender<Option<Arc<CustomOwners>>>,
    /// That of the last [`TapTarget`].
    pub(super) other_name: Mutex<Option<ServiceName>>,
    /// The ids of the intercepts that close earlier connections.
    closing: watch::Sender<BTreeSet<u64>>,
}

/// By the uid of their pod.
pub(super) type TapStates = BTreeMap<String, TapState>;

/// By the uid of their pod.
type Channels = BTreeMap<String, (watch::Sender<Assignment>, Tasks)>;

impl TappedService {
    /// Has the taps close earlier connections for an intercept, where it may. Returns `false` for a repeated call.
    pub(crate) fn close_earlier(&self, agent: &DevelopContext, id: u64) -> bool {
        self.closing.send_if_modified(|ids| {
            ids.retain(|other| agent.intercepts.get(*other).is_some());
            ids.insert(id)
        })
    }

    /// Never completes. Channels outlast a change of the Service, because open requests use them.
    pub(super) async fn run(self: Arc<Self>, agent: Arc<DevelopContext>, name: ServiceName) {
        let (mut services, mut reloads) =
            (agent.kubernetes.services.changes(), agent.config.changes());
        let mut channels = Channels::new();
        loop {
            let target = TapTarget::find(&agent, &name);
            let changed = async {
                while TapTarget::find(&agent, &name) == target {
                    tokio::select! {
                        biased;
                        () = services.changed() => {}
                        () = reloads.changed() => {}
                    }
                }
            };
            let Some(target) = &target else {
                for (assignment, _) in channels.values() {
                    assignment.send_modify(|assignment| {
                        assignment.plan.intercepts.clear();
                        assignment.plan.close_earlier.clear();
                    });
                }
                changed.await;
                continue;
            };
            self.other_name.lock().clone_from(&target.other_name);
            let client = Client {
                kubernetes: &agent.kubernetes,
                namespace: &target.namespace,
            };
            let query = PodQuery::Labels(label_terms(&target.selector));
            let mut cached = pod_cache::subscribe(client, query, true);
            cached.mark_changed();
            let copy_pods = async {
                while cached.changed().await.is_ok() {
                    let pods = cached.borrow_and_update();
                    match pods.listed {
                        Some(Ok(())) => drop(self.pods.send_replace(pods.clone())),
                        _ => self
                            .pods
                            .send_modify(|old| old.listed.clone_from(&pods.listed)),
                    }
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = copy_pods => {}
                never = Box::pin(self.follow_owners(&agent, client)) => match never {},
                never = self.assign_pods(&agent, target, &mut channels) => match never {},
            }
            self.pods.send_modify(|pods| pods.listed = None);
        }
    }

    /// After an error, an owner keeps its last result.
    async fn follow_owners(&self, agent: &DevelopContext, client: Client<'_>) -> Infallible {
        let (mut pods, mut reloads) = (self.pods.subscribe(), agent.config.changes());
        let mut backoff = Pod::RETRY;
        loop {
            let owners = first_owners(&pods.borrow_and_update());
            if let Some(owners) = owners {
                let results = custom_owners(client, &owners).await;
                let has_failed = results.iter().any(Result::is_err);
                let last = self.owners.borrow().clone().unwrap_or_default();
                let known = owners
                    .into_iter()
                    .zip(results)
                    .filter_map(|(owner, result)| {
                        let custom = result.ok().or_else(|| last.get(&owner).cloned())?;
                        Some((owner, custom))
                    });
                let known = Some(Arc::new(known.collect()));
                self.owners
                    .send_if_modified(|last| std::mem::replace(last, known.clone()) != known);
                if has_failed {
                    sleep(backoff.next_delay()).await;
                    continue;
                }
                backoff.reset();
            }
            tokio::select! {
                biased;
                () = reloads.changed() => {}
                _ = pods.changed() => {}
                () = sleep(CACHE_AGE_MAX) => {}
            }
        }
    }

    pub(super) fn with_rights<T>(
        &self,
        agent: &DevelopContext,
        target: &TapTarget,
        check: impl FnOnce(&Rights<'_>) -> T,
    ) -> T {
        let owners = self.owners.borrow().clone().unwrap_or_default();
        check(&Rights {
            sessions: &agent.config().sessions,
            target,
            own_namespace: &server::own_namespace_or(&target.namespace),
            owners: &owners,
        })
    }

    async fn assign_pods(
        self: &Arc<Self>,
        agent: &Arc<DevelopContext>,
        target: &TapTarget,
        channels: &mut Channels,
    ) -> Infallible {
        let (mut intercepts, mut reloads) = (agent.intercepts.changes(), agent.config.changes());
        let (mut pods, mut closing) = (self.pods.subscribe(), self.closing.subscribe());
        let mut owners = self.owners.subscribe();
        loop {
            let closing_ids = closing.borrow_and_update().clone();
            let assignments = self.with_rights(agent, target, |rights| {
                assignments(agent, rights, &pods.borrow_and_update(), &closing_ids)
            });
            channels.retain(|uid, _| assignments.contains_key(uid));
            for (uid, assignment) in assignments {
                if let Some((current, _)) = channels.get(&uid) {
                    current.send_if_modified(|last| {
                        std::mem::replace(last, assignment.clone()) != assignment
                    });
                } else if assignment.needs_tap() && channels.len() < PODS_MAX {
                    let (sender, receiver) = watch::channel(assignment);
                    let channel = PodChannel::new(
                        agent.clone(),
                        self.clone(),
                        target.namespace.clone(),
                        uid.clone(),
                        receiver,
                    );
                    let mut task = Tasks::new("channel to a tap");
                    task.spawn(channel.run());
                    channels.insert(uid, (sender, task));
                }
            }
            self.state
                .send_modify(|state| state.retain(|uid, _| channels.contains_key(uid)));
            tokio::select! {
                biased;
                () = reloads.changed() => {}
                () = intercepts.changed() => {}
                _ = pods.changed() => {}
                _ = owners.changed() => {}
                _ = closing.changed() => {}
            }
        }
    }
}

/// Returns what the tap of each pod should do, by uid.
fn assignments(
    agent: &DevelopContext,
    rights: &Rights<'_>,
    pods: &Collection<Pod>,
    closing_ids: &BTreeSet<u64>,
) -> BTreeMap<String, Assignment> {
    let (mut intercepts, target) = (agent.intercepts.all(), rights.target);
    intercepts.retain(|intercept| !intercept.rule.expose && intercept.rule.service == target.name);
    let started = pods.by_name.values().filter(|pod| pod.has_started());
    let assign = |pod: &Arc<Pod>| {
        let mut plan = pod.plan(target).ok()?;
        let permitted = intercepts
            .iter()
            .filter(|it| pod.permits(rights, &it.owner(), &it.rule).is_ok());
        plan.intercepts = permitted
            .map(|it| (it.id, ReverseQuery::from(&it.rule)))
            .collect();
        plan.close_earlier = intercepts
            .iter()
            .filter(|it| {
                closing_ids.contains(&it.id)
                    && pod.permits_closing(rights, &it.owner(), &it.rule).is_ok()
            })
            .map(|it| it.id)
            .collect();
        let assignment = Assignment {
            pod: pod.metadata.name.clone(),
            is_ending: pod.is_ending(),
            plan,
        };
        Some((pod.metadata.uid.clone(), assignment))
    };
    started.filter_map(assign).collect()
}

/// Returns at most [`PODS_MAX`] owners, those of started pods first, or `None` until the pods are listed.
fn first_owners(pods: &Collection<Pod>) -> Option<Vec<Owner>> {
    pods.listed.as_ref()?.as_ref().ok()?;
    let started = pods.by_name.values().filter(|pod| pod.has_started());
    let all = started
        .chain(pods.by_name.values())
        .filter_map(|pod| pod.owner());
    let mut seen = BTreeSet::new();
    let distinct = all.filter(|owner| seen.insert(*owner));
    Some(distinct.take(PODS_MAX).cloned().collect())
}
