//! An office with a proxy and an agent, and a laptop at the other end of an emulated link.
//!
//! Each process has a mount namespace of its own from `ip netns exec`, so its mounts do not change the host.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use mesh_harness::sshd::Sshd;
use tempfile::TempDir;

use crate::compare::distance;
use crate::link::namespace::{NEAR, SERVICE};
use crate::link::tun::TunLink;
use crate::process::{Process, find, output, run};
use crate::subjects::START_PATIENCE;
use crate::subjects::node::{AGENT_TLS, PROXY_TLS, USER_GRANT, binary, certificates, certs};

/// The number of files of the workload `files`.
pub(super) const FILES: usize = 32;

/// The number of names that only the agent can resolve.
pub(super) const NAMES: usize = 5;

const MBIT_PER_S: u32 = 200;

const PROXY_PORT: u16 = 7443;
const SSH_PORT: u16 = 2200;

/// Prepares a process of the office: it resolves the remote names.
const OFFICE_MOUNTS: &str = "mount --bind hosts /etc/hosts";

/// Prepares a process of the laptop: it does not see the files of the workloads, and cannot change the host's names.
const LAPTOP_MOUNTS: &str =
    "mount --bind laptop-hosts /etc/hosts; mount -t tmpfs -o mode=755 none office";

pub(super) fn remote_name(number: usize) -> String {
    format!("n{number}.office.test")
}

/// Both ends of the link. The agent `a1` has the workloads `plain`, `files` and `volume`.
#[derive(Debug)]
pub(super) struct Lab {
    nodes: Vec<Process>,
    link: TunLink,
    // Declared last, so that it is dropped after the processes that write to it.
    dir: TempDir,
}

/// A running `mesh session start`.
#[derive(Debug)]
pub(super) struct Session {
    process: Process,
    workload: String,
}

/// An sshd in the office.
pub(super) struct OfficeSshd {
    /// ssh with its options, as a line for a shell.
    pub(super) command: String,
    pub(super) host: String,
    _sshd: Sshd,
}

/// The directory of the volume, mounted on the laptop by plain sshfs.
#[derive(Debug)]
pub(super) struct Sshfs {
    pub(super) directory: String,
    _process: Process,
}

/// The result of a script.
#[derive(Debug)]
pub(super) struct Timed {
    pub(super) elapsed: Duration,
    pub(super) output: String,
}

impl Lab {
    pub(super) async fn start(rtt_ms: u32) -> anyhow::Result<Self> {
        find("pasta", "passt")?;
        let mut lab = Self {
            nodes: Vec::new(),
            link: TunLink::new(distance::link(rtt_ms, MBIT_PER_S), "cubic")?,
            dir: tempfile::Builder::new().prefix("mesh-benches-").tempdir()?,
        };
        lab.write_files()?;
        // pasta copies the interface that has the default route, and older versions reject a TUN device. The office has
        // a route of its own.
        let [_, laptop] = lab.link.namespaces();
        run(Command::new("ip").args([
            "-n",
            &laptop,
            "route",
            "add",
            "default",
            "via",
            &SERVICE.to_string(),
        ]))?;
        for (name, ready) in [
            ("proxy", "proxy started"),
            ("agent", "connected to a proxy"),
        ] {
            let mut command = lab.in_office(&binary()?);
            command.args(["--config", &format!("{name}.toml")]);
            let mut node = Process::start(command, lab.dir.path(), name)?;
            node.logged(ready, START_PATIENCE).await?;
            lab.nodes.push(node);
        }
        Ok(lab)
    }

    pub(super) fn workload_file(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("office/f{number}"))
    }

    /// The directory of the volume in the office.
    pub(super) fn volume(&self) -> PathBuf {
        self.dir.path().join("office/volume")
    }

    /// The directory of the volume in a session.
    pub(super) fn volume_mount(&self) -> String {
        self.dir.path().join("mounted").display().to_string()
    }

    pub(super) async fn session(&self, workload: &str) -> anyhow::Result<Session> {
        let workload = format!("a1/{workload}");
        let mut command = self.on_laptop(&binary()?)?;
        command.args(["session", "start", &workload]);
        let mut process = Process::start(command, self.dir.path(), "session")?;
        process.logged("inspector", START_PATIENCE).await?;
        Ok(Session { process, workload })
    }

    /// Starts a `mesh forward` on the laptop.
    pub(super) async fn forward(&self) -> anyhow::Result<Process> {
        let mut command = self.on_laptop(&binary()?)?;
        command.args(["forward", "--json", "8001:a1/127.0.0.1:80"]);
        let mut process = Process::start(command, self.dir.path(), "forward")?;
        process.logged("\"ready\"", START_PATIENCE).await?;
        Ok(process)
    }

    pub(super) fn sshd(&self) -> anyhow::Result<OfficeSshd> {
        let addr = SocketAddr::new(NEAR.into(), SSH_PORT);
        let sshd = Sshd::start_moved(addr, |sshd| {
            let mut moved = self.in_office(sshd.get_program().as_ref());
            moved.args(sshd.get_args());
            moved
        })?;
        let ssh = sshd.client("ssh", addr)?;
        let options: Vec<_> = ssh.get_args().map(|word| word.to_string_lossy()).collect();
        Ok(OfficeSshd {
            // The default key exchange takes as long as a round trip on a slow machine.
            command: format!(
                "ssh -o KexAlgorithms=curve25519-sha256 {}",
                options.join(" ")
            ),
            host: NEAR.to_string(),
            _sshd: sshd,
        })
    }

    pub(super) async fn sshfs(&self, sshd: &OfficeSshd) -> anyhow::Result<Sshfs> {
        let mount = self.dir.path().join("sshfs");
        fs::create_dir(&mount)?;
        let mut command = self.on_laptop(&find("sshfs", "sshfs")?)?;
        command
            .args(["-f", "-o", &format!("ssh_command={}", sshd.command)])
            .arg(format!("{}:{}", sshd.host, self.volume().display()))
            .arg(&mount);
        let mut process = Process::start(command, self.dir.path(), "sshfs")?;
        // Only the mount namespace of sshfs has the mount.
        let directory = format!("/proc/{}/root{}", process.id(), mount.display());
        let mounted = async {
            while !fs::read_to_string(format!("/proc/{}/mounts", process.id()))?
                .contains(&*mount.to_string_lossy())
            {
                process.must_run()?;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            anyhow::Ok(fs::metadata(&directory)?)
        };
        tokio::time::timeout(START_PATIENCE, mounted)
            .await
            .context("sshfs did not mount")??;
        Ok(Sshfs {
            directory,
            _process: process,
        })
    }

    /// Runs a script of bash on the laptop, or in a session there. The time excludes the entry into either.
    pub(super) fn time(&self, session: Option<&Session>, script: &str) -> anyhow::Result<Timed> {
        let mut command = match session {
            None => self.on_laptop("bash".as_ref())?,
            Some(session) => {
                let mut command = self.on_laptop(&binary()?)?;
                command.args(["session", "exec", &session.workload, "--", "bash"]);
                command
            }
        };
        let timed = format!(
            "set -e; began=$EPOCHREALTIME; {script}; printf '\\n%s' $((${{EPOCHREALTIME//[.,]}} - ${{began//[.,]}}))"
        );
        let text = output(command.args(["-c", &timed]))?;
        let (output, micros) = text
            .rsplit_once('\n')
            .context("the script printed no time")?;
        Ok(Timed {
            elapsed: Duration::from_micros(micros.parse()?),
            output: output.to_owned(),
        })
    }

    fn write_files(&self) -> anyhow::Result<()> {
        let dir = self.dir.path();
        certificates(dir)?;
        certs(dir, &["issue", "user", "alice"])?;
        for name in ["office/volume", "home", "bin"] {
            fs::create_dir_all(dir.join(name))?;
        }
        symlink(binary()?, dir.join("bin/mesh"))?;
        let files: Vec<_> = (0..FILES)
            .map(|number| self.workload_file(number))
            .collect();
        for file in &files {
            fs::write(file, [b'x'; 500])?;
        }
        let names: Vec<_> = (0..NAMES).map(remote_name).collect();
        let hosts = format!("127.0.0.1 localhost\n10.77.0.9 {}\n", names.join(" "));
        fs::write(dir.join("hosts"), hosts)?;
        fs::write(dir.join("laptop-hosts"), "127.0.0.1 localhost\n")?;
        // Nothing listens there, so no query waits for the name servers of the host.
        fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\n")?;

        let proxy = format!(
            "role = 'proxy'\n{PROXY_TLS}[quic]\nlisten = '{NEAR}:{PROXY_PORT}'\n{USER_GRANT}"
        );
        fs::write(dir.join("proxy.toml"), proxy)?;
        let workload =
            |name: &str| format!("[[workload]]\nname = '{name}'\nwho = ['user:alice']\n");
        let agent = [
            format!("role = 'agent'\n{AGENT_TLS}[agent]\nproxies = ['{NEAR}:{PROXY_PORT}']\n"),
            "allow = ['127.0.0.1:80', '10.77.0.0/16:*', '*.office.test:*']\n".to_owned(),
            workload("plain"),
            workload("files"),
            format!("files = {files:?}\n"),
            workload("volume"),
            format!(
                "volumes = [{{ name = 'data', path = {:?}, mount = {:?} }}]\n",
                self.volume(),
                self.volume_mount()
            ),
        ];
        Ok(fs::write(dir.join("agent.toml"), agent.concat())?)
    }

    fn in_office(&self, program: &Path) -> Command {
        let [office, _] = self.link.namespaces();
        self.command(&office, OFFICE_MOUNTS, program)
    }

    fn on_laptop(&self, program: &Path) -> anyhow::Result<Command> {
        let [_, laptop] = self.link.namespaces();
        let dir = self.dir.path();
        let path = std::env::var("PATH")?;
        let mut command = self.command(&laptop, LAPTOP_MOUNTS, program);
        command
            .env_clear()
            .env("PATH", format!("{}:{path}", dir.join("bin").display()))
            .env("HOME", dir.join("home"))
            .env("XDG_RUNTIME_DIR", dir.join("home"))
            .env("MESH_PROXY", format!("{NEAR}:{PROXY_PORT}"))
            .env("MESH_IDENTITY", dir.join("alice.pem"));
        Ok(command)
    }

    /// `ip` and `sh` replace themselves with the program, so the measured process is the started one.
    fn command(&self, namespace: &str, mounts: &str, program: &Path) -> Command {
        let script = format!("mount --bind resolv.conf /etc/resolv.conf; {mounts}; exec \"$@\"");
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", namespace, "sh", "-ec", &script, "sh"])
            .arg(program)
            .current_dir(self.dir.path());
        command
    }
}

impl Session {
    pub(super) fn id(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // A session that is killed cannot end its own processes.
        if let Err(error) = self.process.terminate() {
            eprintln!("could not end the session: {error:#}");
        }
    }
}
