//! Gives this machine the services, names and files of the workload.

use anyhow::{Context as _, Result, bail};
use mesh_api::kube::domain_of;
use mesh_api::workload::Workload;

use super::Session;
use crate::control::SessionState;
use crate::hosts::{self, HostsFile, OtherEntries};
use crate::isolation::Isolation;
use crate::kube_api::KubeApi;
use crate::network::{self, SessionNetwork};
use crate::services::{avoid_dns_for_udp, hosts_entries};
use crate::{empty_dirs, service_links};

impl Session {
    pub(super) async fn start_kube_api(&mut self) -> Result<()> {
        let (mode, ports) = (self.isolation.mode(), self.own_ports());
        let (directory, rejected) = (&self.directory.path, self.services.rejected.clone());
        let domain = domain_of(
            self.state
                .workload
                .search_domains
                .iter()
                .map(String::as_str),
        );
        let kube_api = KubeApi::start(&self.api, domain, mode, directory, &ports, rejected).await?;
        kube_api.add_to(&mut self.state.workload);
        self.files.own.clone_from(&kube_api.files);
        self.kube_api = Some(kube_api);
        Ok(())
    }

    pub(super) async fn update_services(&mut self) -> Result<()> {
        self.update_names().await?;
        let mut expected = self.own_ports();
        let SessionState { info, workload, .. } = &mut self.state;
        expected.extend(&self.local_ports);
        expected.extend(
            info.routing
                .iter()
                .flat_map(|routing| &routing.sidecar_ports),
        );
        info.warnings.extend(network::variables::warnings(
            workload,
            &expected,
            info.routing.is_some(),
        ));
        Ok(())
    }

    /// Returns the ports on which the developer's program may listen in place of the workload.
    fn own_ports(&self) -> Vec<u16> {
        let services = self.state.workload.services.iter();
        let own = services.filter(|service| {
            service
                .alias
                .iter()
                .chain([&service.name])
                .any(|it| it.as_str() == self.workload.name)
        });
        own.filter_map(|service| service.address_port)
            .chain(self.services.reserved_ports.iter().copied())
            .collect()
    }

    async fn update_names(&mut self) -> Result<()> {
        let own_ports = self.own_ports();
        let SessionState { info, workload, .. } = &mut self.state;
        let id = &self.directory.id;
        let origin = format!("{} {}", info.agent, info.certificate);
        let of_api = String::from_iter(self.kube_api.iter().map(|it| it.hosts_entries(&origin)));
        let mut update = async || {
            let hosts = OtherEntries::read(id, &origin, info.isolation);
            (info.services, info.warnings) = self.services.update(workload, hosts).await?;
            anyhow::Ok(hosts_entries(&info.services, &origin) + of_api.as_str())
        };
        match &mut self.isolation {
            Isolation::PendingNamespace => bail!("the session has not started"),
            Isolation::Namespace(namespaces) => {
                let entries = update().await?;
                let network = self
                    .network
                    .as_ref()
                    .context("the session has not started")?;
                let (redirects, routing) =
                    network.update(workload, &info.services, &own_ports).await;
                let entries = entries + network.set_pod_names(workload).as_str();
                namespaces
                    .set_network(redirects, entries, workload.search_domains.clone())
                    .await?;
                network.applied(info.routing.insert(routing));
                info.warnings.extend(network.syn_warning.clone());
                Ok(())
            }
            // Both lock first, so that two sessions do not choose the same addresses.
            Isolation::Host(names) => {
                names.lock(id).await?;
                match update().await {
                    Ok(_) => names.set_services(&info.services, &origin).await,
                    Err(error) => names.unlock().await.and(Err(error)),
                }
            }
            Isolation::Container => {
                let file = HostsFile::lock().await.context("cannot lock /etc/hosts")?;
                let entries = update().await?;
                file.set_block(id, &entries)
                    .context("cannot change /etc/hosts")
            }
        }
    }

    pub(super) async fn update_files(&mut self) -> Result<()> {
        let SessionState { info, workload, .. } = &mut self.state;
        let outcome = Box::pin(
            self.files
                .update(workload, &mut self.isolation, &self.directory),
        )
        .await;
        self.files.describe(info);
        outcome
    }

    /// Adapts the services and variables to the network of the session.
    pub(super) fn adapted(&self, mut workload: Workload) -> Workload {
        empty_dirs::accept(&mut workload);
        hosts::accept_pod_names(&mut workload, self.isolation.mode());
        avoid_dns_for_udp(&mut workload);
        let is_remote = self.network.as_ref().map(SessionNetwork::remote_addresses);
        service_links::use_names(&mut workload, |ip| {
            is_remote.as_ref().is_some_and(|is_remote| is_remote(ip))
        });
        if let Some(kube_api) = &self.kube_api {
            kube_api.add_to(&mut workload);
        }
        workload
    }
}
