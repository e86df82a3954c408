//! A cluster, and a user's fresh account.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use certs::{Authority, Issued, Kind};
use mesh_harness::binary::{self, Process};
use mesh_harness::pki::issue_aged;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, programs};
use node::config::join::JoinFile;
use tempfile::TempDir;

pub(super) const CLUSTER: &str = "test.example.com";

/// Starts a proxy and the agent `a1`. `more` continues the config of the proxy.
pub(super) fn cluster(more: &str) -> Result<Fleet> {
    let mut fleet = Fleet::new(1, 1)?;
    fleet.start_proxy(0, 1, more)?;
    fleet.start_agent(1, &[0], 0)?;
    Ok(fleet)
}

/// Runs `mesh certs bundle`, and returns the file.
pub(super) fn bundle(fleet: &Fleet, kind: &str, name: &str) -> Result<String> {
    let proxy = fleet.proxies[0].quic.to_string();
    let args = [
        "certs", "bundle", kind, name, "--dir", ".", "--proxy", &proxy,
    ];
    binary::must(fleet.dir(), &args)
}

/// Returns a file of alice whose renewal is due.
pub(super) fn overdue(fleet: &Fleet) -> Result<String> {
    let authority = Authority::load(fleet.dir())?;
    join_file(fleet, issue_aged(&authority, Kind::User, "alice", 5)?)
}

pub(super) fn join_file(fleet: &Fleet, issued: Issued) -> Result<String> {
    let ca = fs::read_to_string(fleet.dir().join("ca.pem"))?;
    let proxies = vec![fleet.proxies[0].quic.to_string()];
    Ok(JoinFile::new(proxies, ca, issued.cert_pem, issued.key_pem).to_text("")?)
}

pub(super) fn start_signer(fleet: &Fleet, name: &str) -> Result<Process> {
    fs::write(
        fleet.dir().join("signer.join"),
        bundle(fleet, "agent", name)?,
    )?;
    let serve = ["certs", "serve", "--dir", ".", "--join", "signer.join"];
    let mut signer = Process::start(fleet.dir(), &serve)?;
    signer.wait_for_log("ready: renews certificates")?;
    Ok(signer)
}

/// An empty home directory, whose name needs quoting for the shell and for ssh.
pub(super) struct Account(TempDir);

impl Account {
    pub(super) fn new() -> Result<Self> {
        let prefix = "mesh it's 100%h $HOME #";
        Ok(Self(tempfile::Builder::new().prefix(prefix).tempdir()?))
    }

    pub(super) fn home(&self) -> &Path {
        self.0.path()
    }

    /// A file in the directory of the logins.
    pub(super) fn stored(&self, name: &str) -> PathBuf {
        self.home().join(".config/mesh/logins").join(name)
    }

    /// The content of the login to [`CLUSTER`].
    pub(super) fn login_text(&self) -> Result<String> {
        Ok(fs::read_to_string(self.stored(&format!("{CLUSTER}.join")))?)
    }

    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result {
        Ok(fs::write(self.home().join(name), content)?)
    }

    /// Returns `mesh LINE`. Words such as `MESH_PROXY=x` set variables.
    pub(super) fn command(&self, line: &str) -> Result<Command> {
        let mut command = binary::program()?;
        command.env_clear().env("HOME", self.home());
        for word in line.split(' ') {
            match word.split_once('=').filter(|_| word.starts_with("MESH_")) {
                Some((name, value)) => command.env(name, value),
                None => command.arg(word),
            };
        }
        command.current_dir(self.home());
        Ok(command)
    }

    /// Runs `mesh LINE`, which must exit with `code` and print `expected`. Returns all output.
    pub(super) fn mesh(&self, line: &str, code: i32, expected: &str) -> Result<String> {
        let finished = programs::run(&mut self.command(line)?)?;
        let output = finished.text() + &finished.stderr;
        ensure!(
            finished.code() == Some(code) && output.contains(expected),
            "mesh {line}: {:?}, expected {code} and `{expected}`: {output}",
            finished.code()
        );
        Ok(output)
    }

    /// Saves `file` as `alice.join`, and logs in with it.
    pub(super) fn login(&self, file: &str) -> Result<String> {
        self.write("alice.join", file)?;
        self.mesh("login alice.join", 0, "logged in to")
    }
}
