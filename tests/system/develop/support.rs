//! A developer's laptop, and a remote host with a proxy, an agent and services on its loopback interface.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::netns::Namespace;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{self, run};
use tempfile::TempDir;

/// The programs that switch to a user.
pub(super) const ROOT: &str = "env HOME=/root";
pub(super) const DEV: &str = "setpriv --reuid=2001 --regid=2001 --clear-groups env HOME=/home/dev";
pub(super) const OTHER: &str = "setpriv --reuid=2002 --regid=2002 --clear-groups";

/// Shell functions for all scripts. `eventually` repeats a command for a minute.
const PRELUDE: &str = r#"eventually() { for _ in $(seq 600); do eval "$*" >/dev/null 2>&1 && return; sleep 0.1; done; echo "never true: $*" >&2; return 1; }"#;

const AGENT: &str = r#"
[agent]
proxies = ["10.99.0.1:7441", "10.99.0.1:7442"]
namespace = "shop"

[[service]]
name = "web"
address = "127.0.0.1:8001"

[[service]]
name = "users"
address = "127.0.0.1:8001"
port = 80
aliases = ["www.internal", "printer"]

[[service]]
name = "orders"
address = "127.0.0.1:8080"

[[service]]
name = "db"
address = "127.0.0.1:5432"

[[workload]]
name = "web"
who = ["user:alice", "user:b*"]
env = { LOG_LEVEL = "info", mixed_Case = "yes" }
env_files = ["/etc/web/env"]
env_dirs = ["/shared/variables"]
secret_files = ["/etc/web/secrets"]
secrets_for = ["user:alice"]
files = ["/etc/web/app.yaml", "/config/web/root.yaml"]

[[workload]] # The second.
name = "jobs"
who = ["user:alice"]
"#;

/// A host with its own network and file system. Dropping it kills its processes.
pub(super) struct Host {
    init: Process,
    pub(super) network: Namespace,
    _root: TempDir,
}

impl Host {
    pub(super) fn boot(name: &str, shared: &Path) -> Result<Self> {
        let (network, root) = (Namespace::new(name)?, tempfile::tempdir()?);
        let mut command = network.command("unshare")?;
        command
            .args(["--mount", "sh", "-c", include_str!("host.sh"), "host.sh"])
            .args([root.path(), shared, &binary::path()?]);
        let mut init = Process::spawn(command)?;
        init.wait_for_log("booted")?;
        Ok(Self {
            init,
            network,
            _root: root,
        })
    }

    pub(super) fn command(&self, user: &str, script: &str) -> Result<Command> {
        let mut command = programs::command("nsenter")?;
        command.env_clear().envs([
            ("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"),
            ("MESH_PROXY", "10.99.0.1:7441,10.99.0.1:7442"),
            ("MESH_IDENTITY", "/shared/alice.pem"),
            ("TEST_HOST", &self.init.id().to_string()),
            ("PRELUDE", PRELUDE),
        ]);
        command.args(["--mount", "--net", "--target", &self.init.id().to_string()]);
        // `setsid` only serves to leave the test runner's terminal. It also gives the script as much CPU time as all
        // other tests have together (autogroups, in sched(7)).
        if fs::File::open("/dev/tty").is_ok() {
            command.arg("setsid");
        } else {
            command.process_group(0);
        }
        command.args(user.split(' '));
        command.args([
            "sh",
            "-ec",
            &format!("eval \"$PRELUDE\"; cd /home/dev; {script}"),
        ]);
        Ok(command)
    }

    /// Runs a script that must succeed, and returns its output.
    pub(super) fn sh(&self, user: &str, script: &str) -> Result<String> {
        Ok(run(&mut self.command(user, script)?)?
            .must()?
            .text()
            .trim_end()
            .to_owned())
    }

    /// Runs a script that must exit with `code`, and write `message` to standard error.
    pub(super) fn exits(&self, user: &str, script: &str, code: i32, message: &str) -> Result {
        let finished = run(&mut self.command(user, script)?)?;
        ensure!(
            finished.code() == Some(code) && finished.stderr.contains(message),
            "{script}: {}: {}",
            finished.status,
            finished.stderr
        );
        Ok(())
    }

    /// Starts a program, and waits until it prints `ready`.
    pub(super) fn start(&self, user: &str, program: &str, ready: &str) -> Result<Process> {
        let mut process = Process::spawn(self.command(user, &format!("exec {program}"))?)?;
        process.wait_for_log(ready)?;
        Ok(process)
    }

    /// Returns the id of the process of the session that `exec` has started.
    pub(super) fn session_pid(&self, exec: &Process) -> Result<String> {
        self.sh(ROOT, &format!("pgrep -P {} -f -- --background", exec.id()))
    }

    /// Sends a signal to the session that `exec` has started.
    pub(super) fn signal_session(&self, exec: &Process, signal: &str) -> Result {
        self.sh(ROOT, &format!("kill -{signal} {}", self.session_pid(exec)?))
            .map(drop)
    }

    /// The ids of all processes that were started on this host, and of their descendants.
    pub(super) fn processes(&self) -> Vec<String> {
        let marker = format!("TEST_HOST={}\0", self.init.id());
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        all.filter(|entry| {
            String::from_utf8_lossy(&fs::read(entry.path().join("environ")).unwrap_or_default())
                .contains(&marker)
        })
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
    }

    /// Everything that a session must not change, or must restore.
    pub(super) fn snapshot(&self) -> Result<String> {
        self.sh(ROOT, "cat /etc/hosts /etc/resolv.conf /proc/mounts; nft list ruleset; ip -4 route; ip -4 -o address; ls -A / /etc /tmp /run")
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = Command::new("kill")
            .arg("-9")
            .args(self.processes())
            .output();
    }
}

pub(super) struct Office {
    pub(super) agent: Process,
    pub(super) proxy: Process,
    pub(super) laptop: Host,
    pub(super) remote: Host,
    pub(super) shared: Fleet,
}

impl Office {
    pub(super) fn start() -> Result<Self> {
        Self::with(AGENT, "")
    }

    /// Starts with this config of a1, and with more lines after `[proxy]` of p1.
    pub(super) fn with(agent: &str, proxy: &str) -> Result<Self> {
        let shared = Fleet::new(0, 0)?;
        let (dir, pki) = (shared.dir(), &shared.pki);
        for user in ["alice", "bob", "carol"] {
            shared.issue(Kind::User, user)?;
        }
        fs::create_dir(dir.join("renewed"))?;
        fs::create_dir(dir.join("authority"))?;
        pki.authority().save(&dir.join("authority"))?;
        pki.write(&dir.join("renewed"), Kind::User, "alice")?;
        for number in [1, 2] {
            let config = format!(
                "[quic]\nlisten = '10.99.0.1:744{number}'\n[proxy]\ndrain_notice = '0s'\n{}",
                if number == 2 {
                    "peers = ['10.99.0.1:7441']"
                } else {
                    proxy
                }
            );
            shared
                .node(Kind::Proxy, &format!("p{number}"))
                .text(&config)
                .write()?;
        }
        let without_workloads = AGENT.split("[[workload]]").next().context("empty")?;
        for (name, config) in [("a1", agent), ("a2", without_workloads)] {
            shared.node(Kind::Agent, name).text(config).write()?;
        }
        let (laptop, remote) = (Host::boot("laptop", dir)?, Host::boot("remote", dir)?);
        laptop.network.join(
            "lan",
            "10.99.0.2/24",
            &remote.network,
            ("lan", "10.99.0.1/24"),
        )?;
        laptop
            .network
            .ip(&["route", "add", "default", "via", "10.99.0.1"])?;
        remote.sh(
            ROOT,
            r"mkdir -p /etc/web /config/web /shared/variables /srv/users /srv/orders
            chmod -R a+rX /shared
            printf 'LOG_LEVEL=debug\nREGION=north\nHOME=/remote\n' >/etc/web/env
            echo DB_PASSWORD=opensesame >/etc/web/secrets
            echo app >/etc/web/app.yaml; echo root >/config/web/root.yaml
            for service in users:8001 orders:8080; do
                echo ${service%:*} >/srv/${service%:*}/index.html
                busybox httpd -p 127.0.0.1:${service#*:} -h /srv/${service%:*}
            done",
        )?;
        let proxy = remote.start(ROOT, "mesh --config /shared/p1.toml", "proxy started")?;
        let agent = remote.start(
            ROOT,
            "mesh --config /shared/a1.toml",
            "connected to a proxy",
        )?;
        Ok(Self {
            agent,
            proxy,
            laptop,
            remote,
            shared,
        })
    }

    /// Runs a script in a session, as the developer.
    pub(super) fn exec(&self, script: &str) -> Result<String> {
        self.laptop.sh(DEV, &in_session(script))
    }

    pub(super) fn session(&self, user: &str) -> Result<Process> {
        self.laptop
            .start(user, "mesh session start a1/web", "isolation: ")
    }

    /// Replaces a text in the agent's config, and waits for the reload.
    pub(super) fn reconfigure(&mut self, old: &str, new: &str) -> Result {
        let path = self.shared.dir().join("a1.toml");
        let new_path = path.with_extension("new");
        fs::write(&new_path, fs::read_to_string(&path)?.replace(old, new))?;
        self.agent.reloads_after(|| Ok(fs::rename(new_path, path)?))
    }
}

/// Returns the command that runs `script` in a session.
pub(super) fn in_session(script: &str) -> String {
    format!(
        "mesh session exec a1/web -- sh -ec 'eval \"$PRELUDE\"; {}'",
        script.replace('\'', r"'\''")
    )
}
