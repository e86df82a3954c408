//! The renewal of a proxy's own certificate, and the signer of an embedding program.

use std::sync::Arc;

use certs::{Credentials, Renewed};
use mesh_config::RenewalSettings;
use mesh_io::changes::Watcher;
use mesh_io::clock::WallClock;
use mesh_io::tasks::Tasks;
use mesh_link::connect::{Fingerprint, fingerprint};
use mesh_link::quic::Endpoint;
use mesh_link::renewal::{self, AttemptError, LocalSigner, Renewer, RenewingNode, SignerHost};
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use mesh_quic::keys::EndpointKeys;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;

use crate::context::environment::Environment;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::listen;
use crate::listen::websocket::WebSocketServer;
use crate::node::ProxyNode;
use crate::router::{DialEntry, Router};

impl ProxyNode {
    /// Serves the dials to `service:renew` of the signer in this process, instead of passing them to an agent.
    pub(crate) fn spawn_signer(&self, tasks: &mut Tasks, signer: Arc<dyn LocalSigner>) {
        let mut dials = self.router.serve_signer_here();
        let host = Arc::new(ProxySignerHost {
            env: self.env.clone(),
            settings: self.settings.clone(),
        });
        tasks.spawn_until(&self.lifecycle.cut, async move {
            // The limits on connections and their streams also limit these tasks.
            let mut requests = Tasks::new("request to the signer");
            while let Some((principal, socket)) = dials.recv().await {
                requests.reap_ended();
                requests.spawn(signer.clone().serve(host.clone(), principal, socket));
            }
        });
    }

    pub(crate) fn spawn_renewal(&self, tasks: &mut Tasks) {
        let renewer = Renewer {
            history: self.settings.renewals.clone(),
            clock: self.env.clock.clone(),
            metrics: self.env.node_metrics.clone(),
            hooks: self.env.hooks.clone(),
            node: RenewingProxy {
                env: self.env.clone(),
                settings: self.settings.clone(),
                directory: self.directory.clone(),
                router: self.router.clone(),
                keys: self.keys.clone(),
                endpoints: self.endpoints.clone(),
                websocket: self.websocket.clone(),
            },
        };
        tasks.spawn_until(&self.lifecycle.cut, renewer.run());
    }
}

impl ProxySettings {
    /// The fingerprint of this proxy's current certificate.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        fingerprint(&self.config().common.credentials)
    }
}

struct ProxySignerHost {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
}

impl SignerHost for ProxySignerHost {
    fn clock(&self) -> &WallClock {
        &self.env.clock
    }

    fn check_certificate(&self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        self.settings.check_certificate(certificate)
    }

    fn is_own(&self, _: &Principal) -> bool {
        false
    }
}

struct RenewingProxy {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    directory: Arc<AgentDirectory>,
    router: Arc<Router>,
    keys: EndpointKeys,
    endpoints: Arc<Mutex<Vec<Endpoint>>>,
    websocket: Arc<WebSocketServer>,
}

impl RenewingNode for RenewingProxy {
    fn credentials(&self) -> Arc<Credentials> {
        self.settings.config().common.credentials.clone()
    }

    fn settings(&self) -> RenewalSettings {
        self.settings.config().renewal.clone()
    }

    fn changes(&self) -> Watcher {
        self.settings.changes()
    }

    async fn request(
        &self,
        signer: &NodeName,
        current: &Arc<Credentials>,
    ) -> Result<Renewed, AttemptError> {
        let stream = self.router.dial_signer(signer, DialEntry::Process).await;
        let stream = stream.map_err(|error| AttemptError::Unreachable(error.to_string()))?;
        renewal::renew(stream, current, &self.env.clock).await
    }

    fn install(&self, credentials: Arc<Credentials>) -> Result<(), String> {
        let mut common = self.settings.config().common.clone();
        common.credentials = credentials;
        let parts = self.env.endpoint_parts(&common, &self.keys);
        let server = listen::server_config(&parts, &self.settings, &self.directory)
            .map_err(|error| error.to_string())?;
        for endpoint in &*self.endpoints.lock() {
            endpoint.set_server_config(Some(server.clone()));
        }
        self.websocket.set_server_config(&server, &common.quic);
        self.settings.set_credentials(&common.credentials);
        Ok(())
    }
}
