//! Follows `ownerReferences` to the first owner of a kind that is not built into Kubernetes, such as a Rollout.
//!
//! The agent reads only built-in objects on the way, so it needs no right on custom resources.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_config::WorkloadKind;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use super::client::{Client, KubernetesError};
use super::fields::{Metadata, Owner, Owners, api_of, resource};
use super::lineage::{CustomOwner, may_name_any_kind, table_named};

/// How long a result is reused. Objects rarely change their owner.
pub(super) const CACHE_AGE_MAX: Duration = Duration::from_secs(60);

/// The most results in the cache.
const CACHED_MAX: usize = 4096;

/// The most built-in objects between a pod and its custom owner. References may form a cycle.
const DEPTH_MAX: usize = 4;

/// The most owners that are followed at one time.
const CONCURRENT_MAX: usize = 8;

/// Each result with the time at which it was read.
type Results = BTreeMap<(NodeName, Owner), (Instant, Option<CustomOwner>)>;

#[derive(Default)]
pub(super) struct OwnerCache(Mutex<Results>);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
}

/// Calls [`custom_owner`] for each, and returns the results in the same order.
pub(super) async fn custom_owners(
    client: Client<'_>,
    owners: &[Owner],
) -> Vec<Result<Option<CustomOwner>, KubernetesError>> {
    let mut results = Vec::new();
    for chunk in owners.chunks(CONCURRENT_MAX) {
        results.extend(join_all(chunk.iter().map(|owner| custom_owner(client, owner))).await);
    }
    results
}

/// Returns the first custom owner from `first` upwards. An object that the agent may not read ends the search.
pub(super) async fn custom_owner(
    client: Client<'_>,
    first: &Owner,
) -> Result<Option<CustomOwner>, KubernetesError> {
    let (cache, key) = (
        &client.kubernetes.owners.0,
        (client.namespace.clone(), first.clone()),
    );
    let is_fresh = |read_at: &Instant| read_at.elapsed() < CACHE_AGE_MAX;
    let cached = cache.lock().get(&key).cloned();
    let (read_at, mut custom) = match cached.filter(|(read_at, _)| is_fresh(read_at)) {
        Some(cached) => cached,
        None => (Instant::now(), follow(client, first).await?),
    };
    let config = client.kubernetes.config();
    if let Some(custom) = &mut custom
        && custom.has_namesake.is_none()
        && table_named(&config.sessions, client.namespace, &custom.name)
            .is_some_and(may_name_any_kind)
    {
        custom.has_namesake = Some(has_namesake(client, &custom.name).await?);
    }
    let mut cache = cache.lock();
    if cache.len() >= CACHED_MAX {
        cache.retain(|_, (read_at, _)| is_fresh(read_at));
    }
    if cache.len() < CACHED_MAX {
        cache.insert(key, (read_at, custom.clone()));
    }
    Ok(custom)
}

async fn follow(client: Client<'_>, first: &Owner) -> Result<Option<CustomOwner>, KubernetesError> {
    let (mut owner, mut is_nearest) = (first.clone(), true);
    for _ in 0..DEPTH_MAX {
        let custom = |kind: Option<&str>, name: &str| CustomOwner {
            kind: kind.map(Into::into),
            name: name.into(),
            is_nearest,
            has_namesake: None,
        };
        let itself = custom(Some(&owner.kind), &owner.name);
        if owner.built_in_api().is_none() {
            return Ok(Some(itself));
        }
        let mut is_workload = WorkloadKind::named(&owner.kind).is_some();
        let mut owners = owners_of(client, &owner.kind, &owner.name).await;
        // A Role may lack ReplicaSets. Their names begin with that of their owner.
        if matches!(owners, Err(KubernetesError::Forbidden(_)))
            && let Some((WorkloadKind::Deployment, name)) = owner.workload()
            && !is_workload
        {
            owners = owners_of(client, WorkloadKind::Deployment.as_str(), name).await;
            if matches!(owners, Err(KubernetesError::NotFound(_))) {
                return Ok(Some(custom(None, name)));
            }
            is_workload = true;
        }
        let next = match owners {
            Ok(owners) => owners.first().cloned(),
            Err(KubernetesError::Forbidden(_) | KubernetesError::NotFound(_)) => None,
            Err(error) => return Err(error),
        };
        let Some(next) = next else {
            // A ReplicaSet without an owner is a workload itself.
            return Ok((!is_workload).then_some(itself));
        };
        is_nearest &= !is_workload;
        owner = next;
    }
    Ok(None)
}

async fn owners_of(client: Client<'_>, kind: &str, name: &str) -> Result<Owners, KubernetesError> {
    let api = api_of(kind).unwrap_or_default();
    let object: Object = client.get(api, &resource(kind, name)).await?;
    Ok(object.metadata.owner_references)
}

/// Returns whether a built-in workload has this name, or may have it because the agent cannot read its kind.
async fn has_namesake(client: Client<'_>, name: &str) -> Result<bool, KubernetesError> {
    let reads = WorkloadKind::ALL.map(|kind| owners_of(client, kind.as_str(), name));
    for result in join_all(reads).await {
        match result {
            Ok(_) | Err(KubernetesError::Forbidden(_)) => return Ok(true),
            Err(KubernetesError::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}
