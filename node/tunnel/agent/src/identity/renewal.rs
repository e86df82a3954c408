//! The renewal of an agent's own certificate.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use certs::{Credentials, Renewed};
use mesh_api::expiry::Lifetime;
use mesh_config::{CredentialFiles, RenewalSettings, ReplacedCertificates};
use mesh_io::changes::Watcher;
use mesh_link::renewal::{self, AttemptError, RenewalHistory, Renewer, RenewingNode};
use mesh_pool::dialer::PoolDialer;
use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::AgentProblem;

use super::IdentityContext;
use super::applicant::SignerClient;

/// How long an attempt waits for a connection, because a certificate may be due at the start.
const CONNECTION_WAIT: Duration = Duration::from_secs(30);

pub(crate) async fn run(context: Arc<IdentityContext>, history: RenewalHistory) {
    let renewer = Renewer {
        history,
        clock: context.pool.clock.clone(),
        metrics: context.pool.node_metrics.clone(),
        hooks: context.pool.hooks.clone(),
        node: RenewingAgent(context),
    };
    renewer.run().await;
}

struct RenewingAgent(Arc<IdentityContext>);

impl RenewingNode for RenewingAgent {
    fn credentials(&self) -> Arc<Credentials> {
        self.0.config().common.credentials.clone()
    }

    fn settings(&self) -> RenewalSettings {
        self.0.config().renewal.clone()
    }

    fn changes(&self) -> Watcher {
        self.0.pool.config.changes()
    }

    async fn request(
        &self,
        signer: &NodeName,
        current: &Arc<Credentials>,
    ) -> Result<Renewed, AttemptError> {
        let agent = &self.0;
        // Proxies do not accept an expired agent as such.
        if agent.pool.clock.unix_time() > current.not_after() {
            let network = agent.pool.network.clone();
            let random = agent.pool.random.clone();
            let clock = agent.pool.clock.clone();
            let client = SignerClient::start(&agent.config(), network, random, clock)?;
            let result = client.request(signer, false, None).await;
            client.shutdown().await;
            return result;
        }
        let mut connections = self.0.pool.connections.count();
        let _ =
            tokio::time::timeout(CONNECTION_WAIT, connections.wait_for(|count| *count > 0)).await;
        let dialer = PoolDialer::new(self.0.pool.clone(), signer.clone().into());
        let stream = dialer.connect(renewal::target()).await;
        let stream = stream.map_err(|error| AttemptError::Unreachable(error.to_string()))?;
        renewal::renew(stream, current, &agent.pool.clock).await
    }

    fn install(&self, credentials: Arc<Credentials>) -> Result<(), String> {
        self.0.pool.node_metrics.set_credentials(&credentials);
        self.0
            .pool
            .config
            .edit(|config| config.base.common.credentials = credentials.clone());
        Ok(())
    }

    async fn save(
        &self,
        files: &CredentialFiles,
        renewed: &Renewed,
        replaced: &ReplacedCertificates,
    ) -> io::Result<bool> {
        if let CredentialFiles::State(file) = files
            && let Some(secret) = &file.secret
            && let Some(store) = &self.0.secret_store
        {
            store.save_certificate(secret, file, renewed).await?;
            return Ok(true);
        }
        renewal::save(files, renewed, replaced).await
    }

    fn set_outdated_files(&self, lifetime: Option<Lifetime>) {
        self.0.outdated_files.replace(lifetime);
        let what = lifetime
            .map(|_| "the renewed certificate is not saved, so a restart would lose it".to_owned());
        self.0
            .pool
            .problems
            .set_described(AgentProblem::RenewalUnsaved, what);
    }

    fn set_future_warning(&self, warning: Option<String>) {
        let problems = &self.0.pool.problems;
        problems.set_described(AgentProblem::FutureCertificate, warning);
    }

    fn set_failure(&self, error: Option<&AttemptError>) {
        let problems = &self.0.pool.problems;
        let is_unreachable = matches!(error, Some(AttemptError::Unreachable(_)));
        problems.set(AgentProblem::SignerUnreachable, is_unreachable);
        let unexpected = error.filter(|error| !error.is_expected());
        let what = unexpected.map(|error| format!("the certificate cannot be renewed: {error}"));
        problems.set_described(AgentProblem::RenewalFailed, what);
    }
}
