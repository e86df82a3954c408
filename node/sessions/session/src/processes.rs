//! Starts and ends the processes of a session.
//!
//! Code between `fork` and `exec` would be unsafe. A child therefore starts as this program, with the hidden verb
//! `launch`, which prepares the process and then replaces itself.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::time::Instant;

use super::isolation::Mode;

/// The variable with the id of a command's session.
pub const SESSION_VARIABLE: &str = "MESH_SESSION";

/// Hides a command's variables from `launch` itself, which must not load an accepted `LD_PRELOAD`.
const VARIABLE_PREFIX: &str = "MESH_SESSION_SET_";

/// The time between SIGTERM and SIGKILL.
const TERM_GRACE: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns a command that runs a hidden verb of `mesh session`.
pub(super) fn hidden_verb(verb: &str) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("cannot find this program")?);
    command.args(["session", verb]).kill_on_drop(true);
    Ok(command)
}

/// Returns a command for a program that is killed when this thread ends. With `join`, it runs in the namespaces of that
/// process.
pub fn child(
    program: &OsStr,
    join: Option<u32>,
    variables: &BTreeMap<String, String>,
) -> Result<Command> {
    let mut command = hidden_verb("launch")?;
    command
        .arg(format!("--parent={}", Pid::this()))
        .args(join.map(|pid| format!("--join={pid}")));
    command.envs(
        variables
            .iter()
            .map(|(name, value)| (format!("{VARIABLE_PREFIX}{name}"), value)),
    );
    command.arg("--").arg(program);
    Ok(command)
}

/// The arguments that tie a child to its session.
#[derive(Debug, clap::Args)]
pub(super) struct Parent {
    #[arg(long)]
    parent: i32,
    #[arg(long)]
    pub(super) join: Option<u32>,
}

impl Parent {
    /// Joins the namespaces, and makes this process end with its parent. It must have one thread.
    pub(super) fn attach(&self) -> Result<()> {
        if let Some(pid) = self.join
            && !shares_network(pid)
        {
            let directory = std::env::current_dir().context("cannot find the working directory")?;
            for namespace in
                ["user", "net", "mnt"].map(|kind| File::open(format!("/proc/{pid}/ns/{kind}")))
            {
                namespace
                    .and_then(|file| Ok(setns(file, CloneFlags::empty())?))
                    .context("cannot join the namespaces of the session")?;
            }
            std::env::set_current_dir(&directory)
                .with_context(|| format!("cannot enter {}", directory.display()))?;
        }
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        ensure!(
            Pid::parent().as_raw() == self.parent,
            "the session has ended"
        );
        Ok(())
    }
}

/// Arguments of the hidden verb `launch`.
#[derive(Debug, clap::Args)]
pub struct Launch {
    #[command(flatten)]
    parent: Parent,
    pub program: OsString,
    arguments: Vec<OsString>,
}

impl Launch {
    /// Prepares this process, which must have one thread.
    pub fn prepare(&self) -> Result<()> {
        self.parent.attach()
    }

    /// Replaces this process with the program.
    pub fn exec(&self) -> io::Error {
        let mut command = std::process::Command::new(&self.program);
        for (hidden, value) in std::env::vars_os() {
            if let Some(name) = hidden
                .to_str()
                .and_then(|hidden| hidden.strip_prefix(VARIABLE_PREFIX))
            {
                command.env_remove(&hidden).env(name, value);
            }
        }
        command.args(&self.arguments).exec()
    }
}

/// Returns whether a process is in this network namespace. A command of the session may not read the namespaces of
/// `namespace-init`, but each namespace has its own files below `net`.
fn shares_network(pid: u32) -> bool {
    let inode = |pid| {
        fs::metadata(format!("/proc/{pid}/net/dev"))
            .map(|file| file.ino())
            .ok()
    };
    inode(pid).is_some_and(|other| inode(std::process::id()) == Some(other))
}

/// Identifies the network namespace of a process. The kernel reuses the value after the namespace has ended.
pub(super) fn network_namespace(pid: u32) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/net"))
}

/// Ends all other processes in a network namespace.
pub(super) async fn end_namespace(namespace: &Path) {
    end_all(|pid| network_namespace(pid).is_ok_and(|other| other == namespace)).await;
}

/// Ends the commands of a session and their descendants, which have its id in their environment.
pub(super) async fn end_commands(id: &str, mode: Mode) {
    let marker = format!("{SESSION_VARIABLE}={id}");
    let host = network_namespace(std::process::id()).ok();
    end_all(|pid| {
        let environment = || fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        // An editor that runs outside copies the environment of a command into a new window.
        (mode != Mode::Namespace || network_namespace(pid).ok() != host)
            && environment()
                .split(|byte| *byte == 0)
                .any(|entry| entry == marker.as_bytes())
    })
    .await;
}

fn ignores_sigterm(pid: u32) -> bool {
    let status =
        procfs::process::Process::new(pid.cast_signed()).and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign >> (Signal::SIGTERM as u32 - 1) & 1 != 0)
}

async fn end_all(is_member: impl Fn(u32) -> bool) {
    let started = Instant::now();
    let mut signal = Some(Signal::SIGTERM);
    while started.elapsed() < TERM_GRACE * 2 {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let members: Vec<u32> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|pid| *pid != std::process::id() && is_member(*pid))
            .collect();
        if members.is_empty() {
            return;
        }
        for pid in members {
            // Interactive shells save their history at SIGHUP.
            let signal = match signal {
                Some(Signal::SIGTERM) if ignores_sigterm(pid) => Some(Signal::SIGHUP),
                other => other,
            };
            // Fails if the process has exited meanwhile.
            let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        signal = (started.elapsed() > TERM_GRACE).then_some(Signal::SIGKILL);
    }
}
