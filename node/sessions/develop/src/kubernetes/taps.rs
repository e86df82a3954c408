//! Puts taps into the pods of the Services that sessions intercept.
//!
//! | file | subject |
//! |---|---|
//! | `pod.rs` | who may intercept a pod, and the plan for its tap |
//! | `service.rs` | follows the pods of one Service |
//! | `channel.rs` | the agent's end of the channel to one tap |
//! | `coverage.rs` | what a session learns about the pods |
//!
//! An intercept continues if its Service gains a port, or is deleted and created again. An intercept of `NAME` follows
//! the default port, and keeps its port while there is no default.

mod channel;
mod coverage;
mod pod;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{NameOrAny, SessionsConfig, WorkloadConfig};
use mesh_io::tasks::Tasks;
use mesh_proto::name::{NodeName, ServiceName};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

pub(crate) use self::coverage::{Coverage, TapRefusal};
pub(crate) use self::service::TappedService;
use super::fields::PortReference;
use crate::DevelopContext;

/// How long the channels of a Service outlast its last intercept, for open requests and the next session.
/// A tap keeps its connections meanwhile, because a caller's pool may never return to it.
const LINGER: Duration = Duration::from_secs(120);

/// The interval at which that is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One port of a Service that has a selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TapTarget {
    /// That of the agent's service, as the intercept has it.
    pub(super) name: ServiceName,
    /// A port can have the names `NAME` and `NAME-PORT`.
    pub(super) other_name: Option<ServiceName>,
    pub(super) namespace: NodeName,
    /// That of the Service.
    pub(super) service: String,
    pub(super) selector: BTreeMap<String, String>,
    /// The number or the name of the pods' port.
    pub(super) port: PortReference,
    pub(super) is_http: bool,
    /// Whether the Service also sends connections to pods that are not ready.
    pub(super) uses_unready_pods: bool,
}

impl TapTarget {
    /// Returns the target of a service that the agent has found, if it has taps.
    pub(crate) fn find(agent: &DevelopContext, name: &ServiceName) -> Option<Self> {
        agent.config().sessions.kubernetes.tap_image.as_ref()?;
        let services = agent.kubernetes.services.now();
        let find = |name: &ServiceName| {
            services
                .iter()
                .find(|found| !found.in_sessions.is_udp && found.is_named(name))
        };
        let found = find(name).or_else(|| {
            let earlier = agent.kubernetes.taps.get(name)?.other_name.lock().clone()?;
            // An intercept of `NAME` stays at its port when the Service gains another one.
            find(&earlier).filter(|it| it.in_sessions.same_host_as.as_ref() == Some(name))
        })?;
        let mut names = found.alias.iter().chain([&found.config.name]);
        Some(Self {
            name: name.clone(),
            other_name: names.find(|other| *other != name).cloned(),
            ..found.tap.clone()?
        })
    }

    /// Returns whether `workload.intercept` covers the Service. That is a right for the workload's own pods alone.
    /// Two stars leave out the Services that a table of their namespace has in its `name` or `intercept`.
    pub(crate) fn is_listed_in(&self, sessions: &SessionsConfig, table: &WorkloadConfig) -> bool {
        let is_named = |name: &ServiceName| {
            *name == self.name
                || Some(name) == self.other_name.as_ref()
                || name.as_str() == self.service
        };
        let names = |table: &WorkloadConfig| {
            table
                .intercept
                .iter()
                .filter_map(NameOrAny::name)
                .any(is_named)
        };
        let has_own_table = sessions.workloads.iter().any(|other| {
            other.name.name().is_some_and(|workload| {
                let namespace = workload
                    .namespace
                    .as_ref()
                    .or(sessions.kubernetes.namespaces.first());
                namespace == Some(&self.namespace)
                    && (workload.service_name().is_ok_and(|name| is_named(&name)) || names(other))
            })
        });
        names(table)
            || (table.intercept.contains(&NameOrAny::Any)
                && (table.name != NameOrAny::Any || !has_own_table))
    }
}

/// Each with the time of its last use.
type UsedServices = BTreeMap<ServiceName, (Arc<TappedService>, Instant)>;

/// The Services whose pods an agent follows.
#[derive(Default)]
pub(crate) struct Taps {
    services: Mutex<UsedServices>,
    added: Notify,
}

impl Taps {
    /// Follows the pods of a Service from now on.
    pub(crate) fn follow(&self, name: &ServiceName) -> Arc<TappedService> {
        let mut services = self.services.lock();
        let (service, used_at) = services.entry(name.clone()).or_insert_with(|| {
            self.added.notify_one();
            (Arc::default(), Instant::now())
        });
        *used_at = Instant::now();
        service.clone()
    }

    pub(crate) fn get(&self, name: &ServiceName) -> Option<Arc<TappedService>> {
        let services = self.services.lock();
        services.get(name).map(|(service, _)| service.clone())
    }

    /// Removes the Services that have had no intercept for [`LINGER`], and returns the others.
    fn in_use(&self, is_intercepted: impl Fn(&ServiceName) -> bool) -> UsedServices {
        let mut services = self.services.lock();
        services.retain(|name, (_, used_at)| {
            if is_intercepted(name) {
                *used_at = Instant::now();
            }
            used_at.elapsed() < LINGER
        });
        services.clone()
    }
}

/// Runs a task for each Service that is in use. Never completes.
pub(crate) async fn supervise(agent: Arc<DevelopContext>) {
    let taps = &agent.kubernetes.taps;
    let mut tasks = BTreeMap::new();
    loop {
        let services = taps.in_use(|name| agent.intercepts.is_intercepted(name));
        tasks.retain(|name, _| services.contains_key(name));
        for (name, (service, _)) in services {
            tasks.entry(name.clone()).or_insert_with(|| {
                let mut task = Tasks::new("taps of a Service");
                task.spawn(service.run(agent.clone(), name));
                task
            });
        }
        tokio::select! {
            biased;
            () = taps.added.notified() => {}
            () = sleep(CHECK_INTERVAL), if !tasks.is_empty() => {}
        }
    }
}
