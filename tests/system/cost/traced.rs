//! A program under strace, which writes a line for each system call of each thread. strace needs no privileges, because
//! it starts the program itself.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};

/// System calls by name.
pub(crate) type Calls = BTreeMap<String, u64>;

/// A `node` process under strace.
pub(crate) struct Traced {
    process: Process,
    trace: PathBuf,
}

impl Traced {
    /// Starts `mesh --config <name>.toml` in `dir`, and waits until it logs `ready`.
    pub(crate) fn start(dir: &Path, name: &str, ready: &str) -> Result<Self> {
        // The trace is not in the config's directory, because the node watches that and each line would wake it.
        let traces = dir.join("traces");
        fs::create_dir_all(&traces)?;
        let trace = traces.join(format!("{name}.trace"));
        let mut command = Command::new("strace");
        command
            .args(["-f", "-qq", "-e", "raw=all", "-e", "signal=none", "-o"])
            .arg(&trace)
            .arg(binary::path()?)
            .args(["--config", &format!("{name}.toml")])
            .current_dir(dir)
            .env_remove("RUST_LOG");
        let mut process = Process::spawn(command).context(
            "strace is needed (Debian's package `strace`; tests/run --system installs it)",
        )?;
        process.wait_for_log(ready)?;
        Ok(Self { process, trace })
    }

    /// Waits until the program has logged `text` this many times.
    pub(crate) fn wait_for_logs(&mut self, text: &str, times: usize) -> Result {
        self.process.wait_for_logs(text, times)
    }

    /// Returns the current end of the trace.
    pub(crate) fn mark(&self) -> Result<u64> {
        Ok(fs::metadata(&self.trace)?.len())
    }

    /// Returns the calls since `mark`.
    pub(crate) fn since(&self, mark: u64) -> Result<Calls> {
        let mut file = File::open(&self.trace)?;
        file.seek(SeekFrom::Start(mark))?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        Ok(calls(&text))
    }

    /// Returns the process ID of the program, which is a child of strace.
    fn pid(&self) -> Result<u32> {
        let strace = self.process.id();
        let children = fs::read_to_string(format!("/proc/{strace}/task/{strace}/children"))?;
        let pid = children.split_whitespace().next().context("no child")?;
        Ok(pid.parse()?)
    }
}

impl Drop for Traced {
    /// Kills the program first, because it would survive the death of strace.
    fn drop(&mut self) {
        if let Ok(pid) = self.pid() {
            let _ = Command::new("kill")
                .args(["-s", "KILL", &pid.to_string()])
                .status();
        }
    }
}

/// Counts the calls in a trace. A call that another thread interrupts has two lines, the second of which contains
/// "resumed" and is not counted. The first line may be incomplete.
fn calls(trace: &str) -> Calls {
    let mut calls = Calls::new();
    for line in trace.lines() {
        let Some((pid, call)) = line.split_once(' ') else {
            continue;
        };
        let Some((name, _)) = call.trim_start().split_once('(') else {
            continue;
        };
        if pid.bytes().all(|byte| byte.is_ascii_digit()) && !name.contains(['<', ' ']) {
            *calls.entry(name.to_owned()).or_default() += 1;
        }
    }
    calls
}

#[test]
fn each_call_counts_once() {
    let trace = "0x5) = 0x1\n\
        12 epoll_wait(0x3, 0x7f, 0x400, 0xffffffff <unfinished ...>\n\
        7 recvmmsg(0x9, 0x7f, 0x20, 0, NULL) = -1 EAGAIN (Resource temporarily unavailable)\n\
        7 sendmsg(0x9, 0x7ffe, 0)           = 0x3908\n\
        12 <... epoll_wait resumed>)        = 0x1\n\
        12 sendmsg(0x9, 0x7ffe, 0)          = 0x3908\n\
        12 +++ exited with 0 +++\n";
    let expected = [("epoll_wait", 1), ("recvmmsg", 1), ("sendmsg", 2)];
    let expected = expected.map(|(name, count)| (name.to_owned(), count));
    assert_eq!(calls(trace), Calls::from(expected));
}
