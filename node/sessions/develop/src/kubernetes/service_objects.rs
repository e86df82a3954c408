//! The fields of Services and EndpointSlices that decide names and ports.
//!
//! The addresses and the readiness of pods are left out, so that their frequent changes have no effect.

use std::collections::BTreeMap;

use mesh_proto::name::NodeName;
use serde::Deserialize;

use super::fields::Port;
use super::watch::Collection;

/// What the agent has read from each of its namespaces.
pub(super) type Namespaces = BTreeMap<NodeName, NamespaceObjects>;

#[derive(Default)]
pub(super) struct NamespaceObjects {
    pub(super) services: Collection<Service>,
    /// Only those of headless Services.
    pub(super) slices: Collection<EndpointSlice>,
    /// By the name of a headless Service without ports.
    pub(super) container_ports: BTreeMap<String, ContainerPorts>,
}

impl NamespaceObjects {
    /// Returns `None` during the first attempt to list the objects. The Services suffice for a success.
    pub(super) fn listed(&self) -> Option<Result<(), String>> {
        self.slices.listed.as_ref()?;
        self.services.listed.clone()
    }

    /// Returns the EndpointSlices by the name of their Service.
    pub(super) fn slices_by_service(&self) -> BTreeMap<&str, Vec<&EndpointSlice>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for slice in self.slices.by_name.values() {
            let service = slice.metadata.labels.service.as_str();
            all.entry(service).or_default().push(&**slice);
        }
        all
    }
}

/// The ports that the containers of one pod declare.
pub(super) struct ContainerPorts {
    pub(super) pod: String,
    pub(super) ports: Vec<Port>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct ObjectName {
    pub(super) name: String,
    pub(super) labels: Labels,
    pub(super) annotations: Annotations,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Annotations {
    /// The name or number of the port that has the name of the Service.
    #[serde(rename = "mesh/default-port")]
    pub(super) default_port: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Labels {
    #[serde(rename = "kubernetes.io/service-name")]
    pub(super) service: String,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) metadata: ObjectName,
    pub(super) spec: ServiceSpec,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    /// `None` for a headless Service, and empty for an external name.
    #[serde(rename = "clusterIP")]
    pub(super) cluster_ip: String,
    pub(super) publish_not_ready_addresses: bool,
    pub(super) external_name: String,
    pub(super) ports: Vec<Port>,
    pub(super) selector: BTreeMap<String, String>,
}

impl ServiceSpec {
    pub(super) fn is_headless(&self) -> bool {
        self.cluster_ip == "None"
    }
}

/// The server sends `null` for its empty lists.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct EndpointSlice {
    pub(super) metadata: ObjectName,
    ports: Option<Vec<Port>>,
    endpoints: Option<Vec<Endpoint>>,
}

impl EndpointSlice {
    pub(super) fn ports(&self) -> impl Iterator<Item = &Port> {
        self.ports.iter().flatten()
    }

    /// Returns the labels that precede the Service's name in the names of its pods.
    pub(super) fn hostnames(&self) -> impl Iterator<Item = &str> {
        let endpoints = self.endpoints.iter().flatten();
        endpoints.filter_map(|endpoint| endpoint.hostname.as_deref())
    }

    pub(super) fn pods(&self) -> impl Iterator<Item = &str> {
        let endpoints = self.endpoints.iter().flatten();
        endpoints
            .filter(|endpoint| endpoint.target_ref.kind == "Pod")
            .map(|endpoint| endpoint.target_ref.name.as_str())
    }
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Endpoint {
    hostname: Option<String>,
    target_ref: ObjectReference,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
struct ObjectReference {
    kind: String,
    name: String,
}
