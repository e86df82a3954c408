//! The proxy's part of `/api/v1/shared-config`.

use mesh_api::admin_api::SharedConfig;

use super::ProxyReporter;

impl ProxyReporter {
    pub fn shared_config(&self) -> SharedConfig {
        self.snapshots.describe()
    }

    /// Saves the copy of a follower in the state directory.
    pub async fn fetch_shared_config(&self, peer: &str) -> Result<(), String> {
        Box::pin(self.snapshots.save_copy_of(peer)).await
    }

    /// Declares the files with this digest the newest, on behalf of `who`.
    pub fn keep_shared_config(&self, digest: &str, who: &str) -> Result<(), String> {
        self.snapshots.keep(digest, who)
    }
}
