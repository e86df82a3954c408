//! The mode "network namespace".
//!
//! A child process ([`init`]) creates the namespaces, and keeps the capabilities that change names and redirects in
//! them. `pasta` connects them to the host's network. [`super::network`] handles all other traffic.

pub(super) mod file_set;
pub mod init;
mod mounts;
pub(super) mod sockets;
mod ssh_config;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use mesh_io::tasks::or_pending;
use nix::unistd::{Gid, Uid};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

use self::file_set::FileSet;
use self::init::InitRequest;
use super::isolation::find_program;
use super::processes;
use super::redirects::Redirects;
use super::undo_journal::SessionDir;

/// The longest wait for a response of `namespace-init`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Without these, older versions of pasta do not start on a host that has no default route.
const OFFLINE_ARGUMENTS: &str =
    "-4 -i lo -I tap0 -a 169.254.2.1 -n 16 -g 169.254.2.2 -M 02:00:00:00:00:01";

/// Returns whether this user may create namespaces, and mount in them.
pub(super) async fn are_permitted() -> bool {
    let Ok(mut probe) = processes::hidden_verb("namespace-init") else {
        return false;
    };
    probe
        .output()
        .await
        .is_ok_and(|output| output.status.success())
}

/// The namespaces of a session, and the processes that maintain them.
pub struct Namespaces {
    init: Child,
    requests: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
    pasta: Option<Child>,
    /// The session's directory.
    directory: PathBuf,
    /// The id of the network namespace, and a handle that keeps the kernel from reusing it.
    network: Option<(PathBuf, File)>,
}

impl Namespaces {
    pub(super) async fn create(directory: &SessionDir) -> Result<Self> {
        // In its own process group, so that Ctrl-C reaches only the command.
        let mut init = processes::hidden_verb("namespace-init")?
            .arg(&directory.path)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start namespace-init")?;
        let pid = init.id().context("namespace-init has exited")?;
        let mut namespaces = Self {
            requests: init.stdin.take().context("no pipe")?,
            responses: BufReader::new(init.stdout.take().context("no pipe")?).lines(),
            init,
            pasta: None,
            directory: directory.path.clone(),
            network: None,
        };
        namespaces.request(&InitRequest::Ping).await?;
        namespaces.network = Some((
            processes::network_namespace(pid)?,
            File::open(format!("/proc/{pid}/ns/net"))?,
        ));
        namespaces.pasta = Some(namespaces.start_pasta()?);
        namespaces.request(&InitRequest::AwaitNetwork).await?;
        namespaces
            .request(&InitRequest::Copies(ssh_config::files_of_root()))
            .await?;
        Ok(namespaces)
    }

    pub(super) fn init_pid(&self) -> Option<u32> {
        self.init.id()
    }

    /// Adds or replaces a file. After the first services, only a directory that already has added entries accepts one.
    pub(super) async fn write_file(
        &mut self,
        path: &Path,
        content: &[u8],
        mode: u32,
        replaces: bool,
    ) -> Result<()> {
        self.request(&InitRequest::File {
            path: path.into(),
            base64: data_encoding::BASE64.encode(content),
            mode,
            replaces,
        })
        .await
    }

    /// Removes a file of [`Self::write_file`].
    pub(super) async fn remove_file(&mut self, path: &Path) -> Result<()> {
        self.request(&InitRequest::RemoveFile(path.into())).await
    }

    /// Replaces the files of one directory in one step, under the conditions of [`Self::write_file`].
    pub(super) async fn write_file_set(&mut self, set: FileSet) -> Result<()> {
        self.request(&InitRequest::FileSet(set)).await
    }

    /// Adds a writable directory in memory. Those with the same `source`, a relative path, share their content.
    pub(super) async fn add_empty_dir(&mut self, path: &Path, source: &Path) -> Result<()> {
        let (path, source) = (path.to_owned(), source.to_owned());
        self.request(&InitRequest::EmptyDir { path, source }).await
    }

    /// Adds a directory unless it exists, also before the first services.
    pub(super) async fn add_directory(&mut self, path: &Path) -> Result<()> {
        self.request(&InitRequest::Directory(path.into())).await
    }

    /// Completes when commands can reach the services and the remote networks. `entries` are lines for the hosts file.
    pub(super) async fn set_network(
        &mut self,
        redirects: Redirects,
        entries: String,
        search_domains: Vec<String>,
    ) -> Result<()> {
        self.request(&InitRequest::Network {
            redirects,
            entries,
            search_domains,
        })
        .await
    }

    /// Fails if the kernel lacks the rules that hold SYNs.
    pub(super) async fn prepare_syn_rules(&mut self, has_ipv6: bool) -> Result<()> {
        self.request(&InitRequest::PrepareSynRules { has_ipv6 })
            .await
    }

    /// Completes when one of the processes has exited.
    pub(super) async fn failure(&mut self) -> anyhow::Error {
        tokio::select! {
            _ = self.init.wait() => anyhow!("namespace-init has exited"),
            error = pasta_failure(self.pasta.as_mut(), &self.directory) => error,
        }
    }

    /// Ends all processes in the namespaces, and with them the namespaces.
    pub(super) async fn end(mut self) {
        if let Some((network, _)) = &self.network {
            processes::end_namespace(network).await;
        }
        for child in self.pasta.iter_mut().chain([&mut self.init]) {
            // Fails if it has exited.
            let _ = child.kill().await;
        }
    }

    fn start_pasta(&self) -> Result<Child> {
        let program = find_program("pasta").context("pasta is not installed")?;
        let log = File::create(self.directory.join("pasta.log"))?;
        processes::child(program.as_os_str(), None, &BTreeMap::new())?
            .args(["--foreground", "--quiet", "--config-net", "--no-map-gw"])
            // The session forwards ports itself.
            .args(
                ["-t", "-T", "-u", "-U"]
                    .into_iter()
                    .flat_map(|option| [option, "none"]),
            )
            .args(
                if has_default_route() {
                    ""
                } else {
                    OFFLINE_ARGUMENTS
                }
                .split_whitespace(),
            )
            // As root, pasta would change to a user who may not join the namespaces.
            .args(
                Uid::effective()
                    .is_root()
                    .then(|| format!("--runas=0:{}", Gid::effective())),
            )
            .arg(
                self.init
                    .id()
                    .context("namespace-init has exited")?
                    .to_string(),
            )
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot start pasta")
    }

    async fn request(&mut self, request: &InitRequest) -> Result<()> {
        let exchange = async {
            self.requests
                .write_all((serde_json::to_string(request)? + "\n").as_bytes())
                .await?;
            let line = self
                .responses
                .next_line()
                .await?
                .context("namespace-init has exited")?;
            serde_json::from_slice::<Result<(), String>>(line.as_bytes())?
                .map_err(anyhow::Error::msg)
        };
        tokio::select! {
            result = tokio::time::timeout(RESPONSE_TIMEOUT, exchange) => result.context("namespace-init does not respond")?,
            error = pasta_failure(self.pasta.as_mut(), &self.directory) => Err(error),
        }
    }
}

async fn pasta_failure(pasta: Option<&mut Child>, directory: &Path) -> anyhow::Error {
    let status = or_pending(pasta.map(Child::wait)).await;
    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
    let log = fs::read_to_string(directory.join("pasta.log")).unwrap_or_default();
    anyhow!(
        "pasta, which connects the session to the network, has exited ({status}) {}",
        log.lines().last().unwrap_or_default()
    )
}

fn has_default_route() -> bool {
    let ipv4 = procfs::net::route().unwrap_or_default();
    let ipv6 = fs::read_to_string("/proc/net/ipv6_route").unwrap_or_default();
    let everything = format!("{:032} 00 ", 0);
    ipv4.iter().any(|route| route.mask.is_unspecified())
        || ipv6
            .lines()
            .any(|route| route.starts_with(&everything) && !route.ends_with(" lo"))
}
