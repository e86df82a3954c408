//! The HTTP edge of a proxy: the ingresses `http` and `sites`, their logins, and their certificates from ACME.
//!
//! The proxy accepts the connections, and opens the streams to targets. This crate does everything between the two. It
//! uses only [`mesh_proxy::edge`], and `mesh-app` passes [`create`] to the proxy.
//!
//! | file | subject |
//! |---|---|
//! | `sites.rs` | a connection at a `sites` ingress: TLS by server name, or passthrough |
//! | `http.rs` | requests and responses, `forward_auth`, single sign-on, and the connections to targets |
//! | `acme.rs` | orders the certificates of sites, and shares them with peers |
//! | `auth.rs` | tokens, also as passwords and in cookies |
//! | `readmission.rs` | checks open requests against the sites of a new config |
//! | `client_hello.rs` | reads the server name of a TLS connection |
//! | `client_rates.rs` | `client_requests_per_second` |
//! | `client_configs.rs` | the TLS configs for targets, login services and ACME authorities |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../fuzz/target_macro.rs"]
mod target_macro;

mod acme;
mod auth;
mod client_configs;
mod client_hello;
mod client_rates;
mod http;
mod log_target;
mod readmission;
mod sites;

use std::sync::{Arc, OnceLock};

use mesh_config::{IngressConfig, IngressProtocol, ProxySpec};
use mesh_io::net::BoxFuture;
use mesh_io::slots::Slots;
use mesh_proto::actor::Actor;
use mesh_proxy::edge::{
    Edge, EdgeContext, EdgeDialer, FailedDial, IngressError, PrepareIngress, SiteCertificates,
    TlsProbe, TlsProbed,
};
use rustls::ClientConfig;

use self::acme::{Acme, AcmeContext};
use self::client_configs::TargetConfigs;
use self::client_rates::ClientRates;
use self::http::target_tls;

/// Creates the edge of a starting proxy.
#[must_use]
pub fn create(proxy: EdgeContext) -> Arc<dyn Edge> {
    let acme = Arc::new(Acme::new());
    Arc::new(HttpEdge {
        state: Arc::new(EdgeState {
            acme: acme.clone(),
            client_rates: ClientRates::default(),
            site_requests: Slots::default(),
        }),
        orders: Arc::new(AcmeContext {
            env: proxy.env,
            settings: proxy.settings,
            lifecycle: proxy.lifecycle,
            cluster: proxy.cluster,
            acme,
        }),
        dialer: proxy.dialer,
        system_tls: OnceLock::new(),
    })
}

#[derive(Debug)]
struct HttpEdge {
    state: Arc<EdgeState>,
    orders: Arc<AcmeContext>,
    dialer: EdgeDialer,
    /// The TLS config for targets of the ingresses without `upstream_ca`.
    system_tls: OnceLock<Arc<ClientConfig>>,
}

/// What all ingresses of the edge share. It outlasts reloads.
#[derive(Debug)]
struct EdgeState {
    acme: Arc<Acme>,
    client_rates: ClientRates,
    /// The requests of the sites with `requests_max`.
    site_requests: Slots,
}

impl HttpEdge {
    fn target_configs(&self) -> TargetConfigs<'_> {
        TargetConfigs::new(&self.system_tls, &self.orders.env.clock)
    }
}

impl Edge for HttpEdge {
    fn certificates(&self) -> Arc<dyn SiteCertificates> {
        self.state.acme.clone()
    }

    fn preparer(&self) -> PrepareIngress<'_> {
        let mut target_configs = self.target_configs();
        Box::new(move |entry| {
            let address = entry.config.listen;
            let target_tls = target_configs
                .get(entry.config.kind_keys.upstream_ca.as_ref())
                .map_err(|why| IngressError::Tls { address, why })?;
            let edge = self.state.clone();
            if matches!(entry.config.protocol, IngressProtocol::Sites { .. }) {
                entry.prepare(Some(target_tls), |ingress| {
                    sites::Server::new(ingress, edge)
                })
            } else {
                entry.prepare(Some(target_tls), |ingress| http::Server::new(ingress, edge))
            }
        })
    }

    fn configure(&self, ingresses: &[(&IngressConfig, &Actor)], config: &ProxySpec) {
        self.state.acme.configure(ingresses.iter().copied(), config);
    }

    fn run(&self) -> BoxFuture<'static, ()> {
        Box::pin(acme::run(self.orders.clone()))
    }

    fn probe_tls<'a>(
        &'a self,
        probe: TlsProbe<'a>,
    ) -> BoxFuture<'a, Result<TlsProbed, FailedDial>> {
        Box::pin(target_tls::probe(
            &self.dialer,
            self.target_configs(),
            probe,
        ))
    }
}
