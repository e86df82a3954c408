//! The pods that sessions and taps use. Each query has one watch, which begins with its first use.
//!
//! Without the right to watch pods, the agent lists them every 20 s, or less often if there are over 200.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use hyper::rt::Executor as _;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;
use tokio::sync::watch::{Receiver, Sender};
use tokio::time::{Instant, sleep};

use super::client::{Client, KubernetesError, encode};
use super::objects::{Pod, PodSpec};
use super::watch::{self, Collection, Store, WatchGap, Watched};

/// A watch outlasts its last use by one or two of these periods, for the next session.
const LINGER: Duration = Duration::from_secs(60);

/// The most watches that are kept. Each has a connection.
const WATCHES_MAX: usize = 256;

/// Selects among the pods that have not completed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PodQuery {
    /// The terms of a `labelSelector`.
    Labels(Vec<String>),
    Name(String),
    /// All pods, without their spec and annotations.
    Outlines,
}

/// Each watch with the time of its last use. It ends with its last receiver.
type Watches = BTreeMap<(NodeName, PodQuery), (Receiver<Collection<Pod>>, Instant)>;

#[derive(Default)]
pub(super) struct PodCache(Mutex<Watches>);

struct PodStore {
    pods: Sender<Collection<Pod>>,
    query: PodQuery,
}

/// Returns the pods, or the reason why the agent may not list them.
pub(super) async fn pods(
    client: Client<'_>,
    query: PodQuery,
    afresh: bool,
) -> Result<Result<Vec<Arc<Pod>>, String>, KubernetesError> {
    let mut pods = subscribe(client, query, afresh);
    let listed = pods.wait_for(|pods| pods.listed.is_some()).await;
    let listed = listed.map_err(std::io::Error::other)?;
    match listed.gap.clone() {
        None | Some(WatchGap::Polling) => Ok(Ok(listed.by_name.values().cloned().collect())),
        Some(WatchGap::Denied(why)) => Ok(Err(why)),
        Some(WatchGap::Failed(why)) => Err(KubernetesError::Unavailable(anyhow!(why))),
    }
}

/// With `afresh`, the pods are listed again unless their watch works.
pub(super) fn subscribe(
    client: Client<'_>,
    query: PodQuery,
    afresh: bool,
) -> Receiver<Collection<Pod>> {
    let key = (client.namespace.clone(), query.clone());
    let mut all = client.kubernetes.pods.0.lock();
    let known = all.remove(&key).map(|(pods, _)| pods);
    let known = known.filter(|pods| !afresh || pods.borrow().gap.is_none());
    if all.len() >= WATCHES_MAX {
        let oldest = all.values().map(|(_, used_at)| *used_at).min();
        all.retain(|_, (_, used_at)| Some(*used_at) != oldest);
    }
    let pods = known.unwrap_or_else(|| start(client, query));
    all.insert(key, (pods.clone(), Instant::now()));
    pods
}

pub(super) fn label_terms(labels: &BTreeMap<String, String>) -> Vec<String> {
    let terms = labels.iter().map(|(key, value)| format!("{key}={value}"));
    terms.collect()
}

fn start(client: Client<'_>, query: PodQuery) -> Receiver<Collection<Pod>> {
    let selector = match &query {
        PodQuery::Labels(terms) => format!("&labelSelector={}", encode(&terms.join(","))),
        PodQuery::Name(name) => encode(&format!(",metadata.name={name}")).to_string(),
        PodQuery::Outlines => String::new(),
    };
    let phases = encode("status.phase!=Succeeded,status.phase!=Failed");
    let text = format!("?fieldSelector={phases}{selector}&");
    let store = PodStore {
        pods: Sender::default(),
        query,
    };
    let pods = store.pods.subscribe();
    let (kubernetes, namespace) = (client.kubernetes.clone(), client.namespace.clone());
    client.kubernetes.executor.execute(async move {
        let client = Client {
            kubernetes: &kubernetes,
            namespace: &namespace,
        };
        let expire = async {
            loop {
                sleep(LINGER).await;
                let mut all = kubernetes.pods.0.lock();
                all.retain(|_, (_, used_at)| used_at.elapsed() < LINGER);
            }
        };
        tokio::select! {
            biased;
            () = store.pods.closed() => {}
            () = expire => {}
            () = watch::follow(client, &text, &store) => {}
        }
    });
    pods
}

impl Store<Pod> for PodStore {
    fn edit(&self, change: impl FnOnce(&mut Collection<Pod>) -> bool) {
        self.pods.send_if_modified(change);
    }

    fn reduce(&self, mut pod: Pod) -> Pod {
        if self.query == PodQuery::Outlines {
            (pod.spec, pod.metadata.annotations) = (PodSpec::default(), BTreeMap::new());
        }
        pod
    }
}

impl Watched for Pod {
    const GROUP: &str = "api/v1";
    const RESOURCE: &str = "pods";
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(20));
    const PLURAL: &str = "pods";
    const WITHOUT_RIGHT: &str = "with the verbs list and watch";

    fn name(&self) -> &str {
        &self.metadata.name
    }
}
