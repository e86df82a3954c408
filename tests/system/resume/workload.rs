//! Programs whose connections stay open: two ssh logins, a PostgreSQL transaction, and a copy in each direction.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::netns::Namespace;
use mesh_harness::programs::{self, Daemon, run};
use mesh_harness::services::{Checksum, pattern};
use mesh_harness::sshd::Sshd;
use tempfile::TempDir;

use super::fleet::Restartable;
use crate::agents::support::until;
use crate::forward::support::Forward;

/// The ports of sshd, PostgreSQL, the upload and the download, in a namespace.
const FORWARDS: &str = "2222:a1/127.0.0.1:2200 5433:a1/127.0.0.1:5432 \
                        7001:a1/127.0.0.1:8001 7002:a1/127.0.0.1:8002";

const PIECE_BYTES: usize = 16 << 10;
const PIECE_INTERVAL: Duration = Duration::from_millis(20);

/// The servers. They are dropped after the agent, because PostgreSQL waits for its clients.
pub(super) struct Servers<'a> {
    host: &'a Namespace,
    sshd: Sshd,
    _postgres: Daemon,
    _data: TempDir,
}

impl<'a> Servers<'a> {
    pub(super) fn start(host: &'a Namespace) -> Result<Self> {
        let version = fs::read_dir("/usr/lib/postgresql")?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .find(|version| version.join("bin/initdb").exists())
            .context("PostgreSQL is not installed: run tests/run --system, which installs it")?;
        // The user postgres may have no access to TMPDIR.
        let data = tempfile::tempdir_in("/tmp")?;
        run(programs::command("chown")?.arg("postgres").arg(data.path()))?.must()?;
        let as_postgres = |program: &str, args: &[&str]| -> Result<Command> {
            let mut command = host.command("setpriv")?;
            command
                .args(["--reuid=postgres", "--regid=postgres", "--clear-groups"])
                .arg(version.join("bin").join(program))
                .args(["-D", "db"])
                .args(args)
                .current_dir(data.path());
            Ok(command)
        };
        run(&mut as_postgres("initdb", &["--no-sync", "-A", "trust"])?)?.must()?;
        let postgres = as_postgres("postgres", &["-h", "127.0.0.1", "-p", "5432", "-k", ""])?;
        Ok(Self {
            host,
            sshd: Sshd::start_in(host)?,
            _postgres: Daemon::start_when(postgres, "ready to accept")?,
            _data: data,
        })
    }
}

pub(super) struct Workload {
    login: Dialogue,
    stdio_login: Dialogue,
    transaction: Dialogue,
    transfers: [Transfer; 2],
    pub(super) forward: Forward,
    steps: usize,
}

impl Workload {
    /// Opens all connections as alice, with these options of `mesh forward`.
    pub(super) fn start(
        site: &Restartable<'_>,
        servers: &Servers<'_>,
        options: &str,
    ) -> Result<Self> {
        let (host, sshd) = (servers.host, &servers.sshd);
        let forward = site.forward("alice", &format!("{options} {FORWARDS}"), 4)?;
        let login = host.moved(sshd.ssh("127.0.0.1:2222".parse()?)?.arg("cat"));

        let args = site.forward_args("alice", &format!("{options} --stdio a1/%h:%p"));
        let mesh = binary::path()?;
        let mut stdio_login = sshd.client("ssh", sshd.addr())?;
        stdio_login
            .env("XDG_CONFIG_HOME", binary::NO_CONFIG_HOME)
            .arg(format!(
                "-oProxyCommand={} {}",
                mesh.display(),
                args.join(" ")
            ))
            .arg(format!("{}@127.0.0.1", sshd.user()))
            .arg("cat");

        let mut psql = host.command("psql")?;
        psql.args("-XqAt -v ON_ERROR_STOP=1 -h 127.0.0.1 -p 5433 -U postgres".split(' '));
        let mut transaction = Dialogue::start(psql)?;
        // No other connection can see this table before the commit.
        transaction.send("begin; create table steps (name text);")?;

        let mut workload = Self {
            login: Dialogue::start(login)?,
            stdio_login: Dialogue::start(host.moved(&stdio_login))?,
            transaction,
            transfers: [
                Transfer::upload(host, site.dir())?,
                Transfer::download(host, site.dir())?,
            ],
            forward,
            steps: 0,
        };
        workload.check()?;
        Ok(workload)
    }

    /// Gives each program a new line, without waiting for its answer.
    pub(super) fn send(&mut self) -> Result {
        self.steps += 1;
        let step = self.step();
        self.login.send(&step)?;
        self.stdio_login.send(&step)?;
        let insert = format!("insert into steps values ('{step}') returning name;");
        self.transaction.send(&insert)
    }

    /// Waits until each connection has carried new bytes.
    pub(super) fn check(&mut self) -> Result {
        let progress = self.send().and_then(|()| {
            let step = self.step();
            self.login.process.wait_for_log(&step)?;
            self.stdio_login.process.wait_for_log(&step)?;
            self.transaction.process.wait_for_log(&step)?;
            self.transfers.iter().try_for_each(Transfer::grows)
        });
        progress.with_context(|| self.forward.0.log())
    }

    /// Returns the output of ssh, with the messages of `mesh forward --stdio`.
    pub(super) fn stdio_log(&self) -> String {
        self.stdio_login.process.log()
    }

    /// Ends all connections in order, and checks that nothing was lost or repeated.
    pub(super) fn finish(mut self) -> Result {
        self.check()?;
        let steps: Vec<_> = (1..=self.steps).map(|n| format!("step {n}.")).collect();
        for login in [self.login, self.stdio_login] {
            let log = login.finish()?;
            let echoed = log.lines().filter(|line| line.starts_with("step "));
            ensure!(echoed.eq(steps.iter().map(String::as_str)), "{log}");
        }
        self.transaction
            .send("commit; select count(*) || ' rows' from steps;")?;
        let log = self.transaction.finish()?;
        ensure!(log.ends_with(&format!("\n{} rows", self.steps)), "{log}");
        self.transfers.into_iter().try_for_each(Transfer::finish)?;
        self.forward.stop()
    }

    fn step(&self) -> String {
        format!("step {}.", self.steps)
    }
}

/// A program that answers each line of its input.
struct Dialogue {
    process: Process,
    input: ChildStdin,
}

impl Dialogue {
    fn start(command: Command) -> Result<Self> {
        let (process, input) = Process::spawn_with_input(command)?;
        Ok(Self { process, input })
    }

    fn send(&mut self, line: &str) -> Result {
        writeln!(self.input, "{line}").with_context(|| self.process.log())
    }

    /// Closes the input, and returns the output of the program, which must succeed.
    fn finish(mut self) -> Result<String> {
        drop(self.input);
        ensure!(self.process.wait()?.success(), "{}", self.process.log());
        Ok(self.process.log())
    }
}

/// A copy from one ncat to another. It continues until [`Self::finish`], so that each fault finds bytes on their way.
struct Transfer {
    ends: [Process; 2],
    file: PathBuf,
    is_finished: Arc<AtomicBool>,
    /// It also ends when the sender is killed.
    feeder: JoinHandle<io::Result<Checksum>>,
}

impl Transfer {
    fn upload(host: &Namespace, dir: &Path) -> Result<Self> {
        let file = dir.join("uploaded");
        let mut receiver = Self::receiver(host, "-l 127.0.0.1 8001", &file)?;
        receiver.wait_for_log("Listening on")?;
        let sender = Self::sender(host, "127.0.0.1 7001")?;
        Ok(Self::start(sender, receiver, file))
    }

    fn download(host: &Namespace, dir: &Path) -> Result<Self> {
        let file = dir.join("downloaded");
        let mut sender = Self::sender(host, "-l 127.0.0.1 8002")?;
        sender.process.wait_for_log("Listening on")?;
        let receiver = Self::receiver(host, "127.0.0.1 7002", &file)?;
        Ok(Self::start(sender, receiver, file))
    }

    fn sender(host: &Namespace, address: &str) -> Result<Dialogue> {
        let mut ncat = host.command("ncat")?;
        ncat.args(["-v", "--send-only"]).args(address.split(' '));
        Dialogue::start(ncat)
    }

    fn receiver(host: &Namespace, address: &str, file: &Path) -> Result<Process> {
        fs::write(file, "")?;
        let script = format!("exec ncat -v --recv-only {address} >\"$0\"");
        let mut shell = host.command("sh")?;
        shell.arg("-c").arg(script).arg(file);
        Process::spawn(shell)
    }

    fn start(sender: Dialogue, receiver: Process, file: PathBuf) -> Self {
        let Dialogue { process, mut input } = sender;
        let is_finished = Arc::new(AtomicBool::new(false));
        let flag = is_finished.clone();
        let feeder = thread::spawn(move || -> io::Result<Checksum> {
            let mut sent = Checksum::default();
            while !flag.load(Ordering::SeqCst) {
                let piece = pattern(sent.bytes(), PIECE_BYTES);
                input.write_all(&piece)?;
                sent.update(&piece);
                thread::sleep(PIECE_INTERVAL);
            }
            Ok(sent)
        });
        Self {
            ends: [process, receiver],
            file,
            is_finished,
            feeder,
        }
    }

    fn grows(&self) -> Result {
        let before = fs::metadata(&self.file)?.len();
        until(&format!("{} grows", self.file.display()), || {
            Ok(fs::metadata(&self.file)?.len() > before)
        })
        .map(drop)
    }

    fn finish(mut self) -> Result {
        self.is_finished.store(true, Ordering::SeqCst);
        for end in &mut self.ends {
            ensure!(end.wait()?.success(), "{}", end.log());
        }
        let sent = self.feeder.join().expect("the feeder panicked")?;
        let received = Checksum::of(&fs::read(&self.file)?);
        assert_eq!(received.to_string(), sent.to_string(), "{:?}", self.file);
        Ok(())
    }
}
