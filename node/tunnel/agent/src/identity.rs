//! The agent's own certificate, its deny list, and the signer that issues the certificates of others.
//!
//! | file | contents |
//! |---|---|
//! | `renewal.rs` | renews the agent's certificate |
//! | `applicant.rs` | reaches the signer without a valid certificate |
//! | `denials.rs` | loads and saves the cluster's deny list |
//! | `signer/` | signs the certificates of others, also after single sign-on |

pub mod applicant;
pub(crate) mod denials;
pub(crate) mod renewal;
pub(crate) mod signer;

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_api::expiry::Lifetime;
use mesh_config::AgentSpec;
use mesh_develop::kubernetes::KubernetesState;
use mesh_io::live::Live;
use mesh_pool::PoolContext;
use mesh_proto::name::ServiceName;

use self::signer::Signer;

/// The state that the renewal and the signer share.
#[derive(Debug)]
pub(crate) struct IdentityContext {
    pub(crate) signer: Option<Arc<Signer>>,
    /// The errors of the signer's services, which check their own health.
    pub(crate) service_errors: Arc<Live<BTreeMap<ServiceName, String>>>,
    /// The validity of the certificate in the agent's files, while a renewed one is only in memory.
    pub(crate) outdated_files: Live<Option<Lifetime>>,
    pool: Arc<PoolContext>,
    /// Saves a renewed certificate and the deny list in the agent's Secret.
    kubernetes: Arc<KubernetesState>,
}

impl IdentityContext {
    pub(crate) fn new(pool: Arc<PoolContext>, kubernetes: Arc<KubernetesState>) -> Arc<Self> {
        let config = pool.config();
        Arc::new(Self {
            signer: Signer::new(&config.renewal),
            service_errors: Arc::new(Live::new(BTreeMap::new())),
            outdated_files: Live::new(None),
            pool,
            kubernetes,
        })
    }

    fn config(&self) -> Arc<AgentSpec> {
        self.pool.config()
    }

    /// Sets the result for one of the signer's services.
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
