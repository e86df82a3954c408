//! What the proxy needs to know about the certificates that its [edge](crate::edge) orders by ACME.

use std::fmt::Debug;
use std::sync::Arc;

use mesh_api::admin_api::{AcmeOrder, Expiry, Problem, SiteTls, SiteTlsState};
use mesh_config::Site;
use mesh_io::changes::Watcher;
use mesh_io::net::BoxFuture;
use mesh_proto::grant::Policy;
use mesh_proto::name::NodeName;
use mesh_proto::wire::acme::{AcmeQuery, AcmeReport};
use mesh_proto::wire::members::CertificateWait;
use rustls::sign::CertifiedKey;

/// The certificates of sites that are ordered by ACME. Each `now` is in Unix seconds.
///
/// The TLS of the ingresses serves them, peers and shares query them, and the admin API reports them. The proxy starts
/// an order only through [`Self::retry`].
pub trait SiteCertificates: Debug + Send + Sync {
    /// Returns the certificate that clients receive for `name`.
    fn certificate(&self, name: &str) -> Option<Arc<CertifiedKey>>;

    /// Creates a certificate for all names that have none. Nodes need one to open their WebSockets, and do not verify it.
    fn placeholder(&self) -> anyhow::Result<CertifiedKey>;

    /// Answers a proxy of this cluster. Returns `None` without `proxy.share_acme_keys`.
    fn answer_peer<'a>(
        &'a self,
        peer: &'a NodeName,
        query: &'a AcmeQuery,
        now: &'a (dyn Fn() -> i64 + Sync),
    ) -> BoxFuture<'a, Option<AcmeReport>>;

    /// Returns why `name`, which gets its certificate on demand, has none yet. `site` publishes the share of `agent` there.
    fn share_wait(
        &self,
        name: &str,
        site: &Site,
        agent: &NodeName,
        policy: &Policy,
        now: i64,
    ) -> Option<CertificateWait>;

    /// Returns a watcher of the certificates, and of the results of orders.
    fn changes(&self) -> Watcher;

    /// Returns the problems with orders and with their files.
    fn problems(&self) -> Vec<Problem>;

    /// Returns whether ACME keeps the site with this name from working.
    fn state_of(&self, name: &str, now: i64) -> CertificateState;

    /// Describes the certificate of the site with this name. For a wildcard, it describes that of `host`, or else those
    /// of all its names.
    fn describe(&self, name: &str, host: Option<&str>, now: i64) -> SiteTls;

    /// Requests an order for each of `sites` or, if there are none, for each name whose certificate is missing or was
    /// not renewed. Returns a future for the results. The orders do not depend on that future.
    ///
    /// # Errors
    /// Returns a site that gets no certificate through ACME, and then requests nothing.
    fn retry(&self, sites: &[String], now: i64) -> Result<BoxFuture<'_, Vec<AcmeOrder>>, String>;
}

/// Whether ACME keeps a site from working.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CertificateState {
    /// Also for a site without ACME.
    #[default]
    Ok,
    NotRenewed,
    /// There is none yet, or it has expired.
    Missing,
}

/// Describes a certificate that is valid until `not_after`.
pub fn tls_with_expiry(not_after: i64, now: i64) -> SiteTls {
    let state = if now <= not_after {
        SiteTlsState::Valid
    } else {
        SiteTlsState::Expired
    };
    SiteTls {
        expiry: Some(Expiry::new(not_after, now)),
        ..tls_without_expiry(state)
    }
}

/// Describes the TLS of a site that has no single certificate.
pub fn tls_without_expiry(state: SiteTlsState) -> SiteTls {
    SiteTls {
        state,
        acme: false,
        on_demand: None,
        expiry: None,
        error: None,
        next_order: None,
    }
}
