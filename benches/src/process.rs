//! Child processes and their resource usage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// An instrumented program writes its counters to the file in this variable, but only if it exits by itself.
const PROFILE_VARIABLE: &str = "LLVM_PROFILE_FILE";

/// The time that such a program has to exit.
const EXIT_PATIENCE: Duration = Duration::from_secs(20);

/// A child process, which is killed when dropped.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a process whose output is written to `<dir>/<name>.log`.
    pub(crate) fn start(command: Command, dir: &Path, name: &str) -> anyhow::Result<Self> {
        Self::spawn(command, dir, name, None)
    }

    /// Starts a process whose standard output is a pipe, and whose errors are written to `<dir>/<name>.log`.
    pub(crate) fn start_piped(
        command: Command,
        dir: &Path,
        name: &str,
    ) -> anyhow::Result<(Self, ChildStdout)> {
        let mut process = Self::spawn(command, dir, name, Some(Stdio::piped()))?;
        let output = process.child.stdout.take().context("no pipe")?;
        Ok((process, output))
    }

    fn spawn(
        mut command: Command,
        dir: &Path,
        name: &str,
        stdout: Option<Stdio>,
    ) -> anyhow::Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let file = File::create(&log)?;
        let child = command
            .current_dir(dir)
            // A node must not find the state of an earlier run in the account's home.
            .env("STATE_DIRECTORY", format!("{name}.default-state"))
            .stdin(Stdio::null())
            .stdout(stdout.unwrap_or(file.try_clone()?.into()))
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

    /// Returns how the process has ended, or `None` while it runs.
    pub(crate) fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    pub(crate) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill(Pid::from_raw(self.id().try_into()?), signal)?)
    }

    /// Sends SIGTERM until the process has exited. The second signal ends the drain of a node.
    pub(crate) fn terminate(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.child.try_wait()?.is_none() {
            ensure!(started.elapsed() < EXIT_PATIENCE, "it ignores SIGTERM");
            self.signal(Signal::SIGTERM)?;
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::env::var_os(PROFILE_VARIABLE).is_some()
            && let Err(error) = self.terminate()
        {
            eprintln!("{} has written no profile: {error:#}", self.name);
        }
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

/// Measures the CPU time of the threads of several processes.
#[derive(Debug)]
pub(crate) struct CpuMeter {
    pids: Vec<u32>,
    before: BTreeMap<PathBuf, Duration>,
    began: Instant,
}

/// The use of the CPUs during a measurement.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct CpuUse {
    /// Seconds of CPU time per second.
    pub(crate) cores: f64,
    /// The busiest thread's part of it, from 0 to 1.
    pub(crate) busiest_share: f64,
}

impl CpuMeter {
    pub(crate) fn start(pids: &[u32]) -> anyhow::Result<Self> {
        Ok(Self {
            pids: pids.to_vec(),
            before: Self::threads(pids)?,
            began: Instant::now(),
        })
    }

    pub(crate) fn stop(self) -> anyhow::Result<CpuUse> {
        let after = Self::threads(&self.pids)?;
        Ok(CpuUse::between(&self.before, &after, self.began.elapsed()))
    }

    fn threads(pids: &[u32]) -> anyhow::Result<BTreeMap<PathBuf, Duration>> {
        let mut threads = BTreeMap::new();
        for pid in pids {
            threads.extend(thread_cpu(*pid)?);
        }
        Ok(threads)
    }
}

impl CpuUse {
    fn between(
        before: &BTreeMap<PathBuf, Duration>,
        after: &BTreeMap<PathBuf, Duration>,
        time: Duration,
    ) -> Self {
        let threads = after.iter().map(|(thread, cpu)| {
            cpu.saturating_sub(before.get(thread).copied().unwrap_or_default())
        });
        let total: Duration = threads.clone().sum();
        let busiest = threads.max().unwrap_or_default();
        Self {
            cores: total.div_duration_f64(time),
            busiest_share: busiest.div_duration_f64(total.max(Duration::from_nanos(1))),
        }
    }
}

/// The CPU time of each thread, by its directory in `/proc`.
fn thread_cpu(pid: u32) -> anyhow::Result<BTreeMap<PathBuf, Duration>> {
    let mut threads = BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?.path();
        // `schedstat` has nanoseconds, while `stat` only has hundredths of a second. The thread may have ended since it
        // was listed.
        let Ok(run) = fs::read_to_string(task.join("schedstat")) else {
            continue;
        };
        threads.insert(task, parse_schedstat(&run)?);
    }
    Ok(threads)
}

/// The CPU time of the calling thread.
pub(crate) fn own_thread_cpu() -> anyhow::Result<Duration> {
    parse_schedstat(&fs::read_to_string("/proc/thread-self/schedstat")?)
}

fn parse_schedstat(text: &str) -> anyhow::Result<Duration> {
    let nanos = text.split_whitespace().next().context("schedstat")?;
    Ok(Duration::from_nanos(nanos.parse()?))
}

/// The children of a process, their children, and so on.
pub(crate) fn descendants(pid: u32) -> Vec<u32> {
    let mut found = Vec::new();
    // A process or a thread may have ended since it was listed.
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    for task in tasks.flatten().flatten() {
        let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace().flat_map(str::parse) {
            found.push(child);
            found.extend(descendants(child));
        }
    }
    found
}

/// The total CPU time of several processes.
pub(crate) fn cpu_of(pids: &[u32]) -> anyhow::Result<Duration> {
    pids.iter().map(|pid| Ok(used(*pid)?.cpu)).sum()
}

/// The resident memory of a process. It does not include the kernel's socket buffers.
pub(crate) fn resident_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "VmRSS")
}

/// The highest resident memory since the start of a process.
pub(crate) fn peak_resident_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "VmHWM")
}

/// The resident memory of a process without the pages of its program, which other processes can share.
pub(crate) fn own_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "RssAnon")
}

fn status_bytes(pid: u32, name: &str) -> anyhow::Result<u64> {
    Ok(field(Path::new(&format!("/proc/{pid}/status")), name)? * 1024)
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

/// Finds a program in `PATH`, or in `/usr/sbin`, which only root has in it.
pub(crate) fn find(program: &str, package: &str) -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin")])
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
        .with_context(|| {
            format!(
                "{program} is not installed: on Debian or Ubuntu, run `apt-get install {package}`"
            )
        })
}

/// Runs a command. Returns an error if it fails.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    output(command).map(drop)
}

/// Runs a command, and returns its standard output. Returns an error if it fails.
pub(crate) fn output(command: &mut Command) -> anyhow::Result<String> {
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
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_use_counts_only_the_measured_time_and_includes_new_threads() {
        let threads = |list: &[(&str, u64)]| {
            let list = list.iter();
            list.map(|(name, seconds)| (PathBuf::from(name), Duration::from_secs(*seconds)))
                .collect()
        };
        let before = threads(&[("a", 100), ("b", 5)]);
        let after = threads(&[("a", 101), ("b", 11), ("new", 1)]);
        let used = CpuUse::between(&before, &after, Duration::from_secs(4));
        assert_eq!((used.cores, used.busiest_share), (2.0, 0.75));
    }

    #[tokio::test]
    async fn a_terminated_process_exits_by_itself_after_the_second_signal() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        let script =
            "trap 'trap \"echo exits; exit\" TERM' TERM; echo ready; while :; do sleep 0.01; done";
        command.args(["-c", script]);
        let mut process = Process::start(command, dir.path(), "shell").unwrap();
        process.logged("ready", EXIT_PATIENCE).await.unwrap();
        process.terminate().unwrap();
        assert!(process.log().contains("exits"));
    }

    #[test]
    fn a_missing_program_is_reported_with_its_package() {
        let error = find("no-such-program", "its-package").unwrap_err();
        assert!(error.to_string().contains("apt-get install its-package"));
    }
}
