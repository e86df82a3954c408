//! Starts the command that serves a volume in its pod.

use std::sync::Arc;

use mesh_api::tap::{FILES, WRITABLE_FILES};
use mesh_proto::name::NodeName;

use super::KubernetesState;
use super::client::Client;
use super::ephemeral::{self, Wanted};
use super::exec::Exec;
use super::pod::VolumePod;

/// The reason why the command has not started.
pub(crate) enum FilesError {
    /// Another attempt may succeed.
    Unavailable(String),
    Refused(String),
}

/// Without `may_write`, the container has all volumes read-only.
pub(crate) async fn exec_files(
    kubernetes: &Arc<KubernetesState>,
    namespace: &NodeName,
    pod: &VolumePod,
    may_write: bool,
) -> Result<Exec, FilesError> {
    let wanted = Wanted {
        kind: if may_write { &WRITABLE_FILES } else { &FILES },
        pod: &pod.name,
        pod_uid: &pod.uid,
        fields: pod.container_fields(may_write),
    };
    let client = Client {
        kubernetes,
        namespace,
    };
    let connected = ephemeral::connect(client, &wanted).await;
    connected.map_err(|error| {
        let why = format!("cannot reach the volume in the pod {}: {error}", pod.name);
        if error.may_pass() {
            return FilesError::Unavailable(why);
        }
        FilesError::Refused(why)
    })
}
