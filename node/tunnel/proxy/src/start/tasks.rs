//! Spawns the tasks of a proxy whose listeners are bound.

use std::path::PathBuf;
use std::sync::Arc;

use mesh_link::connect::Transports;
use mesh_link::denied;
use mesh_link::hooks::Hooks;
use mesh_link::observe::metrics::MetricsError;
use mesh_pool::metrics::AgentMetrics;
use mesh_pool::tunnel::PoolParts;
use prometheus::Registry;
use tokio::runtime::Handle;

use crate::Proxy;
use crate::clients::control::AgentServer;
use crate::clients::trusted::{enforce_denials, enforce_trust};
use crate::directory::members;
use crate::directory::members::GossipDriver;
use crate::directory::peer_links::PeerLinks;
use crate::health::imbalance::ImbalanceMonitor;
use crate::health::isolation::IsolationMonitor;
use crate::health::sites::SiteMonitor;
use crate::health::{agent_gauges, agent_problems};
use crate::listen::accept::QuicAcceptor;
use crate::listen::admission::Admission;
use crate::peers::Peers;
use crate::peers::join::JoinMonitor;
use crate::peers::reads::ReadServer;
use crate::tunnels::TunnelContext;

impl Proxy {
    /// Accepts QUIC connections on each shard.
    pub(super) fn spawn_acceptors(
        &mut self,
        links: &Arc<PeerLinks>,
        admission: Arc<Admission>,
        shards: &[Handle],
    ) -> Arc<QuicAcceptor> {
        let acceptor = Arc::new(QuicAcceptor {
            settings: self.settings.clone(),
            lifecycle: self.lifecycle.clone(),
            users: self.users.clone(),
            metrics: self.env.metrics.clone(),
            node_metrics: self.env.node_metrics.clone(),
            admission,
            agents: AgentServer {
                env: self.env.clone(),
                settings: self.settings.clone(),
                lifecycle: self.lifecycle.clone(),
                directory: self.directory.clone(),
                membership: self.membership.clone(),
                router: self.router.clone(),
                certificates: self.reporter.certificates.clone(),
            },
            peers: Arc::new(Peers {
                transports: Transports::new(
                    self.settings.config.clone(),
                    self.env.network.clone(),
                    self.env.random.clone(),
                    self.env.node_metrics.clone(),
                ),
                env: self.env.clone(),
                settings: self.settings.clone(),
                lifecycle: self.lifecycle.clone(),
                directory: self.directory.clone(),
                membership: self.membership.clone(),
                router: self.router.clone(),
                certificates: self.reporter.certificates.clone(),
                links: links.clone(),
                users: self.users.clone(),
                history: self.reporter.history.clone(),
                snapshots: self.reporter.snapshots.clone(),
                reads: ReadServer::new(Box::new(self.reporter.clone())),
            }),
        });
        for (shard, endpoint) in shards.iter().zip(&self.endpoints) {
            self.connections
                .spawn_on(acceptor.clone().run(endpoint.clone()), shard);
        }
        acceptor
    }

    /// Runs the edge, which orders the certificates of ingresses with `acme`.
    pub(super) fn spawn_edge(&mut self) {
        let edge = self.reporter.edge.run();
        self.background.spawn_until(&self.lifecycle.cut, edge);
    }

    /// Watches for stalled streams, revoked trust, peers that differ, missing agents, broken sites, isolation and uneven shares.
    pub(super) fn spawn_monitors(
        &mut self,
        links: Arc<PeerLinks>,
        isolation: IsolationMonitor,
        state_dir: Option<PathBuf>,
    ) {
        let (tasks, cut) = (&mut self.background, &self.lifecycle.cut);
        let (settings, connections) = (self.settings.clone(), self.directory.connections.clone());
        tasks.spawn(self.router.opener.budget.clone().enforce());
        tasks.spawn_until(cut, enforce_trust(settings.clone(), connections.clone()));
        let (directory, metrics) = (self.directory.clone(), self.env.metrics.clone());
        tasks.spawn_until(
            cut,
            directory.count_missing(self.lifecycle.clone(), metrics),
        );
        let comparison = self.reporter.comparison.clone();
        let history = &self.reporter.history;
        tasks.spawn_until(
            cut,
            history
                .clone()
                .record(settings.clone(), self.membership.clone()),
        );
        if let Some(state_dir) = state_dir {
            let denials = settings.denials.clone();
            tasks.spawn_until(cut, denials.save_to(state_dir.join(denied::FILE_NAME)));
            tasks.spawn_until(cut, history.clone().store(state_dir));
        }
        tasks.spawn_until(cut, comparison.run(settings.clone(), links.clone()));
        let sites = SiteMonitor {
            settings: self.settings.clone(),
            lifecycle: self.lifecycle.clone(),
            directory: self.directory.clone(),
            router: self.router.clone(),
            env: self.env.clone(),
            sites: self.reporter.sites.clone(),
            ports: self.reporter.ports.clone(),
            running_ports: self.ingresses.lock().ports.clone(),
            certificates: self.reporter.certificates.clone(),
        };
        tasks.spawn_until(cut, sites.run());
        tasks.spawn_until(cut, self.router.recorder.streams.clone().sample());
        tasks.spawn_until(cut, enforce_denials(settings, connections, links.clone()));
        tasks.spawn_until(cut, isolation.run());
        let imbalance = ImbalanceMonitor {
            settings: self.settings.clone(),
            membership: self.membership.clone(),
            directory: self.directory.clone(),
            links,
            ratio: self.env.metrics.balance.clone(),
            problem: self.reporter.imbalance.clone(),
        };
        tasks.spawn_until(cut, imbalance.run());
    }

    /// Publishes or follows the shared config. A reload can begin either.
    pub(super) fn spawn_snapshots(&mut self, links: Arc<PeerLinks>) {
        let (reload, snapshots) = (self.reload_handle(), &self.reporter.snapshots);
        let (tasks, cut) = (&mut self.background, &self.lifecycle.cut);
        tasks.spawn_until(cut, snapshots.clone().run());
        tasks.spawn_until(cut, reload.follow(links));
        if let Some(state_dir) = self.settings.config().state_dir.clone() {
            tasks.spawn_until(cut, snapshots.clone().store(state_dir));
        }
    }

    /// Counts the agents and their problems, and keeps the list of the offline ones.
    pub(super) fn spawn_agent_records(&mut self) {
        let (tasks, cut) = (&mut self.background, &self.lifecycle.cut);
        let gauge = self.env.metrics.agent_problems.clone();
        tasks.spawn_until(
            cut,
            agent_problems::count(self.directory.clone(), self.settings.clone(), gauge),
        );
        let gauges = agent_gauges::export(
            self.directory.clone(),
            self.lifecycle.clone(),
            self.env.metrics.clone(),
            self.env.clock.clone(),
        );
        tasks.spawn_until(cut, gauges);
        tasks.spawn_until(cut, self.reporter.clone().learn_offline_agents());
        tasks.spawn_until(cut, self.reporter.clone().prepare_discovery());
        let pruning = self
            .directory
            .clone()
            .prune_services(self.env.clock.clone());
        tasks.spawn_until(cut, pruning);
        if let Some(file) = self.agents_file.clone() {
            tasks.spawn_until(cut, file.maintain());
        }
    }

    pub(super) fn spawn_tunnels(&mut self, shards: &[Handle]) -> Result<(), MetricsError> {
        let env = &self.env;
        let context = Arc::new(TunnelContext {
            settings: self.settings.clone(),
            lifecycle: self.lifecycle.clone(),
            router: self.router.clone(),
            parts: PoolParts {
                network: env.network.clone(),
                random: env.random.clone(),
                clock: env.clock.clone(),
                hooks: Hooks {
                    on_frame: env.hooks.on_frame.clone(),
                    ..Hooks::default()
                },
                instance: env.random.bytes(),
                keys: self.keys.clone(),
                node_metrics: env.node_metrics.clone(),
                metrics: AgentMetrics::new(&Registry::new())?,
                budget: self.router.opener.budget.clone(),
                shards: shards.to_vec(),
            },
        });
        self.tunnel_tasks.spawn(self.tunnels.clone().run(context));
        if let Some(resources) = &self.reporter.tunnels {
            let runner = env.hooks.tunnels.clone();
            resources.set_runner(runner.unwrap_or_else(|| self.tunnels.clone()));
            let watch = resources.clone().watch(env.random.generator());
            self.background.spawn(watch);
        }
        Ok(())
    }

    /// Connects to peers, and joins their mesh.
    pub(super) fn spawn_mesh(&mut self, peers: Arc<Peers>) {
        let Some(endpoint) = self.endpoints.first() else {
            return;
        };
        let (tasks, cut) = (&mut self.background, &self.lifecycle.cut);
        tasks.spawn(peers.clone().run(endpoint.clone()));
        tasks.spawn(members::run(GossipDriver {
            membership: self.membership.clone(),
            directory: self.directory.clone(),
            settings: self.settings.clone(),
            links: peers.links.clone(),
            metrics: self.env.metrics.clone(),
            cut: cut.clone(),
        }));
        let links = peers.links.clone();
        tasks.spawn_until(cut, peers.announce_routes());
        let join = JoinMonitor {
            settings: self.settings.clone(),
            lifecycle: self.lifecycle.clone(),
            membership: self.membership.clone(),
            routes: self.directory.agent_routes.clone(),
            links,
        };
        tasks.spawn_until(cut, join.run());
    }
}
