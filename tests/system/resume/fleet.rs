//! Proxies that can be restarted, the agent `a1`, and the users alice and bob.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::processes::Fleet;

use crate::forward::support::Forward;
use crate::websocket::support::Hosts;

pub(super) struct Restartable<'a> {
    /// The proxies in the order of their numbers, and then the agent.
    nodes: Vec<Process>,
    hosts: Option<&'a Hosts>,
    fleet: Fleet,
}

impl<'a> Restartable<'a> {
    /// Starts `count` proxies with these keys of `[quic]`, and an agent that connects to each. With `hosts`, the proxies
    /// run on the public host, and the agent and the users on the private one.
    pub(super) fn start(hosts: Option<&'a Hosts>, count: usize, quic: &str) -> Result<Self> {
        let mut site = Self {
            nodes: Vec::new(),
            hosts,
            fleet: Fleet::new(count, 1)?,
        };
        if hosts.is_some() {
            for proxy in &mut site.fleet.proxies {
                proxy.quic.set_ip([203, 0, 113, 10].into());
            }
        }
        site.write_files(quic)?;
        for index in 0..count {
            let proxy = site.start_proxy(index)?;
            site.nodes.push(proxy);
        }
        let agent = site.private_command(&["--config", "a1.toml"])?;
        site.nodes.push(Process::spawn(agent)?);
        for proxy in &mut site.nodes[..count] {
            proxy.wait_for_log("agent connected")?;
        }
        Ok(site)
    }

    pub(super) fn dir(&self) -> &Path {
        self.fleet.dir()
    }

    /// Returns the arguments of `mesh forward` for a user, with all proxies. `more` is split at spaces.
    pub(super) fn forward_args(&self, user: &str, more: &str) -> Vec<String> {
        let identity = self.dir().join(format!("{user}.pem"));
        let mut args = vec![
            "forward".to_owned(),
            format!("--identity={}", identity.display()),
            format!("--proxy={}", self.addresses().join(",")),
        ];
        args.extend(more.split_whitespace().map(str::to_owned));
        args
    }

    /// Returns the command `mesh forward` of a user.
    pub(super) fn forward_command(&self, user: &str, more: &str) -> Result<Command> {
        let mut command = self.private_command(&[])?;
        command.args(self.forward_args(user, more));
        Ok(command)
    }

    /// Runs `mesh forward --json`, and waits until it listens on `ports` ports.
    pub(super) fn forward(&self, user: &str, more: &str, ports: usize) -> Result<Forward> {
        let mut process = Process::spawn(self.forward_command(user, &format!("--json {more}"))?)?;
        process.wait_for_logs("\"ready\"", ports)?;
        Ok(Forward(process))
    }

    /// Drains a proxy, checks that it has cut no stream, and starts it again.
    pub(super) fn restart_in_order(&mut self, index: usize) -> Result {
        let proxy = &mut self.nodes[index];
        proxy.signal("TERM")?;
        let (status, log) = (proxy.wait()?, proxy.log());
        ensure!(
            status.success() && log.contains("streams_cut=0"),
            "{status}:\n{log}"
        );
        self.nodes[index] = self.start_proxy(index)?;
        self.nodes[index].wait_for_log("agent connected")
    }

    pub(super) fn signal_agent(&self, name: &str) -> Result {
        self.nodes[self.fleet.proxies.len()].signal(name)
    }

    /// Starts another process of the agent, as `mesh-upgrade` does.
    pub(super) fn second_agent(&self) -> Result<Process> {
        let mut agent = Process::spawn(self.private_command(&["--config", "a1.toml"])?)?;
        agent.wait_for_log("connected to a proxy")?;
        Ok(agent)
    }

    pub(super) fn kill_proxies(&mut self) -> Result {
        let proxies = &mut self.nodes[..self.fleet.proxies.len()];
        proxies.iter().try_for_each(|proxy| proxy.signal("KILL"))?;
        proxies
            .iter_mut()
            .try_for_each(|proxy| proxy.wait().map(drop))
    }

    /// Starts the proxies after [`Self::kill_proxies`].
    pub(super) fn start_proxies(&mut self) -> Result {
        for index in 0..self.fleet.proxies.len() {
            self.nodes[index] = self.start_proxy(index)?;
        }
        Ok(())
    }

    /// Writes the deny list of the node `name`, which must not be running.
    pub(super) fn deny(&self, name: &str, entries: &str) -> Result {
        self.fleet.write(&format!("{name}.deny"), entries)
    }

    fn addresses(&self) -> Vec<String> {
        self.fleet
            .addresses()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn write_files(&self, quic: &str) -> Result {
        let (fleet, all) = (&self.fleet, self.fleet.addresses());
        for user in ["alice", "bob"] {
            fleet.issue(Kind::User, user)?;
        }
        for (index, proxy) in fleet.proxies.iter().enumerate() {
            self.deny(&proxy.name, "")?;
            fleet
                .proxy(index)
                .tls(&format!("deny = '{}.deny'", proxy.name))
                .table("quic", quic)
                .addresses("proxy", "peers", &all)
                .state_dir()
                .table("proxy", "drain_notice = '0s'")
                .write()?;
        }
        self.deny("a1", "")?;
        fleet
            .agent("a1", &all)
            .tls("deny = 'a1.deny'")
            .table("agent", "connection_count = 0\nallow = ['127.0.0.1:*']")
            .write()
            .map(drop)
    }

    fn start_proxy(&self, index: usize) -> Result<Process> {
        let file = format!("proxy-{}.toml", index + 1);
        let args = ["--config", file.as_str()];
        let mut proxy = match self.hosts {
            Some(hosts) => Process::start_in(&hosts.public, self.dir(), &args)?,
            None => Process::start(self.dir(), &args)?,
        };
        proxy.wait_for_log("proxy started")?;
        Ok(proxy)
    }

    fn private_command(&self, args: &[&str]) -> Result<Command> {
        let command = binary::command(self.dir(), args)?;
        Ok(match self.hosts {
            Some(hosts) => hosts.private.moved(&command),
            None => command,
        })
    }
}
