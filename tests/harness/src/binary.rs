//! Runs the `mesh` binary as an operator does.

#![expect(clippy::disallowed_methods, reason = "it runs in real time")]

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Output, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::Result;
use crate::netns::Namespace;
use crate::probe::{Metrics, PATIENCE};
use crate::programs;

/// The variable with the path of the binary that `tests/run` has built.
const BUILT_VARIABLE: &str = "MESH_TEST_NODE";

/// Returns the path of the `mesh` binary. Builds it first, unless `tests/run` has done so.
///
/// # Errors
/// If it cannot be built.
pub fn path() -> Result<PathBuf> {
    crate::raise_file_limit()?;
    if let Some(path) = std::env::var_os(BUILT_VARIABLE) {
        return Ok(path.into());
    }
    static BUILT: OnceLock<std::result::Result<PathBuf, String>> = OnceLock::new();
    BUILT
        .get_or_init(|| build().map_err(|error| format!("{error:#}")))
        .clone()
        .map_err(anyhow::Error::msg)
}

fn build() -> Result<PathBuf> {
    // The path of the test is target/<profile>/build/<package>/<hash>/out/<test>.
    let test = std::env::current_exe()?;
    let profile = test
        .ancestors()
        .nth(5)
        .context("not in a target directory")?;
    let release = profile.file_name().is_some_and(|name| name == "release");
    let mut command = programs::cargo();
    // With a test among its targets, the build has the features of `cargo test`, and reuses its crates.
    command
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .args(["build", "--quiet", "--bins", "--test", "smoke"]);
    if release {
        command.arg("--release");
    }
    let target_dir = profile.parent().context("not in a target directory")?;
    let status = command.arg("--target-dir").arg(target_dir).status()?;
    if !status.success() {
        bail!("cannot build the binary: {status}");
    }
    Ok(profile.join("mesh"))
}

/// The value of `XDG_CONFIG_HOME` that hides the logins of the person who runs the tests. Nothing can be created there.
pub const NO_CONFIG_HOME: &str = "/dev/null/config";

/// The value of `STATE_DIRECTORY` with which nodes of the same name share no state, and write nothing to the home of the
/// person who runs the tests. Nothing can be created there. `tests/tools/runner` sets it too.
pub const NO_STATE_DIRECTORY: &str = "/dev/null/state";

/// Returns the command `mesh`, without logins and without a default state directory that it can write.
///
/// # Errors
/// As [`path`].
pub fn program() -> Result<Command> {
    let mut command = Command::new(path()?);
    command.env("XDG_CONFIG_HOME", NO_CONFIG_HOME);
    command.env("STATE_DIRECTORY", NO_STATE_DIRECTORY);
    crate::wall_clock::apply(&mut command);
    Ok(command)
}

/// Returns the command `mesh ARGS` in `dir`, without the logins, the log filter and the HTTP proxy of this environment.
///
/// # Errors
/// As [`path`].
pub fn command(dir: &Path, args: &[&str]) -> Result<Command> {
    let mut command = program()?;
    command.args(args).current_dir(dir).env_remove("RUST_LOG");
    for name in programs::PROXY_VARIABLES {
        command.env_remove(name);
    }
    Ok(command)
}

/// Runs the binary until it exits.
///
/// # Errors
/// If it cannot be started.
pub fn run(dir: &Path, args: &[&str]) -> Result<Output> {
    Ok(command(dir, args)?.output()?)
}

/// Runs the binary until it exits successfully, and returns its standard output.
///
/// # Errors
/// If it fails. The error contains its output.
pub fn must(dir: &Path, args: &[&str]) -> Result<String> {
    let output = run(dir, args)?;
    if !output.status.success() {
        bail!(
            "node {}: {}\n{}{}",
            args.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// A running process of the `mesh` binary or of another program. It is killed when this is dropped.
pub struct Process {
    child: Child,
    /// The output. It is a file and not a pipe, so that it can be read at any time.
    log: File,
}

impl Process {
    /// Starts `node ARGS` in `dir`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(dir: &Path, args: &[&str]) -> Result<Self> {
        Self::spawn(command(dir, args)?)
    }

    /// Starts `node ARGS` in `dir` and a network namespace.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start_in(namespace: &Namespace, dir: &Path, args: &[&str]) -> Result<Self> {
        Self::spawn(namespace.moved(&command(dir, args)?))
    }

    /// Starts any program, without input.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn spawn(mut command: Command) -> Result<Self> {
        command.stdin(Stdio::null());
        Ok(Self::spawned(command)?.0)
    }

    /// Starts any program, and returns its standard input.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn spawn_with_input(mut command: Command) -> Result<(Self, ChildStdin)> {
        command.stdin(Stdio::piped());
        let (process, stdin) = Self::spawned(command)?;
        Ok((process, stdin.context("no standard input")?))
    }

    fn spawned(mut command: Command) -> Result<(Self, Option<ChildStdin>)> {
        // The file has no name, so that the kernel deletes it when the last process closes it.
        let log = tempfile::tempfile()?;
        let mut child = command
            .stdout(log.try_clone()?)
            .stderr(log.try_clone()?)
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        let stdin = child.stdin.take();
        Ok((Self { child, log }, stdin))
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the output so far, of both standard output and standard error.
    #[must_use]
    pub fn log(&self) -> String {
        let mut log = Vec::new();
        let mut piece = [0; 64 << 10];
        // Reading at an explicit offset does not move the file position at which the process writes.
        while let Ok(read @ 1..) = self.log.read_at(&mut piece, log.len() as u64) {
            log.extend_from_slice(&piece[..read]);
        }
        String::from_utf8_lossy(&log).trim_end().to_owned()
    }

    /// Waits for a line of the log that contains `text`.
    ///
    /// # Errors
    /// If the process exits first, or after [`PATIENCE`]. The error contains the log.
    pub fn wait_for_log(&mut self, text: &str) -> Result {
        self.wait_for_logs(text, 1)
    }

    /// Waits until the log contains `text` at least `times` times.
    ///
    /// # Errors
    /// As [`Self::wait_for_log`].
    pub fn wait_for_logs(&mut self, text: &str, times: usize) -> Result {
        let started = Instant::now();
        loop {
            // Before the log is read, because the text can be the last output.
            let exited = self.child.try_wait()?;
            if self.log().matches(text).count() >= times {
                return Ok(());
            }
            if let Some(status) = exited {
                bail!(
                    "the process exited ({status}) before it logged `{text}`:\n{}",
                    self.log()
                );
            }
            if started.elapsed() > PATIENCE {
                bail!("the process did not log `{text}`:\n{}", self.log());
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Runs `action`, and waits until the log has `text` once more than before.
    ///
    /// # Errors
    /// That of `action`, or after [`PATIENCE`]. The latter contains the log.
    pub fn logs_after(&self, text: &str, action: impl FnOnce() -> Result) -> Result {
        let before = self.log().matches(text).count();
        action()?;
        let started = Instant::now();
        while self.log().matches(text).count() == before {
            if started.elapsed() > PATIENCE {
                bail!("the process did not log `{text}` again:\n{}", self.log());
            }
            thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Runs `change`, which edits files of this node, and waits until the node has noticed and applied that.
    ///
    /// # Errors
    /// As [`Self::logs_after`].
    pub fn reloads_after(&self, change: impl FnOnce() -> Result) -> Result {
        self.logs_after(": changed: ", change)
    }

    /// Sends a signal. `name` is as for kill(1).
    ///
    /// # Errors
    /// If there is no such process.
    pub fn signal(&self, name: &str) -> Result {
        let signal: Signal = format!("SIG{name}").parse()?;
        kill(Pid::from_raw(self.id().cast_signed()), signal)
            .with_context(|| format!("kill -s {name}"))
    }

    /// Returns the exit status, if the process has exited.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// After [`PATIENCE`]. The error contains the log.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if started.elapsed() > PATIENCE {
                bail!("the process did not exit:\n{}", self.log());
            }
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Fetches the metrics of a running node.
///
/// # Errors
/// If they cannot be fetched or parsed.
pub async fn metrics(listener: SocketAddr) -> Result<Metrics> {
    Metrics::parse(&crate::http::get(listener, "/metrics").await?.text())
}
