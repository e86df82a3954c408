//! Reads the variables, files and volumes that a workload's container has. Each is either delivered, or named as withheld.

mod account;
mod downward;
mod files;
mod find;
mod links;
mod owned;
mod sources;
#[cfg(test)]
mod tests;
mod variables;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_api::workload::POD_SETTINGS;
use mesh_proto::name::NodeName;

pub(super) use self::downward::nano_units;
pub(crate) use self::files::PodFile;
use self::find::{Found, Located, NoPod};
pub(super) use self::find::{MESH_LABEL, Selection, check_name};
pub(super) use self::links::use_cluster_ips;
use self::sources::Sources;
pub(crate) use self::variables::Variable;
use self::variables::Variables;
pub(crate) use self::volumes::{MountPoints, PodVolume, VolumePod};
use super::client::{Client, KubernetesError};
use super::lineage::Lineage;
use super::objects::{self, Container, Pod, PodSpec};
use crate::remedy::{Remedy, in_own_table};

/// The annotation by which kubectl chooses among the containers of a pod.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// What a container has. It has no `Debug`, because it may contain secrets.
#[derive(Default)]
pub(crate) struct PodContents {
    pub(crate) variables: Variables,
    /// The objects that could not be read, such as `secrets/web`, each with the reason.
    pub(crate) withheld_objects: BTreeMap<String, String>,
    pub(crate) files: BTreeMap<PathBuf, PodFile>,
    /// The mounts whose files change together.
    pub(crate) file_sets: Vec<PathBuf>,
    /// The mounts of `emptyDir` volumes, each with `/VOLUME/SUBPATH`.
    pub(crate) empty_dirs: BTreeMap<PathBuf, PathBuf>,
    pub(crate) host_aliases: BTreeMap<String, Vec<IpAddr>>,
    /// Of `dnsConfig`.
    pub(crate) search_domains: Vec<String>,
    pub(crate) name_servers: Vec<IpAddr>,
    /// Whether `dnsConfig` replaces the settings of the cluster, which it otherwise follows.
    pub(crate) has_own_dns: bool,
    /// In the order of their paths.
    pub(crate) volumes: Vec<PodVolume>,
    /// The files and volumes that the agent cannot build, each with the reason.
    pub(crate) withheld_paths: BTreeMap<PathBuf, String>,
    /// The Secrets that the container names, and the variables and mounts that come from them, read or not.
    pub(crate) of_secrets: BTreeSet<String>,
    /// Set if the agent's Role has left no variable and no file of the container.
    pub(crate) nothing_readable: Option<String>,
    /// The pod whose localhost sessions can reach, or why there is none. It is not set for a workload without an object.
    pub(crate) local_host: Option<Result<String, String>>,
    /// The ports that the container declares. The developer's program replaces it there.
    pub(crate) own_ports: Vec<u16>,
    pub(super) located: Option<Arc<Located>>,
    /// Of the object that was read.
    pub(super) lineage: Option<Lineage>,
    /// Of each running pod, or else of the template.
    pub(super) labels: Vec<BTreeMap<String, String>>,
}

/// A container of a pod, or of a template.
#[derive(Clone, Copy)]
struct PodView<'a> {
    namespace: &'a str,
    pod: &'a Pod,
    container: &'a Container,
    /// The reason why `pod` is the template.
    no_pod: Option<&'a NoPod>,
    /// The running pods, also those that are not ready.
    running: &'a [Arc<Pod>],
}

/// Reads the ConfigMaps and Secrets again, but may reuse the object of the `previous` contents.
pub(super) async fn read(
    client: Client<'_>,
    selection: &Selection,
    previous: Option<&PodContents>,
) -> Result<PodContents, KubernetesError> {
    let located = find::locate(
        client,
        selection,
        previous.and_then(|it| it.located.clone()),
    )
    .await?;
    let mut contents = PodContents::default();
    if let Some(object) = &located.object {
        let (found, lineage) = object.open(client, selection, previous.is_none()).await?;
        let pods = found.running.iter().map(Arc::as_ref).chain([&found.pod]);
        contents = PodContents {
            lineage: Some(lineage),
            labels: pods.map(|pod| pod.metadata.labels.clone()).collect(),
            local_host: Some(match &found.no_pod {
                Some(why) => Err(why.to_string()),
                None if found.pod.spec.host_network => {
                    Err("the localhost of a pod with hostNetwork is that of its node".into())
                }
                None => Ok(found.pod.metadata.name.clone()),
            }),
            ..read_container(client, &found, &object.template, selection).await?
        };
        if let Some(why) = &found.no_pod {
            let why = format!(
                "the session has the workload's template, without what admission adds to a pod, because {why}"
            );
            contents.withheld_objects.insert(POD_SETTINGS.into(), why);
        } else if found.pod.status.phase == "Pending" {
            let why = format!(
                "the session has the settings of the pod {}, which has not started",
                found.pod.metadata.name
            );
            contents.withheld_objects.insert(POD_SETTINGS.into(), why);
        }
    }
    contents.withheld_objects.extend(located.withheld.clone());
    contents.located = Some(located);
    Ok(contents)
}

async fn read_container(
    client: Client<'_>,
    found: &Found,
    template: &Pod,
    selection: &Selection,
) -> Result<PodContents, KubernetesError> {
    let (pod, declared) = (&found.pod, &template.spec.containers);
    let names = || Vec::from_iter(pod.containers().map(|it| it.name.as_str())).join(", ");
    let configured = selection.container.as_ref().map(NodeName::as_str);
    let annotated = pod.metadata.annotations.get(DEFAULT_CONTAINER);
    let named = match configured {
        Some(name) => Some(pod.container(name).ok_or_else(|| {
            KubernetesError::Refused(format!(
                "{} has no container {name}: set --container or workload.container to one of {}",
                selection.name,
                names()
            ))
        })?),
        None => pod
            .spec
            .containers
            .iter()
            .find(|it| it.name == *annotated.unwrap_or(&selection.name)),
    };
    // Admission may put a sidecar first.
    let first = declared.iter().find_map(|it| pod.container(&it.name));
    let Some(container) = named.or(first).or(pod.spec.containers.first()) else {
        return Ok(PodContents::default());
    };
    let view = PodView::new(found, client.namespace.as_str(), container);
    let sources = Sources::read(client, view, selection).await?;
    let mut contents = build(view, &sources, links::variables(client))?;
    contents.withheld_objects.insert(
        "variables of the image".into(),
        "Kubernetes does not report a Dockerfile's ENV: set them in your shell or in workload.env"
            .into(),
    );
    contents.own_ports = container.ports.iter().map(|it| it.port).collect();
    account::add_namespace(&mut contents, view);
    if named.is_none() && declared.len() > 1 {
        let why = format!(
            "the session has {} of {}; {} selects another, and so does --container with {}",
            container.name,
            names(),
            in_own_table("workload.container"),
            Remedy::Containers.name()
        );
        contents
            .withheld_objects
            .insert("other containers".into(), why);
    }
    Ok(contents)
}

fn build(
    view: PodView<'_>,
    sources: &Sources,
    mut links: Variables,
) -> Result<PodContents, KubernetesError> {
    if view.pod.spec.enable_service_links == Some(false) {
        links.clear();
    }
    let mut contents = PodContents::default();
    variables::add(&mut contents, view, sources, &links)?;
    let is_unknown = |variable| matches!(variable, &Variable::Unknown(_));
    let has_no_value = contents.variables.values().all(is_unknown);
    links.extend(std::mem::take(&mut contents.variables));
    contents.variables = links;
    files::add(&mut contents, view, sources);
    if has_no_value && contents.files.is_empty() {
        contents.nothing_readable = sources.first_forbidden(view);
    }
    files::withhold_shared_content(&mut contents, view);
    add_name_settings(&mut contents, &view.pod.spec);
    Ok(contents)
}

fn add_name_settings(contents: &mut PodContents, spec: &PodSpec) {
    for alias in &spec.host_aliases {
        let Ok(address) = alias.ip.parse::<IpAddr>() else {
            continue;
        };
        for name in &alias.hostnames {
            let addresses = contents.host_aliases.entry(name.clone()).or_default();
            addresses.push(address);
        }
    }
    let dns = &spec.dns_config;
    contents.search_domains.clone_from(&dns.searches);
    contents.name_servers = Vec::from_iter(
        dns.nameservers
            .iter()
            .filter_map(|it| it.parse::<IpAddr>().ok()),
    );
    contents.has_own_dns = spec.dns_policy == "None";
}

impl<'a> PodView<'a> {
    fn new(found: &'a Found, namespace: &'a str, container: &'a Container) -> Self {
        Self {
            namespace,
            pod: &found.pod,
            container,
            no_pod: found.no_pod.as_ref(),
            running: &found.running,
        }
    }
}
