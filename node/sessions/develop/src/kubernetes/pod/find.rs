//! Finds the object that a workload names, and its running pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_config::{KindName, WorkloadKind};
use mesh_proto::name::NodeName;
use serde_json::json;
use tokio::time::Instant;

use super::objects::{AnnotatedMetadata, Controller, ControllerSpec, LabelSelector, Pod, Volume};
use super::owned::{self, Search, ambiguous};
use crate::kubernetes::client::{Client, KubernetesError};
use crate::kubernetes::fields::{api_of, resource};
use crate::kubernetes::lineage::{Lineage, Tables};
use crate::kubernetes::owners::custom_owner;
use crate::kubernetes::pod_cache::{self, PodQuery, label_terms};
use crate::kubernetes::server;
use crate::remedy::{Installer, in_own_table};

/// The label of the mesh's own pods, and its value.
pub(in crate::kubernetes) const MESH_LABEL: (&str, &str) = ("app.kubernetes.io/name", "mesh");

/// The most pods among which the agent looks for one that serves a volume.
const PODS_MAX: usize = 64;

/// How long open sessions reuse the object of a workload that has a ready pod, and of any other.
const READY_AGE_MAX: Duration = Duration::from_secs(60);
const AGE_MAX: Duration = Duration::from_secs(15);

/// A workload in one namespace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::kubernetes) struct Selection {
    pub(in crate::kubernetes) name: String,
    pub(in crate::kubernetes) kind: Option<KindName>,
    pub(in crate::kubernetes) container: Option<NodeName>,
    /// Whether its table is `*`.
    pub(in crate::kubernetes) is_by_pattern: bool,
    /// Whether its table applies to custom owners only if it has a kind.
    pub(in crate::kubernetes) needs_kind: bool,
}

pub(super) struct Found {
    /// The source of the session: a pod, or else the template.
    pub(super) pod: Pod,
    /// Set if that is the template.
    pub(super) no_pod: Option<NoPod>,
    /// Also those that are not ready, in the order of [`Object::pods`].
    pub(super) running: Vec<Arc<Pod>>,
}

/// The result of a search for the object of a workload.
pub(in crate::kubernetes) struct Located {
    pub(super) object: Option<Object>,
    pub(super) withheld: Withheld,
    at: Instant,
}

/// Why the agent has no pod of a workload.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoPod {
    #[error("no pod is running")]
    NotRunning,
    /// The API server has refused to list the pods, for this reason.
    #[error("{0}")]
    Unlisted(String),
}

/// An object of any of the kinds.
pub(super) struct Object {
    kind: WorkloadKind,
    metadata: AnnotatedMetadata,
    selector: Option<LabelSelector>,
    pub(super) template: Pod,
    /// Those of a StatefulSet's first pod, so that sessions always get the same data.
    claims: Vec<Volume>,
}

impl From<Pod> for Object {
    fn from(pod: Pod) -> Self {
        Self {
            kind: WorkloadKind::Pod,
            metadata: pod.metadata.clone(),
            selector: None,
            template: pod,
            claims: Vec::new(),
        }
    }
}

/// The reason for each object that is withheld.
type Withheld = BTreeMap<String, String>;

/// The result of reading the built-in kinds.
enum BuiltIn {
    Found(Box<Object>, Withheld),
    /// With the reason, and whether an object of another kind may have the name instead.
    Absent(String, bool),
}

/// Returns `previous` if it is still useful, or else searches again.
pub(super) async fn locate(
    client: Client<'_>,
    selection: &Selection,
    previous: Option<Arc<Located>>,
) -> Result<Arc<Located>, KubernetesError> {
    let afresh = previous.is_none();
    if let Some(previous) = previous {
        let mut age_max = AGE_MAX;
        if let Some(object) = &previous.object
            && let Ok(pods) = object.pods(client, false).await?
            && pods
                .iter()
                .any(|pod| pod.status.conditions.is_true("Ready"))
        {
            // The watch of a pod has all its changes, and the search for it may list the whole namespace.
            age_max = if object.kind == WorkloadKind::Pod {
                Duration::MAX
            } else {
                READY_AGE_MAX
            };
        }
        if previous.at.elapsed() < age_max {
            return Ok(previous);
        }
    }
    let (object, withheld) = search(client, selection, afresh).await?;
    Ok(Arc::new(Located {
        object,
        withheld,
        at: Instant::now(),
    }))
}

async fn search(
    client: Client<'_>,
    selection: &Selection,
    afresh: bool,
) -> Result<(Option<Object>, Withheld), KubernetesError> {
    let name = selection.name.as_str();
    let wanted = selection.kind.as_ref().map(KindName::as_str);
    let first_kind = wanted.map_or(Some(WorkloadKind::Deployment), WorkloadKind::named);
    let mut reasons = Vec::new();
    let mut may_be_custom = true;
    if let Some(kind) = first_kind {
        match built_in(client, selection, kind).await? {
            BuiltIn::Found(object, withheld) => return Ok((Some(*object), withheld)),
            BuiltIn::Absent(why, is_name_free) => {
                reasons.push(why);
                may_be_custom = is_name_free;
            }
        }
    }
    if may_be_custom {
        match owned::search(client, selection, afresh).await {
            Ok(Search::Found(pod, note)) => {
                let withheld = note.map(|note| ("other pods".into(), note));
                return Ok((Some(Object::from(*pod)), Withheld::from_iter(withheld)));
            }
            Ok(Search::Absent(why)) => reasons.push(why),
            Err(error @ (KubernetesError::Forbidden(_) | KubernetesError::NotFound(_))) => {
                reasons.push(format!("for other kinds, {error}"));
            }
            Err(error) => return Err(error),
        }
    }
    let why = reasons.join("; ");
    if selection.is_by_pattern {
        return Err(KubernetesError::Refused(why));
    }
    // A workload with its own table may have only the sources of its config.
    let object = first_kind.map_or_else(|| name.into(), |kind| resource(kind.as_str(), name));
    Ok((None, [(object, why)].into()))
}

/// Checks that the current config offers the object under the name of the selection.
pub(in crate::kubernetes) fn check_name(
    client: Client<'_>,
    lineage: &Lineage,
    selection: &Selection,
) -> Result<(), KubernetesError> {
    let tables = Tables {
        sessions: &client.kubernetes.config().sessions,
        namespace: client.namespace,
        own_namespace: &server::own_namespace_or(client.namespace),
    };
    let checked = lineage.check_name(tables, selection.name.as_str());
    checked.map_err(KubernetesError::Refused)
}

/// Reads the object of `first_kind`, and then those of the other kinds if the selection has none.
async fn built_in(
    client: Client<'_>,
    selection: &Selection,
    first_kind: WorkloadKind,
) -> Result<BuiltIn, KubernetesError> {
    let name = selection.name.as_str();
    let first_error = match get(client, first_kind, name).await {
        Ok(object) => return Ok(BuiltIn::Found(object.into(), Withheld::new())),
        Err(error @ (KubernetesError::NotFound(_) | KubernetesError::Forbidden(_))) => error,
        Err(error) => return Err(error),
    };
    let (object, forbidden) = match selection.kind {
        Some(_) => (None, Vec::new()),
        None => other_kinds(client, selection).await?,
    };
    let is_forbidden = matches!(first_error, KubernetesError::Forbidden(_));
    let mut why = first_error.to_string();
    if let Some(object) = object {
        let withheld = is_forbidden.then(|| (resource(first_kind.as_str(), name), why));
        return Ok(BuiltIn::Found(object.into(), Withheld::from_iter(withheld)));
    }
    if is_forbidden {
        return Err(first_error);
    }
    if !forbidden.is_empty() {
        let remedy = Installer::of_agent().restore_role();
        why += &format!(
            "; if the workload is one of {}, {remedy}",
            forbidden.join(", ")
        );
    } else if selection.kind.is_none() {
        why += ", and no StatefulSet, DaemonSet, Job, CronJob or Pod has that name";
    }
    let may_be_custom = forbidden.is_empty() && !selection.needs_kind;
    if !may_be_custom {
        why += &format!("; for another kind, set {}", in_own_table("workload.kind"));
    }
    Ok(BuiltIn::Absent(why, may_be_custom))
}

/// Returns the only object of a kind other than Deployment, and those that the agent may not read.
async fn other_kinds(
    client: Client<'_>,
    selection: &Selection,
) -> Result<(Option<Object>, Vec<String>), KubernetesError> {
    let name = selection.name.as_str();
    let kinds = WorkloadKind::ALL
        .into_iter()
        .filter(|kind| *kind != WorkloadKind::Deployment);
    let results = join_all(kinds.clone().map(|kind| get(client, kind, name))).await;
    let (mut objects, mut forbidden) = (Vec::new(), Vec::new());
    for (kind, result) in kinds.zip(results) {
        match result {
            Ok(object) => objects.push(object),
            Err(KubernetesError::NotFound(_)) => {}
            Err(KubernetesError::Forbidden(_)) => forbidden.push(resource(kind.as_str(), name)),
            Err(error) => return Err(error),
        }
    }
    if objects.len() > 1 {
        let kinds = objects.iter().map(|object| object.kind.as_str());
        return Err(ambiguous(client, selection, kinds));
    }
    Ok((objects.pop(), forbidden))
}

async fn get(
    client: Client<'_>,
    kind: WorkloadKind,
    name: &str,
) -> Result<Object, KubernetesError> {
    let api = api_of(kind.as_str()).unwrap_or_default();
    let resource = resource(kind.as_str(), name);
    if kind == WorkloadKind::Pod {
        return client.get::<Pod>(api, &resource).await.map(Object::from);
    }
    let Controller { mut metadata, spec } = client.get(api, &resource).await?;
    name.clone_into(&mut metadata.name);
    Ok(Object {
        kind,
        metadata,
        claims: claims(&spec, name),
        selector: spec.selector,
        template: spec
            .job_template
            .map_or(spec.template, |job| job.spec.template),
    })
}

fn claims(spec: &ControllerSpec, name: &str) -> Vec<Volume> {
    let claims = spec.volume_claim_templates.iter().map(|claim| {
        let own = &claim.metadata.name;
        let source = json!({ "claimName": format!("{own}-{name}-{}", spec.ordinals.start) });
        Volume {
            name: own.clone(),
            other: [("persistentVolumeClaim".into(), source)].into(),
            ..Volume::default()
        }
    });
    claims.collect()
}

impl Object {
    /// Chooses the source of a session, and checks that the config offers it.
    pub(super) async fn open(
        &self,
        client: Client<'_>,
        selection: &Selection,
        afresh: bool,
    ) -> Result<(Found, Lineage), KubernetesError> {
        let (mut running, no_pod) = match self.pods(client, afresh).await? {
            Ok(pods) => (pods, NoPod::NotRunning),
            Err(why) => (Vec::new(), NoPod::Unlisted(why)),
        };
        let is_pod = self.kind == WorkloadKind::Pod;
        if is_pod && running.is_empty() {
            running.push(Arc::new(self.template.clone()));
        }
        let (mut ranked, mut best) = (Vec::from_iter(&running), None);
        ranked.sort_by_key(|pod| pod.rank());
        for pod in ranked.into_iter().take(PODS_MAX) {
            if is_pod || may_be_source(client, selection, pod).await? {
                best = Some(pod);
                break;
            }
        }
        let no_pod = best.is_none().then_some(no_pod);
        let mut pod = best.map_or(&self.template, |pod| &**pod).clone();
        // The first volume with a name applies.
        pod.spec.volumes.splice(..0, self.claims.clone());
        let metadata = if is_pod {
            &pod.metadata
        } else {
            &self.metadata
        };
        let owners = &metadata.owner_references;
        let custom = match owners.first() {
            Some(owner) => custom_owner(client, owner).await?,
            None => None,
        };
        let lineage = Lineage::new(self.kind, &metadata.name, owners, custom);
        check_name(client, &lineage, selection)?;
        let (label, value) = MESH_LABEL;
        if pod
            .metadata
            .labels
            .get(label)
            .is_some_and(|found| found == value)
        {
            return Err(KubernetesError::Refused(format!(
                "{} is a part of the mesh, by its label {label}: name a workload of an application",
                selection.name
            )));
        }
        running.retain(|pod| pod.status.phase == "Running" && !pod.is_ending());
        running.truncate(PODS_MAX);
        Ok((
            Found {
                pod,
                no_pod,
                running,
            },
            lineage,
        ))
    }

    /// Returns the pods that are not ending. The oldest is first, and stays the same while the workload scales. Those
    /// of a StatefulSet are in the order of their numbers.
    async fn pods(
        &self,
        client: Client<'_>,
        afresh: bool,
    ) -> Result<Result<Vec<Arc<Pod>>, String>, KubernetesError> {
        let (kind, name) = (self.kind, &self.metadata.name);
        // During a rollout, older pods may lack labels of the template.
        let mut terms = match &self.selector {
            Some(selector) => selector_terms(selector),
            None => label_terms(&self.template.metadata.labels),
        };
        // Its template may have no labels.
        terms.extend((kind == WorkloadKind::CronJob).then(|| "job-name".to_owned()));
        let query = if kind == WorkloadKind::Pod {
            PodQuery::Name(name.clone())
        } else {
            PodQuery::Labels(terms)
        };
        let listed = pod_cache::pods(client, query, afresh).await?;
        Ok(listed.map(|mut pods| {
            pods.retain(|pod| !pod.is_ending() && belongs_to(pod, kind, name));
            if kind == WorkloadKind::StatefulSet {
                pods.sort_by_key(|pod| (pod.metadata.name.len(), pod.metadata.name.clone()));
            } else {
                pods.sort_by_key(|pod| pod.metadata.creation_timestamp.clone());
            }
            pods
        }))
    }
}

/// The pods of a Rollout look like those of a Deployment with its name, but may have other Secrets.
async fn may_be_source(
    client: Client<'_>,
    selection: &Selection,
    pod: &Pod,
) -> Result<bool, KubernetesError> {
    let (name, owners) = (&pod.metadata.name, &pod.metadata.owner_references);
    let Some(owner) = owners.first() else {
        return Ok(true);
    };
    let custom = custom_owner(client, owner)
        .await?
        .filter(|it| it.is_nearest);
    Ok(custom.is_none_or(|custom| {
        custom.name == selection.name
            && check_name(
                client,
                &Lineage::new(WorkloadKind::Pod, name, owners, Some(custom)),
                selection,
            )
            .is_ok()
    }))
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

/// Labels do not decide this, because the pods of other workloads may have the same.
fn belongs_to(pod: &Pod, kind: WorkloadKind, name: &str) -> bool {
    if kind == WorkloadKind::Pod {
        return pod.metadata.name == name;
    }
    let owner = pod.metadata.owner_references.controller();
    owner.is_some_and(|owner| owner.belongs_to(kind, name))
}
