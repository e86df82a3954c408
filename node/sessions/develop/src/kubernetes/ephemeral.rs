//! Runs the mesh's commands in an ephemeral container of a pod. An entry in a pod's spec cannot be removed, so a
//! running container is used again.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, header};
use hyper::rt::Executor as _;
use mesh_api::tap::ContainerKind;
use mesh_proto::backoff::Backoff;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::client::{Client, KubernetesError, encode, refusal};
use super::exec::{self, Exec};
use crate::log_target;
use crate::remedy::Remedy;

/// The most containers of one kind in a pod, with those that have ended.
const CONTAINERS_MAX: usize = 16;

/// The pauses between looks at a container that is starting.
const POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

/// The longest wait for a container to start. The API server gives its admission webhooks up to a minute.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// The exit codes of a container that a signal has ended, or the restart of its node. Any other would recur.
const INTERRUPTED: [i64; 4] = [0, 137, 143, 255];

/// A container that a pod should have.
pub(super) struct Wanted<'a> {
    pub(super) kind: &'a ContainerKind,
    pub(super) pod: &'a str,
    /// A pod of a StatefulSet is replaced by one with the same name.
    pub(super) pod_uid: &'a str,
    /// The fields `securityContext` and `volumeMounts`, in the form in which the API server returns them.
    pub(super) fields: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: Value,
    spec: PodSpec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    ephemeral_containers: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    ephemeral_container_statuses: Vec<Value>,
}

/// What to do next for a container.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Add(String),
    Wait,
    Use(String),
    Fail(String),
}

/// Adds the container unless the pod has it, waits until it runs, and starts its `exec` command.
pub(super) async fn connect(
    client: Client<'_>,
    wanted: &Wanted<'_>,
) -> Result<Exec, KubernetesError> {
    let running = timeout(START_TIMEOUT, running_container(client, wanted)).await;
    let name = running.map_err(|_| {
        KubernetesError::Unavailable(anyhow::anyhow!(
            "the mesh's container has not started yet: see `kubectl describe pod`"
        ))
    })??;
    exec::start(client, wanted.pod, &name, wanted.kind).await
}

async fn running_container(
    client: Client<'_>,
    wanted: &Wanted<'_>,
) -> Result<String, KubernetesError> {
    let image = client
        .kubernetes
        .config()
        .sessions
        .kubernetes
        .tap_image
        .clone();
    let image = image
        .ok_or_else(|| KubernetesError::Refused(format!("it needs {}", Remedy::Tap.name())))?;
    let mut container = wanted.fields.clone();
    container["image"] = image.into();
    container["command"] = json!(wanted.kind.command);
    container["workingDir"] = wanted.kind.working_directory.into();
    let (resource, mut poll) = (format!("pods/{}", encode(wanted.pod)), POLL);
    loop {
        let pod: Pod = client.get("api/v1", &resource).await?;
        if pod.metadata["uid"] != wanted.pod_uid {
            return Err(KubernetesError::NotFound(resource));
        }
        match next_step(&pod, wanted.kind.prefix, &container) {
            Step::Use(name) => return Ok(name),
            Step::Fail(why) => return Err(KubernetesError::Refused(why)),
            Step::Add(name) => add(client, wanted, &container, name).await?,
            Step::Wait => {}
        }
        sleep(poll.next_delay()).await;
    }
}

fn next_step(pod: &Pod, prefix: &str, wanted: &Value) -> Step {
    let name_of = |entry: &Value| entry["name"].as_str().unwrap_or_default().to_owned();
    let all = &pod.spec.ephemeral_containers;
    let own = all.iter().filter(|it| name_of(it).starts_with(prefix));
    let is_wanted = |entry: &&Value| {
        let mut fields = wanted.as_object().into_iter().flatten();
        fields.all(|(field, value)| entry[field] == *value)
    };
    // The order of the entries is the server's choice.
    let names = own.clone().filter(is_wanted).map(name_of);
    if let Some(name) = names.max_by_key(|name| (name.len(), name.clone())) {
        let mut statuses = pod.status.ephemeral_container_statuses.iter();
        let status = statuses.find(|status| name_of(status) == name);
        let state = status.map_or(&Value::Null, |status| &status["state"]);
        let (ended, image) = (&state["terminated"], &wanted["image"]);
        match (
            ended["exitCode"].as_i64(),
            state["waiting"]["reason"].as_str(),
        ) {
            _ if state["running"].is_object() => return Step::Use(name),
            _ if ended["reason"] == "OOMKilled" => {
                return Step::Fail(format!(
                    "the container {name} has exceeded the pod's memory limit: raise it"
                ));
            }
            (Some(code), _) if INTERRUPTED.contains(&code) => {}
            (Some(code), _) => {
                return Step::Fail(format!(
                    "the container {name} has failed with the exit code {code}: see its log, and check that {image} is a current image of the mesh"
                ));
            }
            (None, None | Some("ContainerCreating" | "PodInitializing")) => return Step::Wait,
            (None, Some(reason)) if reason.contains("Image") => {
                return Step::Fail(format!(
                    "the pod cannot pull {image} ({reason}): check {}, and the pod's own imagePullSecrets",
                    Remedy::TapImage.name()
                ));
            }
            (None, Some(reason)) => {
                return Step::Fail(format!(
                    "the container {name} cannot start ({reason}): see `kubectl describe pod`"
                ));
            }
        }
    }
    let names = (1..=CONTAINERS_MAX).map(|number| format!("{prefix}{number}"));
    let mut unused = names.filter(|name| own.clone().all(|entry| name_of(entry) != *name));
    unused.next().map_or_else(
        || {
            Step::Fail(format!(
                "the pod already has {CONTAINERS_MAX} containers {prefix}*: replace the pod"
            ))
        },
        Step::Add,
    )
}

/// Two tasks or agents may add the same entry. The second patch then changes nothing.
async fn add(
    client: Client<'_>,
    wanted: &Wanted<'_>,
    container: &Value,
    name: String,
) -> Result<(), KubernetesError> {
    let (pod, mut container) = (wanted.pod, container.clone());
    container["name"] = name.as_str().into();
    let patch = json!({
        "metadata": { "uid": wanted.pod_uid },
        "spec": { "ephemeralContainers": [container] },
    });
    let resource = format!("pods/{}/ephemeralcontainers", encode(pod));
    let request = client
        .request("api/v1", &resource, "")
        .method(Method::PATCH)
        .header(
            header::CONTENT_TYPE,
            "application/strategic-merge-patch+json",
        );
    let (kubernetes, namespace, pod) = (
        client.kubernetes.clone(),
        client.namespace.clone(),
        pod.to_owned(),
    );
    let adding = async move {
        let client = Client {
            kubernetes: &kubernetes,
            namespace: &namespace,
        };
        let response = client.send(request, Bytes::from(patch.to_string())).await?;
        if !response.status().is_success() {
            return Err(refusal(response).await);
        }
        tracing::info!(target: "audit", action = %"tap", %namespace, pod, container = name, "added an ephemeral container");
        Ok(())
    };
    // A webhook may take longer than the caller waits. Its next attempt then finds the container.
    let (sender, added) = oneshot::channel();
    let executor = &client.kubernetes.executor;
    executor.execute(async { if let Err(Ok(Err(error))) = sender.send(timeout(START_TIMEOUT, adding).await) {
        tracing::warn!(target: log_target::KUBERNETES, %error, "cannot add an ephemeral container");
    } });
    added.await.map_err(std::io::Error::other)??
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_interrupted_or_different_container_gets_a_successor() {
        let step = |entries: &[(&str, Value)]| {
            let mut pod = Pod::default();
            for (index, (image, state)) in entries.iter().enumerate() {
                let name = format!("tap-{}", index + 1);
                let entry = json!({ "name": name, "image": image, "resources": {} });
                pod.spec.ephemeral_containers.insert(0, entry);
                let status = json!({ "name": name, "state": state });
                pod.status.ephemeral_container_statuses.push(status);
            }
            format!("{:?}", next_step(&pod, "tap-", &json!({ "image": "new" })))
        };
        let running = || json!({ "running": {} });
        let ended = |code: u8| json!({ "terminated": { "exitCode": code } });
        let waiting = |reason: &str| json!({ "waiting": { "reason": reason } });
        for (entries, expected) in [
            (vec![], r#"Add("tap-1")"#),
            (vec![("new", Value::Null)], "Wait"),
            (vec![("new", waiting("ContainerCreating"))], "Wait"),
            (vec![("new", running())], r#"Use("tap-1")"#),
            (vec![("old", running())], r#"Add("tap-2")"#),
            (vec![("new", ended(137))], r#"Add("tap-2")"#),
            (
                vec![("new", ended(137)), ("new", running())],
                r#"Use("tap-2")"#,
            ),
            (vec![("new", ended(2))], "failed with the exit code 2"),
            (
                vec![(
                    "new",
                    json!({ "terminated": { "exitCode": 137, "reason": "OOMKilled" } }),
                )],
                "memory limit",
            ),
            (vec![("old", ended(2))], r#"Add("tap-2")"#),
            (vec![("new", waiting("ErrImagePull"))], "imagePullSecrets"),
            (
                vec![("new", waiting("CreateContainerError"))],
                "cannot start",
            ),
            (vec![("new", ended(137)); CONTAINERS_MAX], "replace the pod"),
        ] {
            assert!(step(&entries).contains(expected), "{}", step(&entries));
        }
    }
}
