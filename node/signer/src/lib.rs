//! The signer: the services of an agent that has the key of the cluster's authority. A program that embeds a proxy can
//! run its renewals there instead.
//!
//! | file | contents |
//! |---|---|
//! | `renew.rs` | `service:renew`, which renews certificates, enrols agents, and answers the requests of proxies |
//! | `limits.rs` | the rate limits of that service |
//! | `sso/` | `service:sso`, which issues certificates after a login at an OpenID Connect provider |
//!
//! It must not know how the agent serves other dials. The checks of a request's certificate are in
//! `certs/src/renewal/signing.rs`.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../fuzz/target_macro.rs"]
mod target_macro;

mod limits;
mod log_target;
mod renew;
mod sso;

use std::sync::Arc;

use mesh_agent::extension::{Extensions, ServiceErrors};
use mesh_config::{AgentSpec, RenewalSettings};
use mesh_io::clock::WallClock;
use mesh_link::denied;
use mesh_link::renewal::{LocalSigner, SignerHost};
use mesh_pool::PoolContext;
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use rustls_pki_types::CertificateDer;

use self::renew::{RenewService, Signer};
pub use self::sso::{CheckedProvider, check_provider as check_sso_provider};
use self::sso::{IgnoredSso, SsoEndpoint};

/// Adds the signer to an agent, if its config has the key of the authority. A reload cannot change that.
pub fn register(pool: &Arc<PoolContext>, extensions: &mut Extensions) {
    let Some(signer) = Signer::new(&pool.config().renewal) else {
        extensions.services.push(Arc::new(IgnoredSso(pool.clone())));
        return;
    };
    let agent = Arc::new(SignerContext {
        pool: pool.clone(),
        service_errors: extensions.service_errors.clone(),
    });
    let sso = SsoEndpoint {
        agent: agent.clone(),
        service: signer.sso.clone(),
    };
    let check_client = sso::check_client(agent.clone(), signer.sso.clone());
    extensions.tasks.push(Box::pin(check_client));
    let renew = RenewService { agent, signer };
    extensions.services.push(Arc::new(renew));
    extensions.services.push(Arc::new(sso));
}

/// Returns the signer for a proxy, if its program has passed the key of the authority.
pub fn for_proxy(settings: &RenewalSettings) -> Option<Arc<dyn LocalSigner>> {
    Some(Signer::new(settings)?)
}

/// What the signer uses of its agent.
#[derive(Debug)]
struct SignerContext {
    pool: Arc<PoolContext>,
    service_errors: Arc<ServiceErrors>,
}

impl SignerContext {
    fn config(&self) -> Arc<AgentSpec> {
        self.pool.config()
    }

    /// Sets the result of the health check of one of the signer's services.
    fn set_service_error(&self, service: &ServiceName, error: Option<&str>) {
        let has_changed = self.service_errors.now().get(service).map(String::as_str) != error;
        if has_changed {
            self.service_errors.edit(|errors| {
                match error {
                    Some(error) => errors.insert(service.clone(), error.to_owned()),
                    None => errors.remove(service),
                };
            });
        }
    }
}

impl SignerHost for SignerContext {
    fn clock(&self) -> &WallClock {
        &self.pool.clock
    }

    fn check_certificate(&self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        denied::check_certificate(&self.config(), certificate)
    }

    fn is_own(&self, principal: &Principal) -> bool {
        matches!(principal, Principal::Agent(name) if *name == self.pool.name)
    }
}
