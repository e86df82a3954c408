//! The parts of a node that the handlers of the admin API read and control.

use std::sync::Arc;

use axum::extract::State;
use mesh_io::live::Live;
use mesh_log::Log;
use prometheus::Registry;
use utoipa_axum::router::UtoipaMethodRouter;

use super::Node;
use super::drain::DrainControl;
use super::error::{ApiResult, not_found};
use super::rights::Access;
use crate::reload::LiveChangeCheck;

/// Extracts the state in a handler.
pub(super) type Api = State<Arc<ApiState>>;

/// Handlers, each with the permission that its callers need.
pub(super) type Endpoints = Vec<(Access, UtoipaMethodRouter<Arc<ApiState>>)>;

/// The state that all handlers share.
#[derive(Debug)]
pub(crate) struct ApiState {
    pub(crate) node: Node,
    pub(crate) drain: DrainControl,
    /// The log of the process; `None` if the node does not control it.
    pub(crate) log: Option<Log>,
    pub(crate) registry: Registry,
    /// The config, without secrets.
    pub(crate) config_text: Arc<Live<String>>,
    pub(crate) change_check: LiveChangeCheck,
}

impl ApiState {
    pub(super) fn proxy(&self) -> ApiResult<&mesh_proxy::ProxyReporter> {
        match &self.node {
            Node::Proxy(proxy) => Ok(proxy),
            Node::Agent(_) => Err(not_found(
                "this node is an agent: send the request to a proxy",
            )),
        }
    }
}
