//! An intercept as the developer requests it, and as the session reports it.

use anyhow::{Context as _, Result};
use mesh_proto::intercept::{HeaderMatch, PathPrefix, exposed_name};
use mesh_proto::name::{NodeName, ServiceName};
use serde::{Deserialize, Serialize};

use crate::workload::Workload;

/// A requested intercept, or exposed port.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct InterceptSpec {
    /// By default, the name of the workload.
    pub(crate) service: Option<ServiceName>,
    /// By default, the port on which the original listens.
    pub(crate) port: Option<u16>,
    pub(crate) header: Option<HeaderMatch>,
    pub(crate) path: Option<PathPrefix>,
    pub(crate) all: bool,
    pub(crate) copy: bool,
    pub(crate) expose: bool,
    /// A process with which the intercept ends.
    pub(crate) owner_pid: Option<u32>,
}

impl InterceptSpec {
    /// Returns the service that callers address.
    pub(super) fn service(&self, workload: &ServiceName, user: &NodeName) -> Result<ServiceName> {
        if self.expose {
            return exposed_name(workload, user)
                .context("cannot name the exposed service after the workload and the user");
        }
        Ok(self.service.as_ref().unwrap_or(workload).clone())
    }

    pub(crate) fn local_port(&self, workload: &Workload) -> Option<u16> {
        self.port.or_else(|| {
            let name = self.service.as_ref()?;
            workload
                .services
                .iter()
                .find(|service| service.name == *name)?
                .address_port
        })
    }
}

/// An intercept or exposed port of this session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct InterceptInfo {
    pub(crate) serial: u32,
    pub(crate) service: ServiceName,
    pub(crate) port: u16,
    /// Only the name, because the value may be a secret.
    pub(crate) header: Option<String>,
    pub(crate) path: Option<PathPrefix>,
    pub(crate) all: bool,
    pub(crate) copy: bool,
    pub(crate) expose: bool,
    /// The agents at which it is in effect.
    pub(crate) agents: Vec<String>,
    /// The number of connections to the service that it does not apply to yet.
    pub(crate) earlier_connections: u64,
}
