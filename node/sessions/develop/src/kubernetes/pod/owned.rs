//! Finds a workload of a kind that is not built into Kubernetes, by the pods that it owns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_config::WorkloadKind;

use super::find::{Selection, check_name};
use super::objects::Pod;
use crate::kubernetes::client::{Client, KubernetesError};
use crate::kubernetes::fields::{Owner, resource};
use crate::kubernetes::lineage::{CustomOwner, Lineage};
use crate::kubernetes::owners::custom_owners;
use crate::kubernetes::pod_cache::{self, PodQuery};
use crate::remedy::{in_config, in_own_table};

/// The most owners of pods that are followed, among those that mention the workload's name, and again among the others.
const OWNERS_MAX: usize = 64;

/// The result of a search among the running pods.
pub(super) enum Search {
    /// With a note if the workload also has pods of other templates.
    Found(Box<Pod>, Option<String>),
    /// With a message that names the pods that were searched.
    Absent(String),
}

/// The pods of each first owner.
type Groups<'a> = Vec<(&'a Owner, Vec<&'a Pod>)>;

pub(super) async fn search(
    client: Client<'_>,
    selection: &Selection,
    afresh: bool,
) -> Result<Search, KubernetesError> {
    let name = selection.name.as_str();
    let pods = match pod_cache::pods(client, PodQuery::Outlines, afresh).await? {
        Ok(pods) => pods,
        Err(why) => return Ok(Search::Absent(format!("for other kinds, {why}"))),
    };
    let mut place = format!("in the namespace {}", client.namespace);
    let mut failure = None;
    for mut groups in candidates(&pods, name) {
        if groups.len() > OWNERS_MAX {
            groups.truncate(OWNERS_MAX);
            place = format!(
                "of the first {OWNERS_MAX} workloads in the namespace {}",
                client.namespace
            );
        }
        let owners = Vec::from_iter(groups.iter().map(|(owner, _)| (*owner).clone()));
        let mut members = Vec::new();
        for ((_, pods), custom) in groups.iter().zip(custom_owners(client, &owners).await) {
            match custom {
                Ok(Some(custom)) if is_selected(&custom, selection) => {
                    members.extend(pods.iter().map(|pod| (*pod, custom.clone())));
                }
                Ok(_) => {}
                Err(error) => failure = Some(error),
            }
        }
        if let Some((pod, note)) = choose(client, selection, members)? {
            return match client.get("api/v1", &resource("Pod", &pod)).await {
                Ok(pod) => Ok(Search::Found(pod, note)),
                // A running session keeps its variables until the next search.
                Err(error @ KubernetesError::NotFound(_)) => {
                    Err(KubernetesError::Unavailable(error.into()))
                }
                Err(error) => Err(error),
            };
        }
    }
    if let Some(error) = failure {
        return Err(error);
    }
    let kind = selection.kind.as_ref().map_or("object", |it| it.as_str());
    Ok(Search::Absent(format!(
        "no running pod {place} belongs to any {kind} named {name}"
    )))
}

/// Returns the pods whose owner or labels mention `name`, as most operators arrange, and then the others.
fn candidates<'a>(pods: &'a [Arc<Pod>], name: &str) -> [Groups<'a>; 2] {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for pod in pods {
        if let Some(owner) = pod.metadata.owner_references.first()
            && (owner.name == name || owner.built_in_api().is_some())
        {
            groups.entry(owner).or_default().push(&**pod);
        }
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(owner, _)| (!owner.name.starts_with(name), owner.name.len()));
    let (likely, others) = groups.into_iter().partition(|(owner, pods)| {
        let mut values = pods.iter().flat_map(|pod| pod.metadata.labels.values());
        owner.name.contains(name) || values.any(|value| value == name)
    });
    [likely, others]
}

fn is_selected(custom: &CustomOwner, selection: &Selection) -> bool {
    custom.name == selection.name.as_str()
        && selection
            .kind
            .as_ref()
            .is_none_or(|kind| custom.may_be(kind))
}

/// Returns the name of the oldest ready pod that the session may have, or else of the oldest one.
fn choose(
    client: Client<'_>,
    selection: &Selection,
    mut members: Vec<(&Pod, CustomOwner)>,
) -> Result<Option<(String, Option<String>)>, KubernetesError> {
    members.sort_by_key(|(pod, _)| (pod.rank(), pod.metadata.creation_timestamp.clone()));
    let mut offered = Vec::new();
    let mut kinds = BTreeSet::new();
    let mut refusal = None;
    for (Pod { metadata, .. }, custom) in members {
        let (name, kind) = (&metadata.name, custom.kind().to_owned());
        let owners = &metadata.owner_references;
        let lineage = Lineage::new(WorkloadKind::Pod, name, owners, Some(custom));
        match check_name(client, &lineage, selection) {
            Ok(()) => {
                kinds.insert(kind);
                offered.push((name, lineage));
            }
            Err(why) => refusal = refusal.or(Some(why)),
        }
    }
    if kinds.len() > 1 {
        return Err(ambiguous(
            client,
            selection,
            kinds.iter().map(String::as_str),
        ));
    }
    let Some((pod, lineage)) = offered.first() else {
        return refusal.map_or(Ok(None), Err);
    };
    let mut workloads = offered.iter().map(|(_, other)| other.workload());
    let other = workloads.find(|other| *other != lineage.workload() && other.1 != pod.as_str());
    let note = other.map(|(kind, name)| {
        let table = in_config("a [[workload]]");
        format!("the session has the variables of {pod}, and not those of the {kind} {name}: name that one in {table}")
    });
    Ok(Some(((*pod).clone(), note)))
}

pub(super) fn ambiguous<'a>(
    client: Client<'_>,
    selection: &Selection,
    kinds: impl Iterator<Item = &'a str>,
) -> KubernetesError {
    KubernetesError::Refused(format!(
        "{} in the namespace {} is the name of a {}: set {}",
        selection.name,
        client.namespace,
        Vec::from_iter(kinds).join(" and of a "),
        in_own_table("workload.kind")
    ))
}
