//! Finds the object that a workload names, and its running pods.

use futures_util::future::join_all;
use mesh_core::config::WorkloadKind;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::sorted::{Sort as _, SortedMap};
use serde_json::json;

use super::objects::{Controller, ControllerSpec, LabelSelector, Metadata, Pod, PodList, Volume};
use crate::kubernetes::client::{Client, KubernetesError, encode};
use crate::kubernetes::fields::Owner;

/// The label of the mesh's own pods, and its value.
pub(in crate::kubernetes) const MESH_LABEL: (&str, &str) = ("app.kubernetes.io/name", "mesh");

/// The most pods among which the agent looks for a ready one.
const PODS_MAX: usize = 64;

/// A workload in one namespace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::kubernetes) struct Selection {
    pub(in crate::kubernetes) name: ServiceName,
    pub(in crate::kubernetes) kind: Option<WorkloadKind>,
    pub(in crate::kubernetes) container: Option<NodeName>,
    /// Whether its table is `*`.
    pub(in crate::kubernetes) is_by_pattern: bool,
}

pub(super) struct Found {
    pub(super) template: Pod,
    pub(super) pod: Result<Pod, NoPod>,
    /// Also those that are not ready, in the order of [`running_pods`].
    pub(super) running: Vec<Pod>,
}

/// Why the agent has no pod of a workload.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoPod {
    #[error("no pod is ready")]
    NotReady,
    /// The API server has refused to list the pods, for this reason.
    #[error("{0}")]
    Unlisted(String),
}

/// An object of any of the kinds.
struct Object {
    kind: WorkloadKind,
    metadata: Metadata,
    selector: Option<LabelSelector>,
    template: Pod,
}

/// Returns the workload if it exists, and the reason for each object that is withheld.
pub(super) async fn workload(
    client: Client<'_>,
    selection: &Selection,
) -> Result<(Option<Found>, SortedMap<String, String>), KubernetesError> {
    let name = selection.name.as_str();
    let first_kind = selection.kind.unwrap_or(WorkloadKind::Deployment);
    let first_error = match get(client, first_kind, name).await {
        Ok(object) => return Ok((Some(open(client, selection, object).await?), [].into())),
        Err(error @ (KubernetesError::NotFound(_) | KubernetesError::Forbidden(_))) => error,
        Err(error) => return Err(error),
    };
    let (object, forbidden) = match selection.kind {
        Some(_) => (None, Vec::new()),
        None => other_kinds(client, name).await?,
    };
    let is_forbidden = matches!(first_error, KubernetesError::Forbidden(_));
    let withheld = |why| SortedMap::from([(resource(first_kind, name), why)]);
    let mut why = first_error.to_string();
    if let Some(object) = object {
        let found = open(client, selection, object).await?;
        let withheld = is_forbidden.then(|| withheld(why));
        return Ok((Some(found), withheld.unwrap_or_default()));
    }
    if is_forbidden {
        return Err(first_error);
    }
    if !forbidden.is_empty() {
        let objects = forbidden.join(", ");
        why += &format!("; if the workload is one of {objects}, add that to the agent's Role");
    } else if selection.kind.is_none() {
        why += ", and no StatefulSet, DaemonSet, Job, CronJob or Pod has that name";
    }
    if selection.kind.is_none() {
        why += "; for another kind, such as a Rollout, name one of its pods in a [[workload]]";
    }
    if selection.is_by_pattern {
        return Err(KubernetesError::Refused(why));
    }
    // A workload with its own table may have only the sources of its config.
    Ok((None, withheld(why)))
}

/// Returns the only object of a kind other than Deployment, and those that the agent may not read.
async fn other_kinds(
    client: Client<'_>,
    name: &str,
) -> Result<(Option<Object>, Vec<String>), KubernetesError> {
    let kinds = WorkloadKind::ALL
        .into_iter()
        .filter(|kind| *kind != WorkloadKind::Deployment);
    let results = join_all(kinds.clone().map(|kind| get(client, kind, name))).await;
    let (mut objects, mut forbidden) = (Vec::new(), Vec::new());
    for (kind, result) in kinds.zip(results) {
        match result {
            Ok(object) => objects.push(object),
            Err(KubernetesError::NotFound(_)) => {}
            Err(KubernetesError::Forbidden(_)) => forbidden.push(resource(kind, name)),
            Err(error) => return Err(error),
        }
    }
    if objects.len() > 1 {
        let kinds: Vec<_> = objects.iter().map(|object| object.kind.as_str()).collect();
        return Err(KubernetesError::Refused(format!(
            "{name} in the namespace {} is the name of a {}: set workload.kind in a [[workload]] with that name",
            client.namespace,
            kinds.join(" and of a ")
        )));
    }
    Ok((objects.pop(), forbidden))
}

fn resource(kind: WorkloadKind, name: &str) -> String {
    format!("{}s/{name}", kind.as_str().to_lowercase())
}

async fn get(
    client: Client<'_>,
    kind: WorkloadKind,
    name: &str,
) -> Result<Object, KubernetesError> {
    let resource = resource(kind, name);
    let group = match kind {
        WorkloadKind::Deployment | WorkloadKind::StatefulSet | WorkloadKind::DaemonSet => {
            "apis/apps/v1"
        }
        WorkloadKind::Job | WorkloadKind::CronJob => "apis/batch/v1",
        WorkloadKind::Pod => {
            let pod: Pod = client.get("api/v1", &resource).await?;
            return Ok(Object {
                kind,
                metadata: pod.metadata.clone(),
                selector: None,
                template: pod,
            });
        }
    };
    let Controller { metadata, mut spec } = client.get(group, &resource).await?;
    add_claims(&mut spec, name);
    let job = spec.job_template;
    Ok(Object {
        kind,
        metadata,
        selector: spec.selector,
        template: job.map_or(spec.template, |job| job.spec.template),
    })
}

/// Adds the claims of a StatefulSet's first pod to its template, so that sessions always get the same data.
fn add_claims(spec: &mut ControllerSpec, name: &str) {
    for claim in &spec.volume_claim_templates {
        let (volumes, own) = (&mut spec.template.spec.volumes, &claim.metadata.name);
        let source = json!({ "claimName": format!("{own}-{name}-{}", spec.ordinals.start) });
        volumes.retain(|volume| volume.name != *own);
        volumes.push(Volume {
            name: own.clone(),
            other: [("persistentVolumeClaim".into(), source)].into(),
            ..Volume::default()
        });
    }
}

/// Checks that the object may be offered, and adds its pod.
async fn open(
    client: Client<'_>,
    selection: &Selection,
    object: Object,
) -> Result<Found, KubernetesError> {
    let name = selection.name.as_str();
    let resource = resource(object.kind, name);
    let (label, value) = MESH_LABEL;
    let labels = &object.template.metadata.labels;
    if labels.get(label).is_some_and(|found| found == value) {
        return Err(KubernetesError::Refused(format!(
            "{resource} is a part of the mesh, by its label {label}: name a workload of an application"
        )));
    }
    // Otherwise the name of a pod would bypass the table of its owner.
    let is_workload = |owner: &&Owner| {
        let mut kinds = WorkloadKind::ALL.iter();
        owner.kind == "ReplicaSet" || kinds.any(|kind| kind.as_str() == owner.kind)
    };
    if selection.is_by_pattern
        && matches!(object.kind, WorkloadKind::Pod | WorkloadKind::Job)
        && let Some(owner) = object
            .metadata
            .owner_references
            .controller()
            .filter(is_workload)
    {
        return Err(KubernetesError::Refused(format!(
            "{resource} belongs to the {} {}: name the workload that created it, or name the pod in a [[workload]]",
            owner.kind, owner.name
        )));
    }
    let (pod, mut running) = if object.kind == WorkloadKind::Pod {
        let pod = object.template.clone();
        let is_running = pod.status.phase == "Running";
        (Ok(pod.clone()), Vec::from_iter(is_running.then_some(pod)))
    } else {
        match running_pods(client, &object, name).await? {
            Ok(pods) => {
                let ready = pods.iter().find(|pod| is_ready(pod)).cloned();
                (ready.ok_or(NoPod::NotReady), pods)
            }
            Err(why) => (Err(NoPod::Unlisted(why)), Vec::new()),
        }
    };
    running.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    Ok(Found {
        template: object.template,
        pod,
        running,
    })
}

/// Returns the oldest pod first, which stays the same while the workload scales. Those of a StatefulSet are in the order
/// of their numbers.
async fn running_pods(
    client: Client<'_>,
    object: &Object,
    name: &str,
) -> Result<Result<Vec<Pod>, String>, KubernetesError> {
    // During a rollout, older pods may lack labels of the template.
    let mut selector = match &object.selector {
        Some(selector) => selector_terms(selector),
        None => label_terms(&object.template.metadata.labels),
    };
    // Its template may have no labels.
    selector.extend((object.kind == WorkloadKind::CronJob).then(|| "job-name".to_owned()));
    let query = format!(
        "?labelSelector={}&fieldSelector=status.phase%3DRunning&limit={PODS_MAX}",
        encode(&selector.join(","))
    );
    let list: PodList = match client.query("api/v1", "pods", &query).await {
        Err(error @ (KubernetesError::Forbidden(_) | KubernetesError::NotFound(_))) => {
            return Ok(Err(error.to_string()));
        }
        other => other?,
    };
    let mut pods = list.items;
    pods.retain(|pod| belongs_to(pod, object.kind, name));
    if object.kind == WorkloadKind::StatefulSet {
        pods.order_by_key(|pod| (pod.metadata.name.len(), pod.metadata.name.clone()));
    } else {
        pods.order_by_key(|pod| pod.metadata.creation_timestamp.clone());
    }
    Ok(Ok(pods))
}

/// Returns the parts of a `labelSelector`.
pub(super) fn selector_terms(selector: &LabelSelector) -> Vec<String> {
    let mut terms = label_terms(&selector.match_labels);
    for requirement in &selector.match_expressions {
        let (key, values) = (&requirement.key, requirement.values.join(","));
        terms.push(match requirement.operator.as_str() {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "Exists" => key.clone(),
            "DoesNotExist" => format!("!{key}"),
            // The owner of each pod is checked too.
            _ => continue,
        });
    }
    terms
}

fn label_terms(labels: &SortedMap<String, String>) -> Vec<String> {
    let terms = labels.iter().map(|(key, value)| format!("{key}={value}"));
    terms.collect()
}

fn is_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && pod.status.conditions.is_true("Ready")
}

/// Labels do not decide this, because the pods of other workloads may have the same.
fn belongs_to(pod: &Pod, kind: WorkloadKind, name: &str) -> bool {
    let owner = pod.metadata.owner_references.controller();
    owner.is_some_and(|owner| owner.belongs_to(kind, name))
}
