//! The addresses of *clones*: several live processes that use one agent's identity, for example on copies of a disk
//! image. Each process has a random id, its *instance*.
//!
//! The routes of peers show that an agent has several instances, but not their addresses, which an operator needs to
//! find the machines. Each proxy therefore lists the addresses of its own clones in [`OwnClones`], and reports them to
//! its peers, which keep a [`CloneList`] for each connection.
//!
//! `clients/control/clones.rs` detects clones with [`AgentDirectory::processes`], which lists the processes here
//! and at peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_io::changes::{Changes, Watcher};
use mesh_proto::name::{AgentName, NodeName};
use parking_lot::Mutex;

use super::AgentDirectory;
use super::agent_connection::AgentConnection;
use super::peer_links::PeerLinks;

/// The most cloned agents that one peer can list. The addresses of further ones are unknown.
const AGENTS_MAX: usize = 10_000;

/// The instance and the address of each process of an agent at one proxy.
pub(crate) type Addresses = Vec<([u8; 16], SocketAddr)>;

/// The cloned agents at one proxy.
#[derive(Debug, Default)]
pub(crate) struct CloneList(Mutex<BTreeMap<AgentName, Addresses>>);

impl CloneList {
    /// Replaces the processes that a peer has reported. An empty list means that the agent is no longer cloned there.
    pub(crate) fn set(&self, agent: AgentName, addresses: Addresses) {
        let mut by_agent = self.0.lock();
        by_agent.remove(&agent);
        if !addresses.is_empty() && by_agent.len() < AGENTS_MAX {
            by_agent.insert(agent, addresses);
        }
    }

    fn address(&self, agent: &AgentName, instance: [u8; 16]) -> Option<SocketAddr> {
        let by_agent = self.0.lock();
        let found = by_agent.get(agent)?.iter().find(|(id, _)| *id == instance);
        found.map(|(_, address)| *address)
    }
}

/// The cloned agents at this proxy. The list has one entry for each [`CloneGuard`].
#[derive(Debug, Default)]
pub(crate) struct OwnClones {
    list: CloneList,
    changes: Changes,
}

impl OwnClones {
    /// Lists a connection until the guard is dropped.
    pub(crate) fn add(self: &Arc<Self>, connection: &AgentConnection) -> CloneGuard {
        let agent = &connection.agent;
        let process = (connection.instance, connection.remote);
        let mut by_agent = self.list.0.lock();
        by_agent.entry(agent.clone()).or_default().push(process);
        drop(by_agent);
        self.changes.notify();
        CloneGuard {
            clones: self.clone(),
            agent: agent.clone(),
            process,
        }
    }

    pub(crate) fn watch(&self) -> Watcher {
        self.changes.watch()
    }

    pub(crate) fn all(&self) -> BTreeMap<AgentName, Addresses> {
        self.list.0.lock().clone()
    }

    pub(crate) fn agents(&self) -> Vec<AgentName> {
        self.list.0.lock().keys().cloned().collect()
    }
}

/// Keeps a connection in [`OwnClones`] until dropped.
#[derive(Debug)]
pub(crate) struct CloneGuard {
    clones: Arc<OwnClones>,
    agent: AgentName,
    process: ([u8; 16], SocketAddr),
}

impl Drop for CloneGuard {
    fn drop(&mut self) {
        let mut by_agent = self.clones.list.0.lock();
        let mut addresses = by_agent.remove(&self.agent).unwrap_or_default();
        debug_assert!(addresses.contains(&self.process), "each guard has an entry");
        if let Some(index) = addresses
            .iter()
            .position(|process| *process == self.process)
        {
            addresses.remove(index);
        }
        if !addresses.is_empty() {
            by_agent.insert(self.agent.clone(), addresses);
        }
        drop(by_agent);
        self.clones.changes.notify();
    }
}

/// A connected process of an agent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) instance: [u8; 16],
    /// `None` until the peer that holds the process has reported its address.
    pub(crate) address: Option<SocketAddr>,
    /// The peer that holds the process. `None` if it is connected here.
    peer: Option<NodeName>,
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.address {
            Some(address) => address.fmt(f)?,
            None => f.write_str("an unknown address")?,
        }
        match &self.peer {
            Some(peer) => write!(f, " (through {peer})"),
            None => Ok(()),
        }
    }
}

impl AgentDirectory {
    /// The connected processes of an agent, here and at peers.
    pub(crate) fn processes(&self, agent: &AgentName, links: &PeerLinks) -> Vec<Process> {
        let here = self
            .connections
            .live(agent)
            .into_iter()
            .map(|connection| Process {
                instance: connection.instance,
                address: Some(connection.remote),
                peer: None,
            });
        let there = self.routes_of(agent).instances(agent).into_iter();
        let there = there.map(|(peer, instance)| Process {
            instance,
            address: links
                .best(&peer)
                .and_then(|link| link.clones.address(agent, instance)),
            peer: Some(peer),
        });

        // A process can be connected to several proxies. It is listed once, with an address if any is known.
        let mut processes: Vec<Process> = Vec::new();
        for process in here.chain(there) {
            match processes
                .iter_mut()
                .find(|known| known.instance == process.instance)
            {
                Some(known) if known.address.is_none() => *known = process,
                Some(_) => {}
                None => processes.push(process),
            }
        }
        processes
    }

    /// Wakes the task of each connection of `agent` here, which then checks for clones. A connection may have passed
    /// its own check before the other process connected.
    pub(crate) fn suspect_clones(&self, agent: &AgentName) {
        for connection in self.connections.live(agent) {
            connection.clone_suspected.notify_one();
        }
    }
}
