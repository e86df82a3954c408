//! The boundary between the proxy and its HTTP edge, which serves the ingresses `http` and `sites` and orders their
//! certificates. `mesh-edge` implements the edge, and uses nothing of the proxy except this module.
//!
//! | direction | through |
//! |---|---|
//! | the proxy calls the edge | [`Edge`] and [`SiteCertificates`] |
//! | the edge dials | [`EdgeDialer`] |
//! | the edge finds agents and peers, for ACME | [`ClusterView`] |
//! | the edge serves a connection | [`ServeConnection`], with the [`Ingress`] that has accepted it |
//!
//! The proxy binds the ports, accepts and limits the connections, and has the TLS settings, as for all other kinds of
//! ingress. The calls through [`Edge`] happen for each config, and never for a connection or a request.

mod cluster;

use std::fmt::Debug;
use std::sync::Arc;

use mesh_config::{Authorities, IngressConfig, KeyPin, ProxySpec, TargetTlsName};
use mesh_io::net::BoxFuture;
use mesh_proto::actor::Actor;
use mesh_proto::diagnosis::Diagnosis;
use tokio::time::Instant;
use tokio_rustls::client::TlsStream;

pub use self::cluster::ClusterView;
// The log.
pub use crate::access_log::logins::{LoginLog, RefusedLogin, Secret};
pub use crate::access_log::{FullName, OpenLine, OpenLines};
// The state of the proxy.
pub use crate::context::environment::Environment;
pub use crate::context::lifecycle::{Lifecycle, Phase};
pub use crate::context::metrics::outcomes::{Outcome, OutcomeCounters};
pub use crate::context::metrics::request_times::{LatestTimes, RequestTimes};
pub use crate::context::metrics::traffic::{INTERVAL as TRAFFIC_INTERVAL, TrafficLedger};
pub use crate::context::metrics::{ProxyMetrics, RequestEnd};
pub use crate::context::rate::{Limiter, limiter};
pub use crate::context::settings::ProxySettings;
pub use crate::context::settings::access_changes::AccessChanges;
pub use crate::context::source::source_of;
pub use crate::directory::peer_links::PeerLink;
// An ingress and its connections.
pub use crate::ingress::bandwidth::BandwidthLimit;
pub use crate::ingress::capacity::{ConnectionPermit, ConnectionSlots, IngressFull};
pub use crate::ingress::certificates::server_name;
pub use crate::ingress::revocation::{AdmittedClient, CurrentStream, describe_refusal};
pub use crate::ingress::running::{ConfigEntry, PreparedIngress};
pub use crate::ingress::tls::{
    Acceptor, ClientTls, HANDSHAKE_TIMEOUT, ONLY_USERS, has_client_left,
};
pub use crate::ingress::visitors::{Place, Usage};
pub use crate::ingress::{Ingress, IngressContext, IngressError, IngressSettings, ServeConnection};
// The WebSockets of nodes, which can share a port with sites.
pub use crate::listen::websocket::{AcceptedRequest, WebSocketServer, is_from_node};
// Dials and their streams.
pub use crate::router::signer::SignerError;
pub use crate::router::stream::Stream;
pub use crate::router::stream::open::{OpenStream, client_name};
pub use crate::router::{
    Attempt, Attempts, DialEntry, DialRequest, DialVersion, EdgeDialer, FailedDial, LoadGuard,
    Readmission, StreamRoute, StreamWaits,
};
pub use crate::site_certificates::{
    CertificateState, SiteCertificates, tls_with_expiry, tls_without_expiry,
};

/// The threads on which connections run.
pub mod shards {
    pub use crate::ingress::shards::{PerShard, Shards, in_connection, pin_to_home, set_home};
}

/// Forwards a connection as a `tcp` ingress does, for sites with TLS passthrough.
pub mod tcp {
    pub use crate::ingress::tcp::{admits, forward_to};
}

/// Creates the edge of a starting proxy. It must start no task, because the start can still fail.
pub type CreateEdge = fn(EdgeContext) -> Arc<dyn Edge>;

/// Prepares an ingress of the kind `http` or `sites` with [`ConfigEntry::prepare`].
pub type PrepareIngress<'a> =
    Box<dyn FnMut(&ConfigEntry<'_>) -> Result<PreparedIngress, IngressError> + 'a>;

/// The HTTP edge of one proxy.
///
/// At the start and at each reload, the proxy calls [`Self::preparer`] and, if all ingresses can start,
/// [`Self::configure`]. It spawns [`Self::run`] once, after the first config.
pub trait Edge: Debug + Send + Sync {
    /// Returns the certificates that the edge orders.
    fn certificates(&self) -> Arc<dyn SiteCertificates>;

    /// Returns a function for the ingresses of one config, which can share work among them.
    fn preparer(&self) -> PrepareIngress<'_>;

    /// Applies an accepted config. Each of its ingresses comes with the principal of its anonymous visitors.
    fn configure(&self, ingresses: &[(&IngressConfig, &Actor)], config: &ProxySpec);

    /// Does the work that belongs to no ingress, until the proxy drains.
    fn run(&self) -> BoxFuture<'static, ()>;

    /// Dials an `https` target and verifies it as an ingress would, for `mesh explain`. Sends no request.
    fn probe_tls<'a>(&'a self, probe: TlsProbe<'a>)
    -> BoxFuture<'a, Result<TlsProbed, FailedDial>>;
}

/// The parts of the proxy that the edge uses outside of its ingresses.
#[derive(Debug)]
pub struct EdgeContext {
    pub env: Arc<Environment>,
    pub settings: Arc<ProxySettings>,
    pub lifecycle: Arc<Lifecycle>,
    pub cluster: ClusterView,
    pub dialer: EdgeDialer,
}

/// A test of the TLS handshake with the target of a site.
#[derive(Debug)]
pub struct TlsProbe<'a> {
    pub request: &'a DialRequest,
    /// The authorities of the ingress; `None` for those of the system.
    pub upstream_ca: Option<&'a Authorities>,
    pub name: &'a TargetTlsName,
    /// Replaces the checks of certificates.
    pub pins: Option<&'a [KeyPin]>,
    pub until: Instant,
}

/// The result of a [`TlsProbe`] that has reached its target.
pub enum TlsProbed {
    /// The handshake has succeeded with one of the target's names.
    Verified(Box<TlsStream<Stream>>),
    Failed(TlsFailure),
}

/// Why the handshakes with a target have failed.
#[derive(Debug)]
pub struct TlsFailure {
    pub diagnosis: Diagnosis,
    /// Whether the target's certificate was rejected, so that a pin could help.
    pub is_about_certificate: bool,
    /// The key of the target, if pins have rejected it.
    pub presented: Option<KeyPin>,
}
