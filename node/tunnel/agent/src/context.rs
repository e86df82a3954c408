//! Joins the parts of an agent, and applies reloads to them.

use std::sync::{Arc, OnceLock};

use mesh_config::{AgentSpec, AuthFiles, DenyList, Reloaded};
use mesh_io::net::BoxFuture;
use mesh_link::denied::{Authorities, DenialRole, Denials};
use mesh_link::hooks::Rounds;
use mesh_link::observe::problems::{LastReload, Rejection};
use mesh_link::renewal::RenewalHistory;
use mesh_pool::{PoolContext, PoolParts};
use mesh_proto::wire::problems::AgentProblem;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::extension::{Extensions, SoleService};
use crate::identity::IdentityContext;
use crate::serve::ServeContext;
use crate::serve::embedded::Listeners;

/// The state of a whole agent.
#[derive(Debug)]
pub struct AgentContext {
    pub(super) serve: Arc<ServeContext>,
    pub(super) identity: Arc<IdentityContext>,
    pub(super) pool: Arc<PoolContext>,
    pub(super) started: Instant,
    /// When the shutdown began.
    pub(super) leaving_since: OnceLock<Instant>,
    pub(super) rounds: Rounds,
    pub renewals: RenewalHistory,
    pub last_reload: LastReload,
}

impl AgentContext {
    /// Also returns the tasks of the extensions, which the caller must spawn.
    pub(super) fn new(
        parts: PoolParts,
        config: AgentSpec,
        extend: fn(&Arc<PoolContext>, &mut Extensions),
        embedded: Listeners,
        sole_service: Option<Arc<dyn SoleService>>,
    ) -> (Arc<Self>, Vec<BoxFuture<'static, ()>>) {
        parts.node_metrics.set_config_digest(config.config_digest());
        let renewals = RenewalHistory::new(&config.renewal);
        let role = if config.renewal.serves.is_some() {
            DenialRole::Signer
        } else {
            DenialRole::Agent
        };
        let cluster = config.common.cluster.clone();
        let authorities = Authorities::Own(config.common.credentials.clone());
        let denials = Denials::new(role, cluster, authorities, config.deny.clone());
        let pool = PoolContext::new(parts, config, None, denials, CancellationToken::new());
        let live = pool.config.clone();
        pool.denials
            .enforce_with(move |deny| live.edit(|config| config.deny = deny.clone()));

        let mut extensions = Extensions::default();
        extend(&pool, &mut extensions);
        let tasks = std::mem::take(&mut extensions.tasks);
        let identity = IdentityContext::new(pool.clone(), extensions.secret_store.take());
        let context = Arc::new(Self {
            serve: ServeContext::new(
                pool.clone(),
                identity.clone(),
                extensions,
                embedded,
                sole_service,
            ),
            identity,
            pool,
            started: Instant::now(),
            leaving_since: OnceLock::new(),
            rounds: Rounds::default(),
            renewals,
            last_reload: LastReload::default(),
        });
        (context, tasks)
    }

    /// Returns the current config.
    pub fn config(&self) -> Arc<AgentSpec> {
        self.pool.config()
    }

    /// Applies the parts of a new config of the same identity that a running agent can change. Open connections
    /// continue, except those to proxies that the new config does not trust, and those that it no longer allows.
    pub fn reload(&self, new: AgentSpec) -> Reloaded {
        let before = self.config();
        let (config, reloaded) = before.apply_reload(new);
        for service in &self.serve.services {
            service.on_reload(&config);
        }
        self.pool
            .node_metrics
            .set_credentials(&config.common.credentials);
        self.pool
            .state
            .configure(config.proxies.clone(), config.connection_count);
        self.replace_config(Some(config.deny.clone()), config);
        self.config().log_access_since(&before, &reloaded.changed);
        reloaded
    }

    /// Asks the program's authorizer again about the open streams, whenever the program requests that. Never completes.
    pub(super) async fn reauthorize_on_request(self: Arc<Self>) {
        // Open streams repeat their checks after each change of the config.
        let enforce = || self.pool.config.edit(|_| ());
        let round = || self.pool.authorizations.ask_again(enforce);
        self.rounds.run(round).await;
    }

    /// Applies the lines of `tls.deny`, and nothing else.
    pub fn revoke(&self, local: &Arc<DenyList>) {
        let before = self.config();
        self.pool.denials.reload(Some(local.clone()), None, |deny| {
            self.pool.config.edit(|config| config.deny = deny.clone());
        });
        self.publish_config_digest();
        local.log_access_since(&before.deny);
    }

    fn replace_config(&self, local: Option<Arc<DenyList>>, config: AgentSpec) {
        let authorities = Authorities::Own(config.common.credentials.clone());
        self.pool.denials.reload(local, Some(authorities), |deny| {
            self.pool.config.replace(AgentSpec { deny, ..config });
        });
        self.publish_config_digest();
    }

    fn publish_config_digest(&self) {
        let digest = self.config().config_digest();
        self.pool.node_metrics.set_config_digest(digest);
    }

    /// Limits the tokens in force to those that `files` contain.
    pub fn limit_auth(&self, files: &AuthFiles) {
        let before = self.config();
        let mut config = AgentSpec::clone(&before);
        if config.limit_auth(files) {
            self.replace_config(None, config);
            self.config().log_access_since(&before, &[]);
        }
    }

    /// Stores the result of a reload of the config.
    pub fn reloaded(&self, result: Result<(), Rejection>) {
        let now = self.pool.clock.unix_seconds();
        self.pool.node_metrics.reloaded(result.is_ok(), now);
        let is_deny_list = result.as_ref().err().map(Rejection::concerns_deny_list);
        let problems = &self.pool.problems;
        problems.set(AgentProblem::Config, is_deny_list == Some(false));
        problems.set(AgentProblem::DenyList, is_deny_list == Some(true));
        problems.set(
            AgentProblem::RestartPending,
            self.last_reload.needs_restart(),
        );
        self.last_reload.set(result, now);
    }
}
