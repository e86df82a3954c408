//! Proxies that are peers, and their agents. All have admin listeners, and soon notice that another node is dead.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

use std::time::Instant;

use anyhow::bail;

use super::{Agent, Fleet};
use crate::Result;
use crate::ports::free_port;
use crate::probe::{PATIENCE, pause_after};

/// Keys of `[quic]` with which a node soon notices that another one is dead.
pub const SHORT_TIMERS: &str = "keepalive = \"1s\"\nidle_timeout = \"5s\"";

impl Fleet {
    /// Starts a proxy with this generation and an `http` ingress. `more` continues the table `[proxy]`, and may begin
    /// other tables.
    pub fn start_proxy(&mut self, index: usize, generation: u64, more: &str) -> Result {
        let proxy = &self.proxies[index];
        let process = self
            .proxy(index)
            .table("quic", SHORT_TIMERS)
            .listen("admin", proxy.admin)
            .ingress("http", proxy.http)
            .addresses("proxy", "peers", &self.addresses())
            .state_dir()
            .table("proxy", &format!("generation = {generation}\n{more}"))
            .start()?;
        self.proxies[index].process = Some(process);
        Ok(())
    }

    /// Starts the agent `a<number>` with the addresses of these proxies and `count` connections, and waits for the first
    /// connection.
    pub fn start_agent(&mut self, number: usize, at: &[usize], count: u32) -> Result {
        let proxies: Vec<_> = at.iter().map(|index| self.proxies[*index].quic).collect();
        let admin = free_port()?;
        let keys = format!("allow = [\"127.0.0.1:*\"]\nconnection_count = {count}");
        let process = self
            .agent(&format!("a{number}"), &proxies)
            .table("quic", SHORT_TIMERS)
            .listen("admin", admin)
            .table("agent", &keys)
            .connect()?;
        self.agents.push(Agent { admin, process });
        Ok(())
    }

    /// Waits until a proxy serves and reports no problem.
    pub fn until_ok(&self, index: usize) -> Result {
        self.until_status(index, &|status| {
            status.starts_with("ok") && status.contains(" is serving")
        })
    }

    /// Waits until `is_so` returns `true` for the output of `mesh status`. The error contains the status.
    pub fn until_status(&self, index: usize, is_so: &dyn Fn(&str) -> bool) -> Result {
        let started = Instant::now();
        loop {
            let checked = Instant::now();
            let (status, _) = self.exits(
                &[
                    "status",
                    "--scope",
                    "node",
                    "--admin",
                    &self.proxies[index].url(),
                ],
                0,
            )?;
            if is_so(&status) {
                return Ok(());
            }
            if started.elapsed() > PATIENCE {
                bail!("the status is still: {status}");
            }
            std::thread::sleep(pause_after(checked.elapsed()));
        }
    }
}
