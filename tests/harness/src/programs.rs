//! Runs installed programs, such as ssh and nginx.

#![expect(
    clippy::disallowed_methods,
    reason = "they run in real time, and their pipes need threads"
)]

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::io::{self, Read as _, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use aws_lc_rs::digest;

use crate::Result;
use crate::binary::{NO_CONFIG_HOME, Process};
use crate::probe::PATIENCE;

/// The maximum time for which a program may neither exit nor write to its standard output.
///
/// It only ends programs that hang. A limit for the whole run would assert the speed of the machine, because a script
/// of many steps takes several times as long beside other tests.
pub const RUN_PATIENCE: Duration = Duration::from_secs(300);

/// The time for a daemon to exit after SIGTERM, before it is killed.
const TERM_PATIENCE: Duration = Duration::from_secs(5);

/// Variables that select an HTTP proxy.
pub(crate) const PROXY_VARIABLES: [&str; 7] = [
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
];

/// Other variables that would change the behaviour of a program in a test, such as trusted certificates.
const MISLEADING: [&str; 6] = [
    "CURL_CA_BUNDLE",
    "CURL_HOME",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "SSH_AUTH_SOCK",
    "RUST_LOG",
];

/// The programs that tests outside `tests/system` may use, because a minimal installation of Linux has them.
const BASE_PROGRAMS: [&str; 3] = ["bash", "script", "sh"];

/// Returns the path of an installed program.
///
/// # Errors
/// If it is not installed. The error names the command that installs it.
pub fn find(program: &str) -> Result<PathBuf> {
    if matches!(&*crate::suite(), "smoke" | "simulated" | "loopback")
        && !BASE_PROGRAMS.contains(&program)
    {
        bail!("this suite must work without `{program}`: move the test to tests/system");
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Debian installs sshd and nginx here, which is not in the PATH of all users.
    std::env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin"), PathBuf::from("/usr/local/sbin")])
        .map(|dir| dir.join(program))
        .find(|candidate| candidate.is_file())
        .with_context(|| {
            format!("`{program}` is not installed: run tests/run --system, which installs it")
        })
}

/// Returns a command for an installed program, without the proxies and certificates in this environment.
///
/// # Errors
/// As [`find`].
pub fn command(program: &str) -> Result<Command> {
    let mut command = Command::new(find(program)?);
    command.env("LC_ALL", "C");
    // Scripts run `mesh`. Other programs, such as browsers, need a directory that they can write.
    if matches!(program, "sh" | "bash") {
        command.env("XDG_CONFIG_HOME", NO_CONFIG_HOME);
    }
    for name in PROXY_VARIABLES.into_iter().chain(MISLEADING) {
        command.env_remove(name);
    }
    Ok(command)
}

/// Returns a command for cargo, or for a script that calls it, with the environment of a shell.
pub fn with_cargo(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    // Cargo has set these variables for the package of this test. They would cause build scripts that depend on them
    // to run again, and their dependents to be rebuilt. The wrapper for lints is only for the build of the tests.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CARGO_PKG_")
            || name.starts_with("CARGO_MANIFEST_")
            || name == "RUSTC_WORKSPACE_WRAPPER"
        {
            command.env_remove(&*name);
        }
    }
    command
}

/// Returns a command for the cargo that runs this test.
pub fn cargo() -> Command {
    with_cargo(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// Returns the names of the workspace's crates, without those of tests and benchmarks.
///
/// # Errors
/// If cargo cannot read the workspace.
pub fn product_crates() -> Result<Vec<String>> {
    let text = must_finish(cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&text)?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    Ok(packages
        .filter(|package| package["publish"].is_null())
        .filter_map(|package| package["name"].as_str().map(str::to_owned))
        .collect())
}

/// Runs a command without a timeout, because it may compile or download, and returns its standard output.
///
/// # Errors
/// If it fails. The error contains its standard error.
pub fn must_finish(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Restricts this thread to its current core. The threads and programs that it starts later inherit this.
///
/// # Errors
/// If a system call fails.
pub fn pin_to_core() -> Result {
    let mut cores = nix::sched::CpuSet::new();
    cores.set(nix::sched::sched_getcpu()?)?;
    Ok(nix::sched::sched_setaffinity(
        nix::unistd::Pid::from_raw(0),
        &cores,
    )?)
}

/// The result of a program that has exited.
#[derive(Debug)]
pub struct Finished {
    /// The command line.
    pub command: String,
    /// The exit status.
    pub status: ExitStatus,
    /// The standard output.
    pub stdout: Vec<u8>,
    /// The standard error.
    pub stderr: String,
}

impl Finished {
    /// Returns the exit code; `None` if a signal ended the program.
    #[must_use]
    pub fn code(&self) -> Option<i32> {
        self.status.code()
    }

    /// Returns the standard output as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Checks that the program succeeded.
    ///
    /// # Errors
    /// If it failed. The error contains its output.
    pub fn must(self) -> Result<Self> {
        if self.status.success() {
            return Ok(self);
        }
        let start = String::from_utf8_lossy(&self.stdout[..self.stdout.len().min(4096)]);
        bail!(
            "{}: {}\n{start}\n{}",
            self.command,
            self.status,
            self.stderr
        )
    }
}

/// Runs a program without input until it exits.
///
/// # Errors
/// If it cannot be started, or hangs for [`RUN_PATIENCE`]. The error then contains the end of its output.
pub fn run(command: &mut Command) -> Result<Finished> {
    run_fed(command, |_| Ok(()))
}

/// Runs a program until it exits. `feed` writes its input.
///
/// # Errors
/// As [`run`].
pub fn run_fed(
    command: &mut Command,
    feed: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
) -> Result<Finished> {
    let mut stdout = Vec::new();
    let finished = run_piped(command, feed, |bytes| stdout.extend_from_slice(bytes));
    let finished = finished.map_err(|error| {
        let end = &stdout[stdout.len().saturating_sub(4096)..];
        anyhow!("{error:#}\n{}", String::from_utf8_lossy(end))
    })?;
    Ok(Finished { stdout, ..finished })
}

/// Runs a program until it exits. `feed` writes its input, and `take` receives its output in pieces.
///
/// # Errors
/// As [`run`].
pub fn run_piped(
    command: &mut Command,
    feed: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send,
    mut take: impl FnMut(&[u8]) + Send,
) -> Result<Finished> {
    let line = command_line(command);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {line}"))?;
    let (Some(mut stdin), Some(mut stdout), Some(mut stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        bail!("{line}: no pipes")
    };
    let has_written = &AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(move || feed(&mut stdin));
        let errors = scope.spawn(move || {
            let mut text = Vec::new();
            let _ = stderr.read_to_end(&mut text);
            String::from_utf8_lossy(&text).into_owned()
        });
        let reader = scope.spawn(move || {
            let mut buffer = vec![0; 256 << 10];
            while let Ok(read @ 1..) = stdout.read(&mut buffer) {
                has_written.store(true, Ordering::Relaxed);
                take(&buffer[..read]);
            }
        });
        let exited = wait(&mut child, RUN_PATIENCE, || {
            has_written.swap(false, Ordering::Relaxed)
        });
        if !matches!(exited, Ok(Some(_))) {
            // The threads end when the process closes its pipes.
            let _ = child.kill();
            let _ = child.wait();
        }
        let stderr = errors.join().unwrap_or_default();
        let read = reader.join();
        let written = writer.join();
        let Some(status) = exited? else {
            bail!("{line}: neither exited nor printed anything for {RUN_PATIENCE:?}\n{stderr}")
        };
        if read.is_err() {
            bail!("{line}: the reader of its output panicked");
        }
        match written {
            Ok(Ok(())) => {}
            // A program may exit before it has read all of its input. The test checks the result.
            Ok(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
            Ok(Err(error)) => bail!("{line}: cannot write its input: {error}\n{stderr}"),
            Err(_) => bail!("{line}: the writer of its input panicked\n{stderr}"),
        }
        Ok(Finished {
            command: line.clone(),
            status,
            stdout: Vec::new(),
            stderr,
        })
    })
}

/// Waits until a program exits. Returns `None` once it has made no progress for `patience`.
fn wait(
    child: &mut Child,
    patience: Duration,
    mut has_progressed: impl FnMut() -> bool,
) -> Result<Option<ExitStatus>> {
    let mut last_progress = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if has_progressed() {
            last_progress = Instant::now();
        } else if last_progress.elapsed() > patience {
            return Ok(None);
        }
        thread::sleep(Duration::from_millis(5));
    }
}

fn command_line(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for arg in command.get_args() {
        line.push(' ');
        line.push_str(&arg.to_string_lossy());
    }
    line
}

/// A server in the background. It is stopped when this is dropped.
pub struct Daemon {
    process: Process,
    name: String,
}

impl Daemon {
    /// Starts a server, and waits until it listens on `address`, which must be an IPv4 address.
    ///
    /// # Errors
    /// If it cannot be started, exits or does not listen. The error contains its output.
    pub fn start(command: Command, address: SocketAddr) -> Result<Self> {
        let name = command_line(&command);
        let mut daemon = Self {
            process: Process::spawn(command)?,
            name,
        };
        let started = Instant::now();
        while !is_listening(address)? {
            if let Some(status) = daemon.process.try_wait()? {
                bail!("{}: exited ({status}):\n{}", daemon.name, daemon.log());
            }
            if started.elapsed() > PATIENCE {
                bail!(
                    "{}: does not listen on {address}:\n{}",
                    daemon.name,
                    daemon.log()
                );
            }
            thread::sleep(Duration::from_millis(10));
        }
        Ok(daemon)
    }

    /// Starts a server, and waits until its output contains `ready`.
    ///
    /// # Errors
    /// As [`Daemon::start`].
    pub fn start_when(command: Command, ready: &str) -> Result<Self> {
        let name = command_line(&command);
        let mut process = Process::spawn(command)?;
        process.wait_for_log(ready)?;
        Ok(Self { process, name })
    }

    /// Waits until the output contains `text` at least `times` times.
    ///
    /// # Errors
    /// As [`Process::wait_for_logs`].
    pub fn wait_for_logs(&mut self, text: &str, times: usize) -> Result {
        self.process.wait_for_logs(text, times)
    }

    /// Returns the output so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.process.log()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // On SIGTERM, a server such as nginx also stops its child processes. If it were killed, they would continue.
        if matches!(self.process.try_wait(), Ok(None)) && self.process.signal("TERM").is_ok() {
            let started = Instant::now();
            while matches!(self.process.try_wait(), Ok(None)) && started.elapsed() < TERM_PATIENCE {
                thread::sleep(Duration::from_millis(10));
            }
        }
    }
}

/// Whether a TCP socket listens on this address. This does not connect to it, because iperf3 would accept the
/// connection as its only client.
fn is_listening(address: SocketAddr) -> Result<bool> {
    const LISTEN: &str = "0A";
    let IpAddr::V4(ip) = address.ip() else {
        bail!("{address} is not an IPv4 address")
    };
    // The kernel prints the address in the byte order of this machine.
    let local = format!(
        "{:08X}:{:04X}",
        u32::from_ne_bytes(ip.octets()),
        address.port()
    );
    let sockets = std::fs::read_to_string("/proc/net/tcp")?;
    Ok(sockets.lines().any(|line| {
        let fields: Vec<_> = line.split_whitespace().take(4).collect();
        matches!(fields[..], [_, at, _, state] if at == local && state == LISTEN)
    }))
}

/// Computes a SHA-256 digest, in the format of sha256sum(1).
#[derive(Clone)]
pub struct Sha256(digest::Context);

impl Default for Sha256 {
    fn default() -> Self {
        Self(digest::Context::new(&digest::SHA256))
    }
}

impl Sha256 {
    /// Returns the digest of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> String {
        let mut sha256 = Self::default();
        sha256.update(bytes);
        sha256.finish()
    }

    /// Adds bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest in hexadecimal digits.
    #[must_use]
    pub fn finish(self) -> String {
        self.0
            .finish()
            .as_ref()
            .iter()
            .fold(String::new(), |mut text, byte| {
                // Writing to a String cannot fail.
                let _ = write!(text, "{byte:02x}");
                text
            })
    }
}

/// Returns the peak of resident memory of a process (`VmHWM`), in bytes.
///
/// # Errors
/// If there is no such process.
pub fn peak_resident_bytes(process: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .context("no VmHWM")?;
    let kib: u64 = line
        .trim()
        .strip_suffix("kB")
        .context("not in kB")?
        .trim()
        .parse()?;
    Ok(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_without_progress_hangs() -> Result {
        for is_progressing in [true, false] {
            let mut child = command("sh")?
                .args(["-c", "read -r line"])
                .stdin(Stdio::piped())
                .spawn()?;
            let mut input = child.stdin.take();
            let mut checks = 0;
            let status = wait(&mut child, Duration::ZERO, || {
                checks += 1;
                if checks == 10 {
                    input.take();
                }
                is_progressing
            })?;
            drop(input);
            child.wait()?;
            assert_eq!(status.is_some(), is_progressing);
        }
        Ok(())
    }
}
