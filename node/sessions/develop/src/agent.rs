//! Adds developer sessions and Kubernetes to an agent, by implementing the traits of [`mesh_agent::extension`].

mod split;

use std::io;
use std::path::Path;
use std::sync::Arc;

use certs::Renewed;
use mesh_agent::extension::{Accepted, Extensions, SecretStore, Service, StreamServer};
use mesh_config::{MountedSecret, StateFile};
use mesh_io::net::BoxFuture;
use mesh_link::denied::Denials;
use mesh_link::quic::TunnelStream;
use mesh_pool::PoolContext;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::{Dial, Refused};
use tokio::sync::SemaphorePermit;

use self::split::SessionInterceptor;
use crate::kubernetes::{self, KubernetesState};
use crate::remedy::Installer;
use crate::{DevelopContext, workload};

/// Adds developer sessions and Kubernetes to an agent. They stay idle until its config, or a reload, enables them.
pub fn register(pool: &PoolContext, extensions: &mut Extensions) {
    let develop = DevelopContext::new(pool, extensions.discovered.clone());

    let services = &mut extensions.services;
    services.push(Arc::new(KubernetesApi(develop.clone())));
    services.push(Arc::new(WorkloadApi(develop.clone())));

    let tasks = &mut extensions.tasks;
    tasks.push(Box::pin(kubernetes::run(develop.kubernetes.clone())));
    tasks.push(Box::pin(kubernetes::taps::supervise(develop.clone())));
    tasks.push(Box::pin(workload::supervise_volumes(develop.clone())));
    tasks.push(Box::pin(workload::supervise_intercepts(develop.clone())));

    extensions.allow_list = Installer::of_agent().allow_list();
    extensions.secret_store = Some(Box::new(KubernetesSecrets(develop.kubernetes.clone())));
    extensions.interceptor = Some(Box::new(SessionInterceptor(develop)));
}

/// The service that forwards a user's requests to the Kubernetes API server.
#[derive(Debug)]
struct KubernetesApi(Arc<DevelopContext>);

impl Service for KubernetesApi {
    fn offers(&self, target: &Target) -> bool {
        kubernetes::access::is_target(&self.0, target)
    }

    fn accept(&self, _: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        Ok(Some(Accepted::Stream(self, None)))
    }

    fn checks_deny_list(&self) -> bool {
        true
    }
}

impl StreamServer for KubernetesApi {
    fn serve<'a>(
        &'a self,
        dial: &Dial,
        connection: &ProxyConnectionHandle,
        stream: TunnelStream,
        _: Option<SemaphorePermit<'a>>,
    ) -> BoxFuture<'a, ()> {
        // Once this completes, the stream closes as soon as it is idle, and its client opens another one.
        let leaving = connection.idle_end().cancelled_owned();
        let served = kubernetes::access::serve(self.0.clone(), dial.actor(), stream, leaving);
        Box::pin(served)
    }
}

/// The API for developer sessions.
#[derive(Debug)]
struct WorkloadApi(Arc<DevelopContext>);

impl Service for WorkloadApi {
    fn offers(&self, target: &Target) -> bool {
        workload::is_target(&self.0, target)
    }

    fn accept(&self, _: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        let permit = self.0.workload_streams.try_acquire().map_err(|_| {
            let why = "the agent serves too many developer sessions; try again later";
            Refused::new(Reason::Overloaded, why)
        })?;
        Ok(Some(Accepted::Stream(self, Some(permit))))
    }

    fn checks_deny_list(&self) -> bool {
        true
    }
}

impl StreamServer for WorkloadApi {
    fn serve<'a>(
        &'a self,
        dial: &Dial,
        connection: &ProxyConnectionHandle,
        stream: TunnelStream,
        permit: Option<SemaphorePermit<'a>>,
    ) -> BoxFuture<'a, ()> {
        let user = dial.principal.clone();
        let idle_end = connection.idle_end();
        let served = workload::serve(self.0.clone(), user, stream, permit, idle_end);
        Box::pin(served)
    }
}

/// Writes to the agent's Secret through the Kubernetes API.
#[derive(Debug)]
struct KubernetesSecrets(Arc<KubernetesState>);

impl SecretStore for KubernetesSecrets {
    fn save_certificate<'a>(
        &'a self,
        secret: &'a MountedSecret,
        file: &'a StateFile,
        renewed: &'a Renewed,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(kubernetes::save_in_secret(&self.0, secret, file, renewed))
    }

    fn save_denials<'a>(
        &'a self,
        secret: &'a MountedSecret,
        mounted: &'a Path,
        denials: &'a Arc<Denials>,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(kubernetes::save_denials(&self.0, secret, mounted, denials))
    }
}
