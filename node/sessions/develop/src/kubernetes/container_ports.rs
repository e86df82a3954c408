//! Reads the ports of one pod for each headless Service that has none.

use std::time::Duration;

use mesh_proto::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::sleep;

use super::client::{Client, KubernetesError, encode};
use super::objects::Pod;
use super::service_objects::{ContainerPorts, NamespaceObjects, Namespaces};
use crate::log_target;

/// The pause between two rounds, which grows while they fail.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Never completes.
pub(super) async fn follow(client: Client<'_>, all: &watch::Sender<Namespaces>) {
    let (mut changes, mut pause, mut last_error) = (all.subscribe(), PAUSE, None);
    loop {
        let wanted = changes
            .borrow_and_update()
            .get(client.namespace)
            .map(outdated);
        let wanted = wanted.unwrap_or_default();
        let error = read(client, all, wanted).await.err();
        let error = error.map(|error| error.to_string());
        if error.is_none() {
            pause.reset();
        } else if error != last_error {
            tracing::warn!(
                target: log_target::KUBERNETES,
                error,
                "cannot get a pod for the ports of a Kubernetes Service that has none; retrying"
            );
        }
        sleep(pause.next_delay()).await;
        if error.is_none() {
            // This function holds the sender.
            let _ = changes.changed().await;
        }
        last_error = error;
    }
}

/// Returns the Services whose last pod has ended or that have had none, each with a current pod.
fn outdated(objects: &NamespaceObjects) -> Vec<(String, String)> {
    let mut outdated = Vec::new();
    for (name, slices) in objects.slices_by_service() {
        let service = objects.services.by_name.get(name);
        let mut pods = slices.iter().flat_map(|slice| slice.pods()).peekable();
        let known = objects.container_ports.get(name);
        if service.is_some_and(|service| service.spec.ports.is_empty())
            && let Some(first) = pods.peek().copied()
            && !known.is_some_and(|known| pods.any(|pod| pod == known.pod))
        {
            outdated.push((name.to_owned(), first.to_owned()));
        }
    }
    outdated
}

async fn read(
    client: Client<'_>,
    all: &watch::Sender<Namespaces>,
    wanted: Vec<(String, String)>,
) -> Result<(), KubernetesError> {
    for (service, pod) in wanted {
        let resource = format!("pods/{}", encode(&pod));
        let ports = match client.get::<Pod>("api/v1", &resource).await {
            // The EndpointSlice is about to change.
            Err(KubernetesError::NotFound(_)) => continue,
            // Without the pod's name, the error is the same after a rollout, and is logged once.
            Err(KubernetesError::Forbidden(_)) => {
                let pods = format!("pods in the namespace {}", client.namespace);
                return Err(KubernetesError::Forbidden(pods));
            }
            other => other?.into_ports(),
        };
        all.send_modify(|all| {
            if let Some(objects) = all.get_mut(client.namespace) {
                let (known, services) = (&mut objects.container_ports, &objects.services.by_name);
                known.insert(service, ContainerPorts { pod, ports });
                known.retain(|name, _| services.contains_key(name));
            }
        });
    }
    Ok(())
}
