//! The system's network, with names and failures that a test defines.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use node::net::{BoxFuture, Listener, Network, Socket, SystemNetwork, UdpBinding};
use parking_lot::{Mutex, MutexGuard};

/// The result of connecting to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The connection fails, because the host is unreachable.
    Unreachable,
    /// The connection never completes.
    Silence,
}

/// The system's network, with its own resolver and failures. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct ScriptedNetwork(Arc<Mutex<Script>>);

#[derive(Debug, Default)]
struct Script {
    answers: BTreeMap<String, VecDeque<Vec<IpAddr>>>,
    fates: BTreeMap<SocketAddr, Fate>,
    resolved: Vec<String>,
    dialled: Vec<SocketAddr>,
}

impl ScriptedNetwork {
    /// Sets the successive `answers` for the name `host`. The last one is repeated.
    ///
    /// # Panics
    /// If an answer contains an invalid IP address.
    pub fn name(&self, host: &str, answers: &[&[&str]]) {
        let parse = |ip: &&str| ip.parse().expect("an IP address");
        let answers = answers
            .iter()
            .map(|answer| answer.iter().map(parse).collect())
            .collect();
        self.script().answers.insert(host.to_owned(), answers);
    }

    /// Sets the result of connecting to `address`.
    pub fn fate(&self, address: SocketAddr, fate: Fate) {
        self.script().fates.insert(address, fate);
    }

    /// Returns the names that were resolved so far.
    #[must_use]
    pub fn resolved(&self) -> Vec<String> {
        self.script().resolved.clone()
    }

    /// Returns the addresses of all connection attempts so far.
    #[must_use]
    pub fn dialled(&self) -> Vec<SocketAddr> {
        self.script().dialled.clone()
    }

    /// Clears the lists of resolved names and connection attempts.
    pub fn forget(&self) {
        let mut script = self.script();
        script.resolved.clear();
        script.dialled.clear();
    }

    fn script(&self) -> MutexGuard<'_, Script> {
        self.0.lock()
    }
}

impl Network for ScriptedNetwork {
    fn bind_udp(&self, address: SocketAddr, shards: u16) -> io::Result<UdpBinding> {
        SystemNetwork.bind_udp(address, shards)
    }

    fn quic_runtime(&self) -> Arc<dyn quinn::Runtime> {
        SystemNetwork.quic_runtime()
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        SystemNetwork.listen(address)
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        let fate = {
            let mut script = self.script();
            script.dialled.push(address);
            script.fates.get(&address).copied()
        };
        match fate {
            None => SystemNetwork.connect(address),
            Some(Fate::Unreachable) => {
                Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) })
            }
            Some(Fate::Silence) => Box::pin(std::future::pending()),
        }
    }

    fn connect_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        SystemNetwork.connect_unix(path)
    }

    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let answer = {
            let mut script = self.script();
            script.resolved.push(host.to_owned());
            script
                .answers
                .get_mut(host)
                .and_then(|answers| match answers.len() {
                    0 | 1 => answers.front().cloned(),
                    _ => answers.pop_front(),
                })
        };
        Box::pin(async move {
            let ips = answer.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            Ok(ips
                .into_iter()
                .map(|ip| SocketAddr::new(ip, port))
                .collect())
        })
    }
}
