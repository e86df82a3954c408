//! The hidden verb `namespace-init`: creates the namespaces of a session, and changes them on request.
//!
//! Requests and responses are lines of JSON on standard input and output. The input ends when the session's process
//! does, also after SIGKILL. This process then ends all others in the namespaces.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use caps::{CapSet, Capability};
use mesh_io::dns;
use mesh_proto::target::HostName;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Gid, Uid};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, timeout};

use super::file_set::{DATA_LINK, FileSet};
use super::mounts::{self, CoveredFile, FileMounts};
use super::{has_default_route, sockets};
use crate::network::NAME_SERVER;
use crate::redirects::{self, Redirects};
use crate::{control, files, hosts, processes};

/// Sockets of daemons that would resolve names without the session's hosts file.
const RESOLVER_SOCKETS: [&str; 2] = [
    "/run/systemd/resolve/io.systemd.Resolve",
    "/var/run/nscd/socket",
];

/// The interval at which mounts are restored. The kernel removes one when the host replaces the file below it, as
/// network managers do.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// The most search domains of an agent. Each costs a query for every unknown name.
const SEARCH_DOMAINS_MAX: usize = 32;

/// The longest wait until pasta has set up the network, and the interval of the checks.
const PASTA_TIMEOUT: Duration = Duration::from_secs(30);
const PASTA_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Serialize, Deserialize)]
pub(super) enum InitRequest {
    Ping,
    Directory(PathBuf),
    File {
        path: PathBuf,
        base64: String,
        mode: u32,
        replaces: bool,
    },
    RemoveFile(PathBuf),
    FileSet(FileSet),
    EmptyDir {
        path: PathBuf,
        source: PathBuf,
    },
    AwaitNetwork,
    PrepareSynRules {
        has_ipv6: bool,
    },
    /// Covers these files with copies that the user owns.
    Copies(Vec<PathBuf>),
    Network {
        redirects: Redirects,
        entries: String,
        search_domains: Vec<String>,
    },
}

/// Moves this process, which must have one thread, into new namespaces. It keeps its user and group.
pub fn enter() -> Result<()> {
    let (uid, gid) = (Uid::effective(), Gid::effective());
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    // A workload may listen on port 80. Without this setting, which some sandboxes forbid, only that fails.
    let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
    // For nft, the only child of this process.
    for set in [CapSet::Inheritable, CapSet::Ambient] {
        caps::raise(None, set, Capability::CAP_NET_ADMIN)?;
    }
    Ok(mounts::stop_propagation()?)
}

/// Serves the session with this directory until its process ends.
pub async fn serve(directory: &Path) -> Result<()> {
    let covered = |path: &str| CoveredFile::new(path.as_ref(), directory);
    let mut init = Init {
        id: directory
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        files: FileMounts::new(directory),
        hosts: covered(hosts::PATH),
        resolv_conf: covered(dns::CONFIG_PATH),
        copies: Vec::new(),
        directory: directory.into(),
        sockets: RESOLVER_SOCKETS.map(covered),
        entries: None,
        search_domains: Vec::new(),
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
    copies: Vec<CoveredFile>,
    directory: PathBuf,
    /// The session's lines of the hosts file, once its services are known.
    entries: Option<String>,
    search_domains: Vec<String>,
}

impl Init {
    async fn serve(&mut self) -> Result<()> {
        let mut requests = BufReader::new(tokio::io::stdin()).lines();
        loop {
            let Ok(line) = timeout(RESTORE_INTERVAL, requests.next_line()).await else {
                // Fails while the host replaces a file; the next attempt follows.
                let _ = self.cover_files();
                continue;
            };
            let Some(line) = line? else { return Ok(()) };
            let response = self
                .handle(serde_json::from_slice(line.as_bytes())?)
                .await
                .map_err(|error| format!("{error:#}"));
            writeln!(io::stdout(), "{}", serde_json::to_string(&response)?)?;
        }
    }

    async fn handle(&mut self, request: InitRequest) -> Result<()> {
        match request {
            InitRequest::Ping => Ok(()),
            InitRequest::Directory(path) => self.files.add_directory(&path),
            InitRequest::File {
                path,
                base64,
                mode,
                replaces,
            } => {
                let content = data_encoding::BASE64.decode(base64.as_bytes())?;
                self.files
                    .change(&path, || files::write(&path, &content, mode, replaces))
            }
            InitRequest::FileSet(set) => {
                self.files.change(&set.top.join(DATA_LINK), || set.write())
            }
            InitRequest::EmptyDir { path, source } => self.files.add_empty_dir(&path, &source),
            InitRequest::RemoveFile(path) => self.files.change(&path, || fs::remove_file(&path)),
            InitRequest::AwaitNetwork => wait_for_pasta().await,
            InitRequest::PrepareSynRules { has_ipv6 } => {
                redirects::prepare_syn_rules(has_ipv6).await
            }
            InitRequest::Copies(paths) => {
                self.copies = paths
                    .iter()
                    .map(|path| CoveredFile::new(path, &self.directory))
                    .collect();
                Ok(())
            }
            InitRequest::Network {
                redirects,
                entries,
                search_domains,
            } => {
                self.files.seal()?;
                redirects.apply().await?;
                self.entries = Some(entries);
                self.search_domains = search_domains;
                self.cover_files()
            }
        }
    }

    fn cover_files(&mut self) -> Result<()> {
        let Some(entries) = &self.entries else {
            return Ok(());
        };
        for copy in &mut self.copies {
            // Only ssh needs it, and would name the file.
            let _ = copy.update(<[u8]>::to_vec);
        }
        self.hosts.update(|file| {
            let file = hosts::without_host_blocks(file.into());
            [&file[..], hosts::block(&file, &self.id, entries).as_bytes()].concat()
        })?;
        self.resolv_conf.update(|file| {
            resolv_conf(&String::from_utf8_lossy(file), &self.search_domains).into()
        })?;
        self.sockets
            .iter_mut()
            .try_for_each(|socket| socket.update(|_| Vec::new()))
    }
}

/// Replaces the name servers by that of the session, and puts the agent's search domains before those of the host.
fn resolv_conf(host: &str, remote: &[String]) -> String {
    let others = host.lines().filter(|line| dns::name_server(line).is_none());
    let mut config: String = others.flat_map(|line| [line, "\n"]).collect();
    // The agent's text must not add lines.
    let remote = remote
        .iter()
        .filter(|domain| domain.parse::<HostName>().is_ok());
    let mut domains: Vec<_> = remote
        .take(SEARCH_DOMAINS_MAX)
        .map(String::as_str)
        .collect();
    if !domains.is_empty() {
        domains.extend(dns::search_domains(host));
        config += &format!("search {}\n", domains.join(" "));
    }
    config + &format!("nameserver {NAME_SERVER}\n")
}

async fn wait_for_pasta() -> Result<()> {
    let started = Instant::now();
    while !has_default_route() {
        ensure!(
            started.elapsed() < PASTA_TIMEOUT,
            "pasta does not set up the network: upgrade the package passt"
        );
        tokio::time::sleep(PASTA_POLL_INTERVAL).await;
    }
    Ok(())
}
