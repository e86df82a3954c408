//! Where an agent saves the cluster's deny list: in its Kubernetes Secret, or in its state directory.

use std::sync::Arc;

use mesh_config::CredentialFiles;
use mesh_link::denied::FILE_NAME;

use super::IdentityContext;

/// Loads the list, and saves it after each change.
pub(crate) async fn persist(context: Arc<IdentityContext>) {
    let denials = &context.pool.denials;
    let settings = context.config().renewal.clone();
    let state_file = match settings.files {
        Some(CredentialFiles::State(file)) => Some(file),
        Some(CredentialFiles::Join(_) | CredentialFiles::Separate { .. }) | None => {
            settings.fallback
        }
    };
    let default_dir = settings.default_state.map(|directory| directory.path);

    if let Some(file) = state_file
        && let Some(secret) = file.secret
        && let Some(store) = &context.secret_store
    {
        let mounted = file.path.with_file_name(FILE_NAME);
        denials.load_in_time(&mounted).await;
        let write = || store.save_denials(&secret, &mounted, denials);
        denials.save_with(&mounted, write).await;
    } else if let Some(directory) = settings.state_dir.or(default_dir) {
        let path = directory.join(FILE_NAME);
        denials.load_in_time(&path).await;
        denials.clone().save_to(path).await;
    } else {
        denials.load(None);
    }
}
