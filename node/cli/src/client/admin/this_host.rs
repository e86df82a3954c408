//! Where the nodes of this host listen if their config does not say so, and how commands find them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_api::admin_api::Status;
use mesh_config::setup_layout::{ADMIN_SOCKET, RUNTIME_ROOT, STATE_ROOT};
use mesh_config::{AdminListen, CommonConfig};
use mesh_io::net::{Network as _, SystemNetwork};
use mesh_os::net::origin;
use mesh_os::socket_dir;
use tokio::time::timeout;

use super::AdminClient;
use crate::process::runtime::block_on;
use crate::terminal::error::CliError;

/// The usual TCP address of an admin listener.
pub(crate) const DEFAULT_ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// The time limit for finding out whether a node listens, and which role it has.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The services of this host have their sockets at `ROOT/NAME/admin.sock`. Only root can create the directory `NAME`.
const SERVICE_ROOTS: [&str; 2] = [RUNTIME_ROOT, STATE_ROOT];

/// Returns the path of a socket through which commands find a node. Blocks.
///
/// A node with a TCP listener gets none, because that may require a token. A node with a socket of its own gets one only
/// if commands do not look at that place.
pub(crate) fn default_socket(node: &CommonConfig) -> Option<PathBuf> {
    match node.admin.as_ref().map(|admin| &admin.listen) {
        Some(AdminListen::Tcp(_)) => return None,
        Some(AdminListen::Unix(path)) if is_of_service(path) => return None,
        Some(AdminListen::Unix(_)) | None => {}
    }
    std::env::var_os("RUNTIME_DIRECTORY")
        .map(|dir| Path::new(&dir).join(ADMIN_SOCKET))
        .filter(|path| is_of_service(path) && path.as_os_str().len() <= socket_dir::PATH_BYTES_MAX)
        .or_else(|| socket_dir::new_socket(node.name.as_str()))
}

fn is_of_service(socket: &Path) -> bool {
    let root = socket.parent().and_then(Path::parent);
    socket.ends_with(ADMIN_SOCKET) && SERVICE_ROOTS.map(Path::new).map(Some).contains(&root)
}

/// Returns whether a command finds a node on this host.
pub(super) fn has_node() -> Result<bool, CliError> {
    Ok(!sockets().is_empty() || has_default_listener()?)
}

/// Returns the address of this host's node. With `prefers_proxy`, that is the only proxy among several nodes.
pub(super) fn address(prefers_proxy: bool) -> Result<String, CliError> {
    let sockets = sockets();
    // Another account must not be able to intercept the commands for a socket, such as a revocation.
    if sockets.is_empty()
        || (has_default_listener()? && origin::is_trusted_listener(DEFAULT_ADMIN, &service_dirs()))
    {
        return Ok(DEFAULT_ADMIN.to_string());
    }
    let url = |socket: &PathBuf| format!("unix:{}", socket.display());
    if let [only] = &sockets[..] {
        return Ok(url(only));
    }
    if prefers_proxy && let [only] = proxies(&sockets)?[..] {
        return Ok(url(only));
    }
    let urls: Vec<String> = sockets.iter().map(url).collect();
    Err(CliError::Usage(format!(
        "this host runs several nodes: choose one with --admin {}",
        urls.join(" or --admin ")
    )))
}

fn has_default_listener() -> Result<bool, CliError> {
    block_on(async {
        let probe = SystemNetwork.probe(DEFAULT_ADMIN);
        Ok(matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(()))))
    })
}

/// Returns the directories of this host's services, each of which belongs to the account of its service.
fn service_dirs() -> Vec<PathBuf> {
    SERVICE_ROOTS
        .into_iter()
        .flat_map(std::fs::read_dir)
        .flatten()
        .flatten()
        .map(|service| service.path())
        .collect()
}

/// Returns the sockets of the running services that this account can see, and those of its own nodes.
fn sockets() -> Vec<PathBuf> {
    let mut sockets: Vec<PathBuf> = service_dirs()
        .into_iter()
        .map(|service| service.join(ADMIN_SOCKET))
        .filter(|socket| socket.exists())
        .collect();
    sockets.sort();
    sockets.extend(socket_dir::sockets());
    sockets.retain(|socket| !socket_dir::is_abandoned(socket));
    sockets
}

/// Returns the sockets of proxies, or none if a node does not answer.
fn proxies(sockets: &[PathBuf]) -> Result<Vec<&PathBuf>, CliError> {
    let is_proxy = async |socket: &PathBuf| {
        let client = AdminClient::of_listener(&AdminListen::Unix(socket.clone()));
        let status = timeout(PROBE_TIMEOUT, client.get::<Status>("/api/v1/status")).await;
        Some(status.ok()?.ok()?.role == "proxy")
    };
    let answers = block_on(async { Ok(join_all(sockets.iter().map(is_proxy)).await) })?;
    let answers: Option<Vec<bool>> = answers.into_iter().collect();
    let nodes = sockets.iter().zip(answers.unwrap_or_default());
    Ok(nodes
        .filter_map(|(socket, is_proxy)| is_proxy.then_some(socket))
        .collect())
}
