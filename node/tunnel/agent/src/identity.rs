//! The agent's own certificate, and its copy of the deny list.
//!
//! | file | contents |
//! |---|---|
//! | `renewal.rs` | renews the agent's certificate |
//! | `applicant.rs` | reaches the signer without a valid certificate |
//! | `denials.rs` | loads and saves the cluster's deny list |

pub mod applicant;
pub(crate) mod denials;
pub(crate) mod renewal;

use std::sync::Arc;

use mesh_api::expiry::Lifetime;
use mesh_config::AgentSpec;
use mesh_io::live::Live;
use mesh_pool::PoolContext;

use crate::extension::SecretStore;

/// The state of the tasks that renew the certificate and save the deny list.
#[derive(Debug)]
pub(crate) struct IdentityContext {
    /// The validity of the certificate in the agent's files, while a renewed one is only in memory.
    pub(crate) outdated_files: Live<Option<Lifetime>>,
    pool: Arc<PoolContext>,
    /// Used instead of the files, if the config names a Secret.
    secret_store: Option<Box<dyn SecretStore>>,
}

impl IdentityContext {
    pub(crate) fn new(
        pool: Arc<PoolContext>,
        secret_store: Option<Box<dyn SecretStore>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            outdated_files: Live::new(None),
            pool,
            secret_store,
        })
    }

    fn config(&self) -> Arc<AgentSpec> {
        self.pool.config()
    }
}
