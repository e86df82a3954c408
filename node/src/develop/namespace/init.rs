//! The hidden verb `namespace-init`: creates the namespaces of a session, and changes them on request.
//!
//! Requests and responses are lines of JSON on standard input and output. The input ends when the session's process
//! does, also after SIGKILL. This process then ends all others in the namespaces.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use caps::{CapSet, Capability};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Gid, Uid};
use procfs::net::TcpState;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, timeout};

use super::mounts::{self, CoveredFile, FileMounts};
use super::sockets;
use crate::develop::services::LocalService;
use crate::develop::{control, hosts, processes, redirects};

/// The address at which pasta forwards DNS queries to the host's resolver.
pub(super) const RESOLVER: &str = "169.254.1.1";

/// Sockets of daemons that would resolve names without the session's hosts file.
const RESOLVER_SOCKETS: [&str; 2] = [
    "/run/systemd/resolve/io.systemd.Resolve",
    "/var/run/nscd/socket",
];

/// The interval at which mounts are restored. The kernel removes one when the host replaces the file below it, as
/// network managers do.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// The longest wait until pasta forwards a port, and the interval of the checks.
const PASTA_TIMEOUT: Duration = Duration::from_secs(30);
const PASTA_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
pub(super) enum InitRequest {
    Ping,
    Directory(PathBuf),
    File {
        path: PathBuf,
        base64: String,
    },
    Services {
        services: Vec<LocalService>,
        entries: String,
    },
}

/// Moves this process, which must have one thread, into new namespaces. It keeps its user and group.
pub(crate) fn enter() -> Result<()> {
    let (uid, gid) = (Uid::effective(), Gid::effective());
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    // For nft, the only child of this process.
    for set in [CapSet::Inheritable, CapSet::Ambient] {
        caps::raise(None, set, Capability::CAP_NET_ADMIN)?;
    }
    Ok(mounts::stop_propagation()?)
}

/// Serves the session with this directory until its process ends.
pub(crate) async fn serve(directory: &Path) -> Result<()> {
    let covered = |path: &str| CoveredFile::new(path.as_ref(), directory);
    let mut init = Init {
        id: directory
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        files: FileMounts::new(directory),
        hosts: covered(hosts::PATH),
        resolv_conf: covered("/etc/resolv.conf"),
        sockets: RESOLVER_SOCKETS.map(covered),
        entries: None,
    };
    let listener = control::listen(directory, sockets::NAME)?;
    let result = tokio::select! {
        result = init.serve() => result,
        never = sockets::serve(listener) => match never {},
    };
    processes::end_namespace(&processes::network_namespace(std::process::id())?).await;
    result
}

struct Init {
    id: String,
    files: FileMounts,
    hosts: CoveredFile,
    resolv_conf: CoveredFile,
    sockets: [CoveredFile; 2],
    /// The session's lines of the hosts file, once its services are known.
    entries: Option<String>,
}

impl Init {
    async fn serve(&mut self) -> Result<()> {
        let mut requests = BufReader::new(tokio::io::stdin()).lines();
        loop {
            let Ok(line) = timeout(RESTORE_INTERVAL, requests.next_line()).await else {
                // Fails while the host replaces a file; the next attempt follows.
                let _ = self.cover_resolver();
                continue;
            };
            let Some(line) = line? else { return Ok(()) };
            let response = self
                .handle(serde_json::from_str(&line)?)
                .await
                .map_err(|error| format!("{error:#}"));
            writeln!(io::stdout(), "{}", serde_json::to_string(&response)?)?;
        }
    }

    async fn handle(&mut self, request: InitRequest) -> Result<()> {
        match request {
            InitRequest::Ping => Ok(()),
            InitRequest::Directory(path) => self.files.add_directory(&path),
            InitRequest::File { path, base64 } => self
                .files
                .add(&path, &data_encoding::BASE64.decode(base64.as_bytes())?),
            InitRequest::Services { services, entries } => {
                self.files.seal()?;
                redirects::set("mesh", &services, "127.1.31.0-127.1.255.255").await?;
                wait_for_pasta(&services).await?;
                self.entries = Some(entries);
                self.cover_resolver()
            }
        }
    }

    fn cover_resolver(&mut self) -> Result<()> {
        let Some(entries) = &self.entries else {
            return Ok(());
        };
        self.hosts.update(|file| {
            let file = hosts::without_host_blocks(file.into());
            [&file[..], hosts::block(&file, &self.id, entries).as_bytes()].concat()
        })?;
        self.resolv_conf
            .update(|file| resolv_conf(&String::from_utf8_lossy(file)).into())?;
        self.sockets
            .iter_mut()
            .try_for_each(|socket| socket.update(|_| Vec::new()))
    }
}

/// Replaces name servers on the host's loopback interface, which the namespace cannot reach.
fn resolv_conf(host: &str) -> String {
    let lines = host.lines().map(
        |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["nameserver", address, ..] if address.starts_with("127.") => {
                format!("nameserver {RESOLVER}\n")
            }
            _ => format!("{line}\n"),
        },
    );
    lines.collect()
}

/// Waits until pasta has set up the network, and listens on the port of each service.
async fn wait_for_pasta(services: &[LocalService]) -> Result<()> {
    let started = Instant::now();
    loop {
        let sockets = [procfs::net::tcp(), procfs::net::tcp6()]
            .into_iter()
            .flatten()
            .flatten();
        let ports: BTreeSet<_> = sockets
            .filter(|socket| socket.state == TcpState::Listen)
            .map(|socket| socket.local_address.port())
            .collect();
        let has_interface = procfs::net::dev_status().is_ok_and(|interfaces| interfaces.len() > 1);
        if has_interface
            && services
                .iter()
                .all(|service| ports.contains(&service.local.port()))
        {
            return Ok(());
        }
        ensure!(
            started.elapsed() < PASTA_TIMEOUT,
            "pasta does not forward the ports of the services: upgrade the package passt"
        );
        tokio::time::sleep(PASTA_POLL_INTERVAL).await;
    }
}
