//! An isolated system with its own systemd, in namespaces. It has the files of this host, with units, users and
//! packages. Its changes to them are discarded at the end.

#![expect(clippy::disallowed_methods, reason = "it runs in real time")]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tempfile::TempDir;

use crate::Result;
use crate::binary::Process;
use crate::probe::PATIENCE;
use crate::programs::{self, Finished, run};

const BOOT: &str = include_str!("machine/boot.sh");

/// Removes the control groups that systemd has created.
const CLEAN: &str =
    "mount -t cgroup2 cgroup2 \"$1\" && cd \"$1\" && find \"$2\" -depth -type d -exec rmdir {} +";

/// Prints the end of the journal of all units. Lines of the access log that follow each other are reduced to the first
/// one, because a test with traffic has thousands.
const JOURNAL: &str = "journalctl --sync; journalctl --boot --output=short-monotonic \
    | awk '{ is_access = / INFO access: / } !(is_access && was_access); { was_access = is_access }' | tail -n 200";

/// A running system. All of its processes are killed when this is dropped.
pub struct Machine {
    // `drop` ends this process before the directory is deleted.
    init: Option<Process>,
    /// The process id of its systemd on this host.
    id: u32,
    group: String,
    dir: TempDir,
}

impl Machine {
    /// Boots the system. `home` is mounted at `/root/mesh`, which is the working directory of commands.
    ///
    /// # Errors
    /// If this user is not root, or if systemd is not installed or does not start.
    pub fn boot(home: &Path) -> Result<Self> {
        Self::boot_from(Path::new("/"), home)
    }

    /// Boots a system that has the files of the directory `root`, and none of this host.
    ///
    /// # Errors
    /// As for [`Self::boot`].
    pub fn boot_from(root: &Path, home: &Path) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-machine-").tempdir()?;
        let group = dir
            .path()
            .file_name()
            .and_then(|name| name.to_str())
            .context("no name")?
            .to_owned();
        programs::find("systemctl")?;
        let mut command = programs::command("unshare")?;
        command
            .env("BOOT", BOOT)
            .args(["--mount", "sh", "-c", BOOT, "outside"])
            .arg(dir.path())
            .arg(&group)
            .args([home, Path::new(""), root]);
        let mut init = Process::spawn(command)?;
        let started = Instant::now();
        let mut machine = loop {
            if let Some(status) = init.try_wait()? {
                bail!("the machine does not boot: {status}\n{}", init.log());
            }
            if let Some(id) = first_process(init.id())? {
                break Self {
                    init: Some(init),
                    id,
                    group,
                    dir,
                };
            }
            if started.elapsed() > PATIENCE {
                bail!("the machine does not boot\n{}", init.log());
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        // The command fails until systemd has started.
        while !matches!(
            machine
                .run("systemctl is-system-running --wait")?
                .text()
                .trim(),
            "running" | "degraded"
        ) {
            let init = machine.init.as_mut().context("no process")?;
            if init.try_wait()?.is_some() || started.elapsed() > PATIENCE {
                bail!("systemd does not come up\n{}", init.log());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(machine)
    }

    /// Returns a shell command that runs as root in `/root/mesh`.
    ///
    /// # Errors
    /// If nsenter(1) is not installed.
    pub fn shell(&self, line: &str) -> Result<Command> {
        let mut command = programs::command("nsenter")?;
        command
            .args(["--target", &self.id.to_string(), "--all"])
            .args(["env", "-i", "HOME=/root", "LC_ALL=C.UTF-8"])
            .arg("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            .args(["sh", "-c", "cd /root/mesh && eval \"$0\"", line]);
        Ok(command)
    }

    /// Runs a shell command until it exits.
    ///
    /// # Errors
    /// If it cannot be started, or does not exit.
    pub fn run(&self, line: &str) -> Result<Finished> {
        run(&mut self.shell(line)?)
    }

    /// Runs a shell command until it exits successfully, and returns its output.
    ///
    /// # Errors
    /// If it fails.
    pub fn must(&self, line: &str) -> Result<String> {
        self.output_of(line, self.run(line)?)
    }

    /// Repeats a shell command until it succeeds, and returns the output of the last run.
    ///
    /// # Errors
    /// If it still fails after [`PATIENCE`].
    pub fn until(&self, line: &str) -> Result<String> {
        let started = Instant::now();
        loop {
            let finished = self.run(line)?;
            if finished.status.success() || started.elapsed() > PATIENCE {
                return self.output_of(line, finished);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns the output of the command `line`. An error includes the journal, which is lost with the machine.
    fn output_of(&self, line: &str, finished: Finished) -> Result<String> {
        let finished = finished.must().with_context(|| {
            let journal = self.run(JOURNAL).map(|journal| journal.text());
            let journal = journal.unwrap_or_else(|error| error.to_string());
            format!("{line}\n\nThe journal of the machine:\n{journal}")
        })?;
        Ok(finished.text())
    }
}

/// Returns the child process that has the id 1 in its own namespace. `None` while the namespace is being prepared.
fn first_process(parent: u32) -> Result<Option<u32>> {
    let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
    for id in children.split_whitespace() {
        // The process may have exited.
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
        let inside = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
        if inside.is_some_and(|ids| ids.split_whitespace().skip(1).eq(["1"])) {
            return Ok(Some(id.parse()?));
        }
    }
    Ok(None)
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.init = None;
        // The kernel needs a moment to remove killed processes from their groups.
        let started = Instant::now();
        loop {
            let cleaned = programs::command("unshare").and_then(|mut unshare| {
                run(unshare
                    .args(["--mount", "sh", "-c", CLEAN, "sh"])
                    .arg(self.dir.path())
                    .arg(&self.group))?
                .must()
            });
            match cleaned {
                Ok(_) => return,
                Err(error) if started.elapsed() > PATIENCE => {
                    tracing::warn!(group = self.group, %error, "cannot remove a control group");
                    return;
                }
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        }
    }
}
