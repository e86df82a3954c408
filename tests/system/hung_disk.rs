//! Nodes with some of their files on a disk that hangs: a FUSE file system whose server is stopped.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{agent_config, exits, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http, probe, programs};

const OVERDUE: &str = r#"mesh_problems{kind="file_overdue"}"#;

/// Enough to notice a thread for each.
const INCLUDED_FILES: usize = 100;

/// A node with the directory `backing` mounted at `disk`, which has its state, its key and included files.
struct NodeOnDisk {
    /// First, because a process cannot end while its files hang.
    disk: Process,
    process: Process,
    fleet: Fleet,
    admin: SocketAddr,
    metrics: SocketAddr,
}

impl NodeOnDisk {
    async fn start(fleet: Fleet, name: &str, config: &str, metrics: SocketAddr) -> Result<Self> {
        let (at, admin) = (|file: &str| fleet.dir().join(file), free_port()?);
        fs::create_dir(at("disk"))?;
        fs::create_dir_all(at("backing/conf.d"))?;
        for index in 0..INCLUDED_FILES {
            fs::write(at(&format!("backing/conf.d/{index}.toml")), "# empty\n")?;
        }
        let key = format!("{name}.key");
        fs::rename(at(&key), at("backing").join(&key))?;
        fs::write(at("denied"), "")?;
        fs::write(at("tokens"), tokens(&["ann", "bob", "eve"]))?;
        let config = config
            .replace(
                &format!("\"{key}\""),
                &format!("\"disk/{key}\"\ndeny = \"denied\""),
            )
            .replace(
                "drain_deadline",
                "state_dir = \"disk/state\"\ndrain_deadline",
            );
        fs::write(
            at("node.toml"),
            format!(
                "include = \"disk/conf.d\"\n{config}[admin]\nlisten = \"{admin}\"\nauth.tokens_file = \"tokens\"\n"
            ),
        )?;

        let mut mount = programs::command("unshare")?;
        mount
            .arg("--mount")
            .arg(programs::find("bindfs")?)
            .arg("-f")
            .args([at("backing"), at("disk")]);
        let disk = Process::spawn(mount)?;
        let is_mounted = || {
            fs::read_to_string(format!("/proc/{}/mounts", disk.id()))
                .is_ok_and(|mounts| mounts.contains(&*at("disk").to_string_lossy()))
        };
        probe::until("the disk is mounted", is_mounted).await?;
        let mut node = programs::command("nsenter")?;
        node.args(["--mount", "--target", &disk.id().to_string()])
            .args(["sh", "-ec", r#"cd "$1"; exec "$0" --config node.toml"#])
            .arg(binary::path()?)
            .arg(fleet.dir());
        let process = Process::spawn(node)?;
        let this = Self {
            disk,
            process,
            fleet,
            admin,
            metrics,
        };
        this.accepts(&["ann", "bob", "eve"]).await?;
        Ok(this)
    }

    async fn get(&self, path: &str, name: &str) -> Result<String> {
        let token = name.repeat(6);
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX-Mesh-Token: {token}\r\n\r\n"
        );
        http::raw(self.admin, request.as_bytes()).await
    }

    async fn accepts(&self, names: &[&str]) -> Result {
        probe::eventually(&format!("only {names:?} are accepted"), || async {
            for name in ["ann", "bob", "eve"] {
                let answer = self.get("/healthz", name).await?;
                ensure!(
                    answer.contains("200 OK") == names.contains(&name),
                    "{answer}"
                );
            }
            Ok(())
        })
        .await
        .with_context(|| self.process.log())
    }

    async fn wait_for_problems(&self, count: f64) -> Result {
        probe::eventually(&format!("{OVERDUE} is {count}"), || async {
            let shown = binary::metrics(self.metrics).await?.get(OVERDUE)?;
            ensure!(shown.to_bits() == count.to_bits());
            Ok(())
        })
        .await
    }

    /// The places in the kernel at which threads wait, except those of idle threads.
    fn blocked_threads(&self) -> Result<Vec<String>> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.process.id()))?.flatten();
        let places = threads.filter_map(|task| fs::read_to_string(task.path().join("wchan")).ok());
        let is_idle = |place: &str| place.contains("futex") || place.contains("poll");
        Ok(places.filter(|place| !is_idle(place)).collect())
    }

    /// Removes a token, a certificate and the text `removed` of the config, which is part of `key`.
    async fn check_removals(mut self, removed: &str, key: &str) -> Result {
        self.disk.signal("STOP")?;
        self.fleet.write("tokens", &tokens(&["ann", "eve"]))?;
        self.accepts(&["ann", "eve"]).await?;
        let config = fs::read_to_string(self.fleet.dir().join("node.toml"))?;
        self.fleet
            .write("node.toml", &config.replace(removed, ""))?;
        self.process.wait_for_log(&format!("changed: {key}"))?;
        self.fleet.write("denied", "user:mallory\n")?;
        self.process.wait_for_log("tls.deny")?;

        self.wait_for_problems(1.0).await?;
        let status = self.get("/api/v1/status", "ann").await?;
        ensure!(
            status.contains("file_overdue") && status.contains("disk/"),
            "{status}"
        );
        for _ in 0..5 {
            self.process
                .logs_after("reloaded the config", || self.process.signal("HUP"))?;
            let state = self.get("/api/v1/reload", "ann").await?;
            ensure!(state.contains(r#""has_unread_changes":true"#), "{state}");
        }
        probe::eventually("few threads wait for the disk", || async {
            let blocked = self.blocked_threads()?;
            // Three for the files on the disk, and three for those that were never found.
            ensure!((1..=6).contains(&blocked.len()), "{blocked:?}");
            Ok(())
        })
        .await?;
        let log = self.process.log();
        ensure!(!log.contains("was not reloaded"), "{log}");

        // As another host's change of a network file system, this one causes no event.
        self.fleet.write("few", &tokens(&["ann"]))?;
        self.fleet.write(
            "backing/conf.d/0.toml",
            "admin.auth.tokens_file = \"../../few\"\n",
        )?;
        self.disk.signal("CONT")?;
        self.accepts(&["ann"]).await?;
        self.wait_for_problems(0.0).await
    }
}

fn tokens(names: &[&str]) -> String {
    names.iter().fold(String::new(), |mut text, name| {
        let _ = writeln!(text, "{name}:{}", name.repeat(6));
        text
    })
}

#[tokio::test]
async fn a_proxy_applies_removals_while_another_disk_hangs() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let grant = "[[grant]]\nwho = [\"user:bob\"]\nmay = [\"admin\"]\n";
    let (config, metrics) = (
        proxy_config(&fleet, "0s", "1s", grant),
        fleet.proxies[0].metrics,
    );
    let node = NodeOnDisk::start(fleet, "proxy-1", &config, metrics).await?;
    node.check_removals(grant, "grant").await
}

#[tokio::test]
async fn an_agent_applies_removals_while_another_disk_hangs() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let (config, metrics) = (agent_config(&fleet, ""), fleet.agent_metrics[0]);
    let node = NodeOnDisk::start(fleet, "a1", &config, metrics).await?;
    node.check_removals("\"127.0.0.1:*\"", "agent.allow").await
}

#[tokio::test]
async fn a_denial_applies_while_the_disk_of_its_list_hangs() -> Result {
    let fleet = Fleet::new(1, 1)?;
    fleet.issue(certs::Kind::User, "mallory")?;
    let (config, metrics) = (
        proxy_config(&fleet, "0s", "1s", ""),
        fleet.proxies[0].metrics,
    );
    let node = NodeOnDisk::start(fleet, "proxy-1", &config, metrics).await?;
    let run = |line: &str, code| exits(node.fleet.dir(), &Vec::from_iter(line.split(' ')), code);
    let as_mallory = format!(
        "agents --identity mallory.pem --proxy {}",
        node.fleet.proxies[0].quic
    );
    run(&as_mallory, 0)?;

    node.disk.signal("STOP")?;
    let (_, error) = run(
        &format!(
            "certs deny user:mallory --admin {} --token-file tokens",
            node.admin
        ),
        1,
    )?;
    ensure!(error.contains("not saved at proxy-1"), "{error}");
    // A reload keeps the entry.
    node.fleet.write("tokens", &tokens(&["ann"]))?;
    node.accepts(&["ann"]).await?;
    ensure!(run(&as_mallory, 1)?.1.contains("denied"));
    let is_reported = async || {
        anyhow::Ok(
            node.get("/api/v1/status", "ann")
                .await?
                .contains("denials_unsaved"),
        )
    };
    ensure!(is_reported().await?);

    node.disk.signal("CONT")?;
    probe::eventually("the entry is saved", || async {
        ensure!(!is_reported().await?);
        Ok(())
    })
    .await?;
    let saved = fs::read_to_string(node.fleet.dir().join("backing/state/denials.json"))?;
    ensure!(saved.contains("user/mallory"), "{saved}");
    Ok(())
}
