//! Reads the variables and files that a workload's container has. Each is either delivered, or named as withheld.

mod downward;
mod files;
mod find;
mod links;
mod objects;
mod sources;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::BTreeMap;
use std::path::PathBuf;

pub(in crate::agent) use self::files::PodFile;
use self::find::Found;
pub(super) use self::find::Selection;
pub(super) use self::links::use_cluster_ips;
use self::objects::{Container, Pod};
use self::sources::Sources;
pub(in crate::agent) use self::variables::Variable;
use self::variables::Variables;
use super::client::{Client, KubernetesError};

/// The annotation by which kubectl chooses among the containers of a pod.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// What a container has. It has no `Debug`, because it may contain secrets.
#[derive(Default)]
pub(in crate::agent) struct PodContents {
    pub(in crate::agent) variables: Variables,
    /// The objects that could not be read, such as `secrets/web`, each with the reason.
    pub(in crate::agent) withheld_objects: BTreeMap<String, String>,
    pub(in crate::agent) files: BTreeMap<PathBuf, PodFile>,
    /// The files and volumes that the agent cannot build, each with the reason.
    pub(in crate::agent) withheld_paths: BTreeMap<PathBuf, String>,
    /// Set if the agent's Role has left no variable and no file of the container.
    pub(in crate::agent) nothing_readable: Option<String>,
}

/// A container, in a pod or in the template of one.
#[derive(Clone, Copy)]
struct PodView<'a> {
    namespace: &'a str,
    pod: &'a Pod,
    container: &'a Container,
    /// For a template: the reason why the agent has no pod.
    no_pod: Option<&'a str>,
}

pub(super) async fn read(
    client: Client<'_>,
    selection: &Selection,
) -> Result<PodContents, KubernetesError> {
    let (found, withheld_objects) = find::workload(client, selection).await?;
    let mut contents = match found {
        Some(found) => read_container(client, &found, selection.name.as_str()).await?,
        None => PodContents::default(),
    };
    contents.withheld_objects.extend(withheld_objects);
    Ok(contents)
}

async fn read_container(
    client: Client<'_>,
    found: &Found,
    workload: &str,
) -> Result<PodContents, KubernetesError> {
    let Some(view) = PodView::new(found, client.namespace.as_str(), workload) else {
        return Ok(PodContents::default());
    };
    let sources = Sources::read(client, view).await?;
    build(view, &sources, links::variables(client))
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
    links.append(&mut contents.variables);
    contents.variables = links;
    files::add(&mut contents, view, sources);
    if has_no_value && contents.files.is_empty() {
        contents.nothing_readable = sources.first_forbidden();
    }
    Ok(contents)
}

impl<'a> PodView<'a> {
    /// The template selects the container, because admission may add others to a pod.
    fn new(found: &'a Found, namespace: &'a str, workload: &str) -> Option<Self> {
        let template = &found.template;
        let named = |pod: &'a Pod, name: &str| {
            let mut all = pod.spec.containers.iter();
            all.find(|container| container.name == name)
        };
        let preferred = template.metadata.annotations.get(DEFAULT_CONTAINER);
        let container = named(template, preferred.map_or(workload, String::as_str))
            .or(template.spec.containers.first())?;
        let in_template = |why| Self {
            namespace,
            pod: template,
            container,
            no_pod: Some(why),
        };
        Some(match &found.pod {
            Ok(pod) => match named(pod, &container.name) {
                Some(container) => Self {
                    namespace,
                    pod,
                    container,
                    no_pod: None,
                },
                None => in_template(find::NO_READY_POD),
            },
            Err(why) => in_template(why),
        })
    }
}
