//! Keeps the agent's services equal to the Services of its namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::tasks::Tasks;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use tokio::sync::watch::Sender;
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::service_objects::{EndpointSlice, NamespaceObjects, Namespaces, Service};
use super::watch::InNamespace;
use super::{DiscoveredService, KubernetesState};
use super::{container_ports, namespaces, services, watch};
use crate::log_target;

/// The pause after a selection, which grows while the services keep changing. Each change is announced to all proxies
/// and sessions. A reload ends the pause.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The time without a change after which the pause is short again.
const CALM_AFTER: Duration = Duration::from_secs(10);

/// Selects the EndpointSlices of headless Services.
const HEADLESS: &str = "?labelSelector=service.kubernetes.io%2Fheadless&";

/// Follows the namespaces of the current config. Never completes.
pub(crate) async fn run(kubernetes: Arc<KubernetesState>) {
    let _tasks = kubernetes.stopped.clone().drop_guard();
    let (all, mut reloads) = (Sender::new(Namespaces::new()), kubernetes.config.changes());
    let mut changes = all.subscribe();
    let mut followers = BTreeMap::new();
    let mut logged = BTreeMap::new();
    let mut pause = PAUSE;
    let mut changed_at = Instant::now();
    loop {
        let wanted = namespaces(&kubernetes);
        if followers.keys().any(|name| !wanted.contains(name)) {
            followers.retain(|name, _| wanted.contains(name));
            all.send_modify(|all| all.retain(|name, _| wanted.contains(name)));
            kubernetes.workloads.lock().clear();
        }
        for name in &wanted {
            let follower = followers.entry(name.clone());
            follower.or_insert_with(|| follow(kubernetes.clone(), name.clone(), all.clone()));
        }
        if changed_at.elapsed() >= CALM_AFTER {
            pause.reset();
        }
        let mut delay = PAUSE.delay(0);
        if publish(
            &kubernetes,
            &wanted,
            &changes.borrow_and_update(),
            &mut logged,
        ) {
            (delay, changed_at) = (pause.next_delay(), Instant::now());
        }
        tokio::select! {
            biased;
            () = reloads.changed() => {}
            () = kubernetes.select_now.notified() => {}
            _ = async { sleep(delay).await; changes.changed().await } => {}
        }
    }
}

/// Reads a namespace into `all`, until the task is dropped.
fn follow(kubernetes: Arc<KubernetesState>, namespace: NodeName, all: Sender<Namespaces>) -> Tasks {
    all.send_modify(|all| drop(all.insert(namespace.clone(), NamespaceObjects::default())));
    let mut task = Tasks::new("watches of a Kubernetes namespace");
    task.spawn(async move {
        let (kubernetes, namespace) = (&kubernetes, &namespace);
        let client = Client {
            kubernetes,
            namespace,
        };
        let services = InNamespace::<Service> {
            all: &all,
            namespace,
            collection: |objects| &mut objects.services,
        };
        let slices = InNamespace::<EndpointSlice> {
            all: &all,
            namespace,
            collection: |objects| &mut objects.slices,
        };
        tokio::join!(
            Box::pin(watch::follow(client, "?", &services)),
            Box::pin(watch::follow(client, HEADLESS, &slices)),
            Box::pin(container_ports::follow(client, &all)),
        );
    });
    task
}

/// Selects the services, and returns whether they have changed. `logged` has the reasons for skipped ones.
fn publish(
    kubernetes: &KubernetesState,
    namespaces: &[NodeName],
    all: &Namespaces,
    logged: &mut BTreeMap<String, String>,
) -> bool {
    let config = kubernetes.config();
    let configured = config.services.iter();
    let configured = configured.map(|service| {
        (
            service.protocol.ip_protocol(),
            config.sessions.host_names(&service.name),
        )
    });
    let (services, skipped) =
        services::select(all, namespaces, &config.allow, configured.collect());
    for (service, why) in &skipped {
        if logged.get(service) != Some(why) {
            tracing::info!(target: log_target::KUBERNETES, service, why, "skipped a Kubernetes Service");
        }
    }
    *logged = skipped;
    let has_changed = services != *kubernetes.services.now();
    if has_changed {
        tracing::info!(target: log_target::KUBERNETES, count = services.len(), "found services in Kubernetes");
        // The agent's list is first, so that no session learns of a service that it cannot dial yet.
        let ports = services.iter().map(DiscoveredService::to_port).collect();
        kubernetes.offered.replace(ports);
        kubernetes.services.replace(services);
    }
    let listed = all
        .iter()
        .filter_map(|(name, objects)| Some((name.clone(), objects.listed()?)))
        .collect();
    if listed != *kubernetes.listed.now() {
        kubernetes.listed.replace(listed);
    }
    has_changed
}
