//! The Unix socket through which other verbs reach a running session. A connection carries one request and one response,
//! each in JSON and followed by the end of its direction.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use mesh_api::admin_api::InterceptReport;
use mesh_api::workload::{Workload, sha256};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::export::ExportFile;
use super::intercept::{InterceptInfo, InterceptSpec};
use super::isolation::Mode;
use super::services::LocalService;
use super::volume::VolumeInfo;

/// The name of the socket in the session's directory.
pub(super) const NAME: &str = "control";

/// The longest wait for a session, which may still be starting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest wait of a session for a client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

const MESSAGE_BYTES_MAX: u64 = 64 << 20;

#[derive(Serialize, Deserialize)]
pub enum ControlRequest {
    Status,
    /// Writes the file now and after each change, and removes it at the end.
    Export(ExportFile),
    /// Responds when the intercepts are in effect.
    Intercept(Vec<InterceptSpec>),
    StopIntercepts(Vec<InterceptSpec>),
    Mount(VolumeInfo),
    /// Ends the mount at this path outside the namespaces.
    Unmount(PathBuf),
    Close,
}

/// The description of a session, without secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SessionInfo {
    pub id: String,
    pub pid: u32,
    pub agent: String,
    pub workload: String,
    pub identity: String,
    /// See `fingerprint`.
    pub certificate: String,
    pub cluster: mesh_proto::name::Cluster,
    pub isolation: Mode,
    pub services: Vec<LocalService>,
    pub files: Vec<String>,
    /// The files that do not appear, each with the reason.
    pub withheld_files: BTreeMap<String, String>,
    pub volumes: Vec<VolumeInfo>,
    pub withheld_volumes: BTreeMap<String, String>,
    pub warnings: Vec<String>,
    pub flag: mesh_proto::intercept::Flag,
    /// The URL of the inspector.
    pub inspector: String,
    pub intercepts: Vec<InterceptInfo>,
    /// The intercepts of all users at the agent.
    pub agent_intercepts: Vec<InterceptReport>,
    /// Only in a network namespace.
    #[serde(default)]
    pub routing: Option<super::network::RoutingInfo>,
    /// The URL of the Kubernetes API, with `--kube-api`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kube_api: Option<String>,
}

/// The response to each request: all that is needed to start a command in the session.
#[derive(Clone, Serialize, Deserialize)]
pub struct SessionState {
    pub info: SessionInfo,
    pub workload: Workload,
    /// The process whose namespaces commands join.
    pub init_pid: Option<u32>,
}

impl SessionInfo {
    /// Whether the session belongs to this user.
    pub fn has_identity(&self, credentials: &certs::Credentials) -> bool {
        self.certificate == fingerprint(credentials)
    }
}

/// Identifies a user across renewals. Its names alone do not, because two meshes may use the same.
pub(crate) fn fingerprint(credentials: &certs::Credentials) -> String {
    let mut bytes = credentials.identity().to_string().into_bytes();
    bytes.extend(credentials.authority_keys().flatten());
    sha256(&bytes).chars().take(16).collect()
}

/// Sends a request to the session with this directory. Returns `None` if it is ending.
pub async fn request(directory: &Path, request: &ControlRequest) -> Result<Option<SessionState>> {
    let exchange = async {
        let mut stream = connect(directory, NAME).await?;
        write(&mut stream, request).await?;
        read::<Result<SessionState, String>>(&mut stream).await
    };
    let response = in_time(directory, exchange).await?;
    response.ok().transpose().map_err(anyhow::Error::msg)
}

/// Returns whether the session with this directory has closed its socket.
pub async fn is_ending(directory: &Path) -> bool {
    connect(directory, NAME)
        .await
        .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Limits the time of an exchange with the session that has this directory.
pub(super) async fn in_time<T>(directory: &Path, exchange: impl Future<Output = T>) -> Result<T> {
    let id = directory.file_name().unwrap_or_default().display();
    let response = timeout(RESPONSE_TIMEOUT, exchange).await.ok();
    response.with_context(|| {
        format!("session {id} does not respond: if it was stopped with Ctrl-Z, resume it")
    })
}

/// Connects to a socket in a session's directory.
pub(super) async fn connect(directory: &Path, name: &str) -> io::Result<UnixStream> {
    let directory = File::open(directory)?;
    UnixStream::connect(socket_path(&directory, name)).await
}

pub(super) fn listen(directory: &Path, name: &str) -> io::Result<UnixListener> {
    let directory = File::open(directory)?;
    let listener = UnixListener::bind(socket_path(&directory, name))?;
    fs::set_permissions(socket_path(&directory, name), Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves one connection. Errors concern only its client.
pub(super) async fn serve(
    mut stream: UnixStream,
    handle: impl AsyncFnOnce(ControlRequest) -> Result<SessionState>,
) {
    if let Ok(Ok(request)) = timeout(CLIENT_TIMEOUT, read(&mut stream)).await {
        let response = handle(request).await.map_err(|error| format!("{error:#}"));
        let _ = timeout(CLIENT_TIMEOUT, write(&mut stream, &response)).await;
    }
}

/// The path of a socket has at most 107 bytes, which the directory's own path may exceed.
fn socket_path(directory: &File, name: &str) -> String {
    format!("/proc/self/fd/{}/{name}", directory.as_raw_fd())
}

async fn write(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut json = Vec::new();
    stream
        .take(MESSAGE_BYTES_MAX)
        .read_to_end(&mut json)
        .await?;
    Ok(serde_json::from_slice(&json)?)
}
