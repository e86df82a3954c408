//! Spawns the tasks of a proxy whose listeners are bound.

use std::path::PathBuf;
use std::sync::Arc;

use mesh_io::tasks::Tasks;
use mesh_link::connect::Transports;
use mesh_link::denied;
use mesh_link::hooks::Hooks;
use mesh_link::observe::metrics::MetricsError;
use mesh_link::quic::state_dir::keep_owner;
use mesh_pool::metrics::AgentMetrics;
use mesh_pool::tunnel::PoolParts;
use prometheus::Registry;
use tokio::runtime::Handle;

use crate::clients::control::AgentServer;
use crate::clients::reauthorize;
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
use crate::node::{ProxyNode, ProxyTasks};
use crate::peers::Peers;
use crate::peers::join::JoinMonitor;
use crate::peers::reads::ReadServer;
use crate::tunnels::TunnelContext;

impl ProxyNode {
    /// Accepts QUIC connections on each shard.
    pub(super) fn spawn_acceptors(
        &self,
        tasks: &mut Tasks,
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
                history: self.reporter.history.clone(),
                snapshots: self.reporter.snapshots.clone(),
                commands: self.commands.clone(),
                reads: ReadServer::new(Box::new(self.reporter.clone())),
            }),
        });
        for (shard, endpoint) in shards.iter().zip(&*self.endpoints.lock()) {
            tasks.spawn_on(acceptor.clone().run(endpoint.clone()), shard);
        }
        acceptor
    }

    /// Runs the edge, which orders the certificates of ingresses with `acme`.
    pub(super) fn spawn_edge(&self, tasks: &mut Tasks) {
        let edge = self.reporter.edge.run();
        tasks.spawn_until(&self.lifecycle.cut, edge);
    }

    /// Ends what an embedding program no longer allows.
    pub(super) fn spawn_program_tasks(&self, tasks: &mut Tasks) {
        let cut = &self.lifecycle.cut;
        let rounds = reauthorize::run(
            self.env.clone(),
            self.settings.clone(),
            self.directory.connections.clone(),
            self.router.clone(),
        );
        tasks.spawn_until(cut, rounds);
        tasks.spawn_until(cut, self.router.clone().revoke_program_streams());
        if self.env.hooks.admission.is_some() || self.env.authorizations.has_authorizer() {
            let links = self.commands.links.clone();
            tasks.spawn_until(cut, reauthorize::catch_up(self.env.clone(), links));
        }
    }

    /// Watches for stalled streams, revoked trust, peers that differ, missing agents, broken sites, isolation and uneven shares.
    pub(super) fn spawn_monitors(
        &self,
        tasks: &mut Tasks,
        links: Arc<PeerLinks>,
        isolation: IsolationMonitor,
        state_dir: Option<PathBuf>,
    ) {
        let cut = &self.lifecycle.cut;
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
        if let Some(directory) = settings.denials_dir() {
            let denials = settings.denials.clone();
            tasks.spawn_until(cut, denials.save_to(directory.join(denied::FILE_NAME)));
        }
        let owner = keep_owner(settings.config.clone(), |config| {
            (&config.renewal, &config.common.credentials)
        });
        tasks.spawn_until(cut, owner);
        if let Some(state_dir) = state_dir {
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
    pub(super) fn spawn_snapshots(&self, tasks: &mut Tasks, links: Arc<PeerLinks>) {
        let (reload, snapshots) = (self.reload_handle(), &self.reporter.snapshots);
        let cut = &self.lifecycle.cut;
        tasks.spawn_until(cut, snapshots.clone().run());
        tasks.spawn_until(cut, reload.follow(links));
        if let Some(state_dir) = self.settings.config().state_dir.clone() {
            tasks.spawn_until(cut, snapshots.clone().store(state_dir));
        }
    }

    /// Counts the agents and their problems, and keeps the list of the offline ones.
    pub(super) fn spawn_agent_records(&self, tasks: &mut Tasks) {
        let cut = &self.lifecycle.cut;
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

    pub(super) fn spawn_tunnels(
        &self,
        tasks: &mut ProxyTasks,
        shards: &[Handle],
    ) -> Result<(), MetricsError> {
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
        tasks.tunnels.spawn(self.tunnels.clone().run(context));
        if let Some(resources) = &self.reporter.tunnels {
            let runner = env.hooks.tunnels.clone();
            resources.set_runner(runner.unwrap_or_else(|| self.tunnels.clone()));
            let watch = resources.clone().watch(env.random.generator());
            tasks.background.spawn(watch);
        }
        Ok(())
    }

    /// Connects to peers, and joins their mesh.
    pub(super) fn spawn_mesh(&self, tasks: &mut Tasks, peers: Arc<Peers>) {
        let cut = &self.lifecycle.cut;
        tasks.spawn(peers.clone().run(self.endpoints.lock().first().cloned()));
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
