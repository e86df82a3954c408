//! The parts of TLS that the ingresses of one config share, so that each list of authorities is parsed once.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use certs::{Identity, Kind};
use mesh_config::secret::Digest;
use mesh_config::{Authorities, CommonConfig, IngressAuth, IngressConfig, Site};
use mesh_io::clock::WallClock;
use mesh_link::quic::identity;
use mesh_proto::actor::Actor;
use mesh_proto::name::Cluster;
use mesh_proto::site::SiteTable;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::time_provider::TimeProvider;
use rustls::{ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};

use super::IngressError;

/// The verifiers of clients, for all ingresses with TLS.
pub(super) struct ServerContext {
    pub(super) builder: ConfigBuilder<ServerConfig, WantsVerifier>,
    /// One for each distinct `client_ca` that has an authority.
    verifiers: BTreeMap<Digest, Arc<dyn ClientCertVerifier>>,
    cluster: Cluster,
    /// Verifies against the cluster's own authority, because another one can issue certificates
    /// with any name.
    pub(super) user_verifier: Arc<dyn ClientCertVerifier>,
    pub(super) time: Arc<dyn TimeProvider>,
}

impl ServerContext {
    /// Returns `None` if no ingress has TLS.
    pub(super) fn new(
        ingresses: &[IngressConfig],
        sites: &SiteTable<Site>,
        common: &CommonConfig,
        clock: &WallClock,
    ) -> Result<Option<Arc<Self>>, IngressError> {
        let failed = |ingress: &IngressConfig, why: String| IngressError::Tls {
            address: ingress.listen,
            why,
        };
        let with_tls = || ingresses.iter().filter(|ingress| ingress.has_tls());
        let Some(first) = with_tls().next() else {
            return Ok(None);
        };
        let time = clock.provider();
        let mut context = Self {
            builder: ServerConfig::builder_with_details(certs::provider(), time.clone())
                .with_safe_default_protocol_versions()
                .map_err(|error| failed(first, error.to_string()))?,
            verifiers: BTreeMap::new(),
            cluster: common.cluster.clone(),
            user_verifier: certs::client_verifier(&common.credentials)
                .map_err(|error| failed(first, error.to_string()))?,
            time,
        };
        for ingress in with_tls() {
            context
                .add_verifier(&ingress.auth)
                .map_err(|why| failed(ingress, why))?;
        }
        if let Some(ingress) = with_tls().find(|ingress| ingress.serves_sites()) {
            for auth in sites.iter().filter_map(|site| site.auth.as_ref()) {
                context
                    .add_verifier(auth)
                    .map_err(|why| failed(ingress, why))?;
            }
        }
        Ok(Some(Arc::new(context)))
    }

    /// Returns the verifier that requires a certificate from one of these authorities; `None` for an empty list.
    pub(super) fn verifier(
        &self,
        authorities: &Authorities,
    ) -> Option<&Arc<dyn ClientCertVerifier>> {
        self.verifiers.get(&authorities.digest())
    }

    /// Whether one of these authorities has issued the chain of a client, which must be valid now or at `earlier`.
    pub(super) fn verifies(
        &self,
        authorities: &Authorities,
        chain: &[CertificateDer<'_>],
        earlier: Option<UnixTime>,
    ) -> bool {
        self.verifier(authorities)
            .is_some_and(|verifier| self.is_valid(&**verifier, chain, earlier))
    }

    /// Distinguishes users of this cluster from other clients with a certificate of `client_ca`.
    pub(super) fn user(
        &self,
        chain: &[CertificateDer<'_>],
        earlier: Option<UnixTime>,
    ) -> Option<Actor> {
        let leaf = chain.first()?;
        let identity = Identity::from_certificate(leaf).ok()?;
        let is_user = identity.kind == Kind::User
            && identity.cluster == self.cluster
            && self.is_valid(&*self.user_verifier, chain, earlier);
        is_user.then(|| identity::user(identity.name, leaf))
    }

    fn is_valid(
        &self,
        verifier: &dyn ClientCertVerifier,
        chain: &[CertificateDer<'_>],
        earlier: Option<UnixTime>,
    ) -> bool {
        let mut times = earlier.into_iter().chain(self.time.current_time());
        chain.split_first().is_some_and(|(leaf, intermediates)| {
            times.any(|time| {
                verifier
                    .verify_client_cert(leaf, intermediates, time)
                    .is_ok()
            })
        })
    }

    fn add_verifier(&mut self, auth: &IngressAuth) -> Result<(), String> {
        if let IngressAuth::ClientCa(authorities) = auth
            && !authorities.certificates().is_empty()
            && !self.verifiers.contains_key(&authorities.digest())
        {
            let mut roots = RootCertStore::empty();
            for authority in authorities.certificates() {
                roots.add(authority.clone()).map_err(|error| {
                    format!("auth.client_ca has a certificate that cannot be used: {error}")
                })?;
            }
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(roots), certs::provider())
                    .build()
                    .map_err(|error| format!("auth.client_ca cannot be used: {error}"))?;
            self.verifiers.insert(authorities.digest(), verifier);
        }
        Ok(())
    }
}

impl fmt::Debug for ServerContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerContext")
            .field("client_cas", &self.verifiers.len())
            .finish_non_exhaustive()
    }
}
