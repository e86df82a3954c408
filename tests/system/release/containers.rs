//! Containers without a container engine: the image's files, built as in the Dockerfile. Each container has its own
//! root directory and its own host in one network, and runs as the image's user with its environment.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::netns::Namespace;
use mesh_harness::programs::{self, Finished, run};
use tempfile::TempDir;

use crate::release::dist;

/// The image's user, as in the Dockerfile.
pub(crate) const USER: u32 = 65532;

/// Writes the image's files to `root`, as the Dockerfile does, with the static binary of the release's archive.
fn install_image(root: &Path) -> Result {
    let archive = dist::unpack_archive()?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/docker/rootfs");
    run(Command::new(script)
        .arg(root)
        .env("MESH_BINARY", archive.path().join("mesh")))?
    .must()?;
    Ok(())
}

/// A command in `root`, as the image's user, in the image's working directory.
pub(crate) fn contained(
    root: &Path,
    env: &BTreeMap<String, String>,
    args: &[String],
) -> Result<Command> {
    let user = USER.to_string();
    let mut command = programs::command("unshare")?;
    command
        .env_clear()
        .envs(env)
        .args([
            "--setuid",
            &user,
            "--setgid",
            &user,
            "--wd",
            "/var/lib/mesh",
            "--root",
        ])
        .arg(root)
        .args(args);
    Ok(command)
}

/// Hosts in one network, which resolve each other's names.
pub(crate) struct Lan {
    switch: Namespace,
    addresses: BTreeMap<String, String>,
    hosts: String,
}

impl Lan {
    /// `names` has all names of each host; the first one identifies it.
    pub(crate) fn new(names: &[&[&str]]) -> Result<Self> {
        let switch = Namespace::new("switch")?;
        switch.ip(&["link", "add", "lan", "type", "bridge"])?;
        switch.ip(&["link", "set", "lan", "up"])?;
        let (mut addresses, mut hosts) = (BTreeMap::new(), "127.0.0.1 localhost\n".to_owned());
        for (index, names) in names.iter().enumerate() {
            let address = format!("10.1.0.{}", index + 1);
            hosts += &format!("{address} {}\n", names.join(" "));
            let own = names.first().context("a host has no name")?;
            addresses.insert((*own).to_owned(), address);
        }
        Ok(Self {
            switch,
            addresses,
            hosts,
        })
    }

    pub(crate) fn address(&self, name: &str) -> Result<&str> {
        let address = self.addresses.get(name);
        address
            .map(String::as_str)
            .with_context(|| format!("no host {name}"))
    }

    /// Creates the host with this name and connects it to the network.
    pub(crate) fn host(&self, name: &str) -> Result<Namespace> {
        let address = self.address(name)?;
        let port = format!("port{}", address.rsplit('.').next().unwrap_or_default());
        let host = Namespace::new("host")?;
        let own = format!("{address}/24");
        self.switch
            .join(&port, "192.0.2.1/32", &host, ("eth0", &own))?;
        self.switch.ip(&["link", "set", &port, "master", "lan"])?;
        Ok(host)
    }
}

/// The files and environment of a container that has not started.
pub(crate) struct Container {
    root: TempDir,
    pub(crate) env: BTreeMap<String, String>,
}

impl Container {
    pub(crate) fn new() -> Result<Self> {
        let root = tempfile::Builder::new().prefix("mesh-root-").tempdir()?;
        install_image(root.path())?;
        // `tempdir` creates the directory for its owner alone.
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755))?;
        Ok(Self {
            root,
            env: BTreeMap::new(),
        })
    }

    /// The path on this host of the container's `path`.
    pub(crate) fn at(&self, path: &str) -> PathBuf {
        self.root.path().join(path.trim_start_matches('/'))
    }

    /// Adds a file that the container's group may read.
    pub(crate) fn file(&self, path: &str, bytes: &[u8]) -> Result {
        let path = self.at(path);
        fs::create_dir_all(path.parent().context("no directory")?)?;
        fs::write(&path, bytes)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o440))?;
        Ok(chown(&path, Some(0), Some(USER))?)
    }

    /// Copies a directory of this host to `path`, with its owners and modes.
    pub(crate) fn directory(&self, from: &Path, path: &str) -> Result {
        let path = self.at(path);
        ensure!(!path.exists(), "{} already exists", path.display());
        fs::create_dir_all(path.parent().context("no directory")?)?;
        run(programs::command("cp")?.arg("-a").arg(from).arg(&path))?.must()?;
        Ok(())
    }

    /// Runs a command in the container until it ends.
    pub(crate) fn run(&self, args: &[String]) -> Result<Finished> {
        run(&mut contained(self.root.path(), &self.env, args)?)
    }

    /// Starts a command in the container, on the host with this name.
    pub(crate) fn start(self, lan: &Lan, name: &str, args: &[String]) -> Result<Running> {
        fs::write(self.at("/etc/hosts"), &lan.hosts)?;
        fs::set_permissions(self.at("/etc/hosts"), fs::Permissions::from_mode(0o644))?;
        let host = lan.host(name)?;
        let command = contained(self.root.path(), &self.env, args)?;
        let mut command_on_host = host.moved(&command);
        // Removes this process's environment, which could contain settings that the manifest does not have.
        command_on_host
            .env_clear()
            .envs(&self.env)
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        Ok(Running {
            process: Process::spawn(command_on_host)?,
            host,
            _root: self.root,
        })
    }
}

/// A running container and its host.
pub(crate) struct Running {
    // Dropped before the host.
    pub(crate) process: Process,
    pub(crate) host: Namespace,
    _root: TempDir,
}

impl Running {
    /// The ports that other hosts can reach, such as `tcp/80` and `udp/53`, without listeners on the loopback address.
    pub(crate) fn listeners(&self) -> Result<Vec<String>> {
        let output = self.host.must("ss", &["-H", "-l", "-n", "-t", "-u"])?;
        let mut listeners: Vec<_> = output
            .lines()
            .filter_map(|line| {
                let fields: Vec<_> = line.split_whitespace().collect();
                let (address, port) = fields.get(4)?.rsplit_once(':')?;
                (!address.starts_with("127.")).then(|| format!("{}/{port}", fields[0]))
            })
            .collect();
        listeners.sort();
        listeners.dedup();
        Ok(listeners)
    }

    /// Stops the container with SIGTERM, as an engine does.
    pub(crate) fn stop(mut self) -> Result {
        self.process.signal("TERM")?;
        let status = self.process.wait()?;
        let log = self.process.log();
        ensure!(status.success(), "{status}: {log}");
        ensure!(!log.contains("ERROR") && !log.contains("panicked"), "{log}");
        Ok(())
    }
}

/// The binary needs no other file, and one directory for the demo's files.
#[cfg_attr(feature = "release", test)]
fn demo_runs_in_an_empty_root() -> Result {
    let container = Container::new()?;
    for directory in ["etc", "var"] {
        fs::remove_dir_all(container.at(directory))?;
    }
    let files = run(programs::command("find")?
        .arg(container.at(""))
        .args(["!", "-type", "d", "-printf", "%P "]))?;
    ensure!(files.text() == "usr/bin/mesh ", "{files:?}");
    fs::create_dir_all(container.at("var/lib/mesh"))?;
    let args = ["/usr/bin/mesh", "demo", "--check"].map(str::to_owned);
    let output = container.run(&args)?.must()?.text();
    ensure!(
        output.lines().count() == 10 && output.lines().all(|line| line.starts_with("ok ")),
        "{output}"
    );
    Ok(())
}
