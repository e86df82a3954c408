//! Child processes and their resource usage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

/// A child process, which is killed when dropped.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a process whose output is written to `<dir>/<name>.log`.
    pub(crate) fn start(mut command: Command, dir: &Path, name: &str) -> anyhow::Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let child = command
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {:?}", command.get_program()))?;
        Ok(Self {
            name: name.to_owned(),
            child,
            log,
        })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// The output so far.
    pub(crate) fn log(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Waits until the output contains `text`.
    pub(crate) async fn logged(&mut self, text: &str, patience: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.log().contains(text) {
            self.must_run()?;
            if started.elapsed() > patience {
                bail!(
                    "{} did not log `{text}` in time:\n{}",
                    self.name,
                    self.log()
                );
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns an error with the last lines of the output if the process has ended.
    pub(crate) fn must_run(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let log = self.log();
            let lines: Vec<&str> = log.lines().rev().take(10).collect();
            let lines: Vec<&str> = lines.into_iter().rev().collect();
            bail!("{} has ended ({status}):\n{}", self.name, lines.join("\n"));
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The resource usage of a process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Used {
    pub(crate) cpu: Duration,
    pub(crate) switches: u64,
    pub(crate) resident_bytes: u64,
}

pub(crate) fn used(pid: u32) -> anyhow::Result<Used> {
    let threads = thread_cpu(pid)?;
    let switches =
        |task: &PathBuf| field(&task.join("status"), "voluntary_ctxt_switches").unwrap_or(0);
    Ok(Used {
        cpu: threads.values().sum(),
        switches: threads.keys().map(switches).sum(),
        resident_bytes: resident_bytes(pid)?,
    })
}

/// The CPU time of each thread, by its directory in `/proc`.
pub(crate) fn thread_cpu(pid: u32) -> anyhow::Result<BTreeMap<PathBuf, Duration>> {
    let mut threads = BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?.path();
        // `schedstat` has nanoseconds, while `stat` only has hundredths of a second. The thread may have ended since it
        // was listed.
        let Ok(run) = fs::read_to_string(task.join("schedstat")) else {
            continue;
        };
        let run = run
            .split_whitespace()
            .next()
            .context("schedstat")?
            .parse()?;
        threads.insert(task, Duration::from_nanos(run));
    }
    Ok(threads)
}

/// The total CPU time of several processes.
pub(crate) fn cpu_of(pids: &[u32]) -> anyhow::Result<Duration> {
    pids.iter().map(|pid| Ok(used(*pid)?.cpu)).sum()
}

/// The resident memory of a process. It does not include the kernel's socket buffers.
pub(crate) fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    Ok(field(Path::new(&format!("/proc/{pid}/status")), "VmRSS")? * 1024)
}

fn field(file: &Path, name: &str) -> anyhow::Result<u64> {
    let text = fs::read_to_string(file)?;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .with_context(|| format!("{name} in {}", file.display()))?;
    let number = line.split_whitespace().next().context("a number")?;
    Ok(number.parse()?)
}

/// Runs a command. Returns an error if it fails.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start {:?}", command.get_program()))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
