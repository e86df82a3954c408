//! [An operator's week](mesh_harness::week) with the real commands, in real time. Each proxy has a network namespace, in
//! which its clients and targets run too, and a small file system for its state.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Authority;
use data_encoding::BASE64;
use mesh_harness::binary::{self, Process};
use mesh_harness::netns::Namespace;
use mesh_harness::programs::{self, Finished, run, run_fed};
use mesh_harness::week::files::{Files, read_tree, write, write_tree};
use mesh_harness::week::{
    self, Change, Driver, FIRST, INGRESS, PROXIES, Password, name, site_name,
};
use mesh_harness::{Result, sim};
use serde_json::Value;

const STEPS: usize = 16;
const CLUSTER: &str = "example.com";
const TARGETS: [&str; 2] = ["127.0.0.1:8000", "127.0.0.2:8000"];

/// The address of the source after it has moved.
const SECOND_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 77, 0, 9)), 7443);

fn first_address(proxy: usize) -> SocketAddr {
    ([10, 77, 0, proxy as u8 + 1], 7443).into()
}

#[tokio::test]
#[cfg_attr(not(feature = "full-depth"), ignore = "takes minutes")]
async fn a_week_with_copied_files() -> Result {
    run_weeks(false).await
}

#[tokio::test]
#[cfg_attr(not(feature = "full-depth"), ignore = "takes minutes")]
async fn a_week_with_follow() -> Result {
    run_weeks(true).await
}

async fn run_weeks(follows: bool) -> Result {
    for seed in sim::seeds_up_to(1)? {
        let files = Files::new()?;
        let mut hosts = Hosts {
            files: &files,
            follows,
            has_moved: false,
            hosts: Vec::new(),
            switch: Namespace::new("switch")?,
            passwords: Vec::new(),
        };
        hosts
            .switch
            .ip(&["link", "add", "lan", "up", "type", "bridge"])?;
        for proxy in 0..PROXIES {
            hosts.add_host(proxy)?;
            hosts.install(proxy)?;
            if proxy < week::first_proxies(seed) {
                hosts.start(proxy).await?;
            }
        }
        let authority = Authority::load(&files.host(FIRST).join("signer"))?;
        week::run(&mut hosts, &files, &authority, seed, follows, STEPS).await?;
        for proxy in 0..PROXIES {
            let lines = fs::read_to_string(files.state(proxy).join("denied.txt"))?;
            ensure!(!lines.contains("user:"), "a node has written {lines}");
        }
    }
    Ok(())
}

struct Host {
    node: Option<Process>,
    _target: Process,
    state: PathBuf,
    network: Namespace,
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(&self.state)
            .output();
    }
}

struct Hosts<'a> {
    files: &'a Files,
    follows: bool,
    /// Whether the source has its second address.
    has_moved: bool,
    hosts: Vec<Host>,
    switch: Namespace,
    /// By person.
    passwords: Vec<String>,
}

impl Hosts<'_> {
    fn add_host(&mut self, proxy: usize) -> Result {
        let (network, port) = (Namespace::new(&name(proxy))?, name(proxy));
        let address = format!("{}/24", self.address(proxy).ip());
        network.join(
            "eth0",
            &address,
            &self.switch,
            (&port, &format!("10.78.{proxy}.1/32")),
        )?;
        self.switch.ip(&["link", "set", &port, "master", "lan"])?;
        let pages = self.files.root().join("pages");
        fs::create_dir_all(&pages)?;
        let mut target = network.command("python3")?;
        target
            .args(["-m", "http.server", "8000"])
            .current_dir(pages);
        self.hosts.push(Host {
            node: None,
            _target: Process::spawn(target)?,
            state: self.files.state(proxy),
            network,
        });
        Ok(())
    }

    fn install(&self, proxy: usize) -> Result {
        let (name, address) = (name(proxy), self.address(proxy));
        if proxy == FIRST {
            self.must(
                proxy,
                &format!("setup cluster {address} --cluster {CLUSTER} --dir {name}"),
            )?;
            write(&self.files.shared(proxy).join("ingress.toml"), INGRESS)?;
        } else {
            let peers =
                String::from_iter((0..proxy).map(|it| format!(" --proxy {}", self.address(it))));
            self.must(
                FIRST,
                &format!(
                    "certs bundle proxy {name} --dir proxy-1/signer --output {name}.join{peers}"
                ),
            )?;
            let origin = match self.follows {
                true => "--follow proxy-1",
                false => "--shared proxy-1/shared",
            };
            self.must(
                proxy,
                &format!("setup proxy {name}.join --advertise {address} {origin} --dir {name}"),
            )?;
        }
        let config = fs::read_to_string(self.files.config(proxy))?;
        let lines = config
            .split_inclusive('\n')
            .filter(|it| self.follows || !it.starts_with("serve_config"));
        let config = String::from_iter(lines)
            .replace("[proxy]\n", &format!("[proxy]\nallow = {TARGETS:?}\n"));
        write(&self.files.config(proxy), config)?;

        let state = self.files.state(proxy);
        let contents = read_tree(&state)?;
        run(programs::command("mount")?
            .args(["-t", "tmpfs", "-o", "size=1m,mode=700", "tmpfs"])
            .arg(&state))?
        .must()?;
        write_tree(&state, &contents)
    }

    fn command(&self, proxy: usize, line: &str) -> Result<Command> {
        let command = binary::command(self.files.root(), &Vec::from_iter(line.split_whitespace()))?;
        Ok(self.hosts[proxy].network.moved(&command))
    }

    fn mesh(&self, proxy: usize, line: &str) -> Result<Finished> {
        run(&mut self.command(proxy, line)?)
    }

    fn must(&self, proxy: usize, line: &str) -> Result<String> {
        Ok(self.mesh(proxy, line)?.must()?.text())
    }

    /// The option that selects the admin socket of a proxy.
    fn admin_option(&self, proxy: usize) -> String {
        let socket = self.files.state(proxy).join("admin.sock");
        format!("--admin unix:{}", socket.display())
    }

    /// The file that fills a disk.
    fn filler(&self, proxy: usize) -> PathBuf {
        self.files.state(proxy).join(".filler")
    }

    /// Runs a command that exits with 1 if a proxy cannot save its entry.
    fn revoke(&self, proxy: usize, line: &str) -> Result {
        let finished = self.mesh(proxy, line)?;
        let mut full = (0..PROXIES).filter(|proxy| self.filler(*proxy).exists());
        if !full.any(|proxy| {
            finished
                .stderr
                .contains(&format!("not saved at {}", name(proxy)))
        }) {
            finished.must()?;
        }
        Ok(())
    }
}

impl Driver for Hosts<'_> {
    fn address(&self, proxy: usize) -> SocketAddr {
        if proxy == FIRST && self.has_moved {
            SECOND_ADDRESS
        } else {
            first_address(proxy)
        }
    }

    fn grant(&self, who: &str, target: usize) -> String {
        format!(
            "[[grant]]\nwho = ['{who}']\nmay = ['dial']\ntargets = ['{}']\n",
            TARGETS[target]
        )
    }

    fn site(&self, site: usize) -> String {
        let (name, target) = (site_name(site), TARGETS[0]);
        format!("[[site]]\nname = '{name}'\nagent = '{CLUSTER}'\ntarget = '{target}'\n")
    }

    fn password(&self, person: usize) -> String {
        let pair = format!("any:{}", self.passwords[person]);
        format!("Authorization: Basic {}", BASE64.encode(pair.as_bytes()))
    }

    async fn change(&mut self, change: Change) -> Result {
        let destination = format!("--agent {CLUSTER} --target {}", TARGETS[0]);
        let password = |it: Password| format!("password {} p{}", site_name(it.site), it.person);
        let arguments = match change {
            Change::AddSite(site) => format!("site {} {destination}", site_name(site)),
            Change::RemoveSite(site) => format!("site {} --remove", site_name(site)),
            Change::AddPassword(it) => password(it),
            Change::RemovePassword(it) => password(it) + " --remove",
            Change::AddUser(user) => format!("user u{user} {destination}"),
            Change::RemoveUser(user) => {
                return self.revoke(FIRST, &format!("setup user u{user} --remove --dir proxy-1"));
            }
        };
        let output = self.must(FIRST, &format!("setup {arguments} --dir proxy-1"))?;
        self.passwords.extend(
            output
                .lines()
                .filter_map(|it| it.strip_prefix("password: "))
                .map(str::to_owned),
        );
        if let Change::AddUser(user) = change {
            let file = format!("u{user}.join");
            fs::rename(
                self.files.host(FIRST).join(&file),
                self.files.root().join(file),
            )?;
        }
        Ok(())
    }

    async fn deny(&mut self, proxy: usize, entry: &str) -> Result {
        let admin = self.admin_option(proxy);
        self.revoke(proxy, &format!("certs deny {entry} {admin}"))
    }

    async fn recover(&mut self, from: Option<usize>) -> Result {
        let choice = from.map_or("--keep".into(), |it| format!("--from {}", name(it)));
        self.must(
            FIRST,
            &format!("config recover {choice} --config proxy-1/proxy-1.toml"),
        )
        .map(drop)
    }

    async fn start(&mut self, proxy: usize) -> Result {
        let node =
            Process::spawn(self.command(proxy, &format!("--config {0}/{0}.toml", name(proxy)))?)?;
        self.hosts[proxy]
            .node
            .insert(node)
            .wait_for_log("proxy started")
    }

    async fn stop(&mut self, proxy: usize) -> Result {
        let mut node = self.hosts[proxy].node.take().context("not running")?;
        node.signal("TERM")?;
        ensure!(node.wait()?.success(), "{}", node.log());
        Ok(())
    }

    fn kill(&mut self, proxy: usize) {
        self.hosts[proxy].node = None;
    }

    fn move_source(&mut self) -> Result {
        for (action, address) in [("del", first_address(FIRST)), ("add", SECOND_ADDRESS)] {
            let address = format!("{}/24", address.ip());
            let network = &self.hosts[FIRST].network;
            network.ip(&["address", action, &address, "dev", "eth0"])?;
        }
        self.has_moved = true;
        Ok(())
    }

    fn name_new_address(&self, proxy: usize) -> Result {
        let file = self.files.config(proxy);
        let old = fs::read_to_string(&file)?;
        let new = if proxy == FIRST {
            old.replace(
                &first_address(FIRST).to_string(),
                &SECOND_ADDRESS.to_string(),
            )
        } else {
            // Until now, the follower has had its peers from its join file.
            let peers: Vec<_> = (0..proxy)
                .map(|peer| self.address(peer).to_string())
                .collect();
            old.replace("[proxy]\n", &format!("[proxy]\npeers = {peers:?}\n"))
        };
        write(&file, new)
    }

    fn partition(&mut self, is_cut_off: [bool; PROXIES]) -> Result {
        (0..PROXIES).try_for_each(|proxy| match is_cut_off[proxy] {
            true => self.switch.ip(&["link", "set", &name(proxy), "nomaster"]),
            false => self
                .switch
                .ip(&["link", "set", &name(proxy), "master", "lan"]),
        })
    }

    fn set_full(&mut self, proxy: usize, is_full: bool) -> Result {
        let filler = self.filler(proxy);
        match is_full {
            true => ensure!(
                fs::write(filler, vec![0; 2 << 20]).is_err(),
                "the disk is not full"
            ),
            false => fs::remove_file(filler)?,
        }
        Ok(())
    }

    async fn wait(&mut self, time: Duration) -> Result {
        tokio::time::sleep(time).await;
        Ok(())
    }

    async fn visit(&self, proxy: usize, site: usize, field: Option<&str>) -> Result<bool> {
        let mut curl = self.hosts[proxy].network.command("curl")?;
        curl.args([
            "--fail",
            "--max-time",
            "5",
            "http://127.0.0.1:8080/",
            "--header",
            &format!("Host: {}", site_name(site)),
        ]);
        if let Some(field) = field {
            curl.args(["--header", field]);
        }
        Ok(run(&mut curl)?.text().contains("Directory listing"))
    }

    async fn dial(&self, proxy: usize, user: usize) -> Result<[bool; 2]> {
        let reaches = |target: &str| {
            let line = format!(
                "forward --stdio {CLUSTER}/{target} --identity u{user}.join --proxy {}",
                self.address(proxy)
            );
            let finished = run_fed(&mut self.command(proxy, &line)?, |input| {
                input.write_all(b"GET / HTTP/1.0\r\n\r\n")
            })?;
            anyhow::Ok(finished.text().contains("Directory listing"))
        };
        Ok([reaches(TARGETS[0])?, reaches(TARGETS[1])?])
    }

    async fn status(&self, proxy: usize) -> Result<Value> {
        let admin = self.admin_option(proxy);
        let finished = self.mesh(
            proxy,
            &format!("status --check --scope mesh --json {admin}"),
        )?;
        let status: Value = serde_json::from_slice(&finished.stdout).context(finished.stderr)?;
        let is_ok = status["problems"][0].is_null() && status["coverage"]["complete"] == true;
        ensure!(
            finished.status.success() == is_ok,
            "{}: {status}",
            finished.status
        );
        Ok(status)
    }
}
