//! The services that an agent offers without a `[[service]]`, because an extension has found them.

use std::collections::BTreeSet;

use mesh_config::{AgentSpec, ServiceConfig};
use mesh_io::live::Live;
use mesh_proto::name::ServiceName;
use mesh_proto::target::IpProtocol;

/// The ports that the agent currently offers beside those of its config.
pub type DiscoveredPorts = Live<Vec<DiscoveredPort>>;

/// One port of a discovered *host*, such as a Service of Kubernetes.
#[derive(Debug)]
pub struct DiscoveredPort {
    pub config: ServiceConfig,
    /// A second name: `HOST-PORT` for the only port of a host, and `HOST` for the default among several.
    pub alias: Option<ServiceName>,
    /// The name of the host, if its ports have names of their own.
    pub host: Option<ServiceName>,
}

impl DiscoveredPort {
    /// Returns the service under `name`, if that is its name or its alias.
    pub(super) fn named(&self, name: &ServiceName) -> Option<ServiceConfig> {
        (self.config.name == *name || self.alias.as_ref() == Some(name)).then(|| ServiceConfig {
            name: name.clone(),
            ..self.config.clone()
        })
    }

    /// Returns the service under the name of its host, if it is the default among several TCP ports.
    pub(crate) fn as_default(&self) -> Option<ServiceConfig> {
        if self.host.is_none() || self.config.protocol.ip_protocol() != IpProtocol::Tcp {
            return None;
        }
        self.named(self.alias.as_ref()?)
    }
}

/// Returns the services of the config, and then the discovered ones whose names the config does not use.
pub fn all_services(config: &AgentSpec, discovered: &[DiscoveredPort]) -> Vec<ServiceConfig> {
    let own: BTreeSet<_> = config.services.iter().map(|own| &own.name).collect();
    let discovered = discovered
        .iter()
        .map(|port| &port.config)
        .filter(|found| !own.contains(&found.name));
    config.services.iter().chain(discovered).cloned().collect()
}

/// Returns the remedy for a dial of `name`, if that is a host whose ports have names of their own.
pub fn port_choices(discovered: &[DiscoveredPort], name: &ServiceName) -> Option<String> {
    let names: Vec<_> = discovered
        .iter()
        .filter(|port| port.host.as_ref() == Some(name))
        .map(|port| port.config.name.as_str())
        .collect();
    let names = names.join(", ");
    (!names.is_empty()).then(|| {
        format!("name one of {names}, or set the annotation mesh/default-port of the Service")
    })
}
