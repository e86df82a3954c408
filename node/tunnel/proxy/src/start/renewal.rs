//! The renewal of a proxy's own certificate.

use std::sync::Arc;

use certs::{Credentials, Renewed};
use mesh_config::RenewalSettings;
use mesh_io::changes::Watcher;
use mesh_link::connect::{Fingerprint, fingerprint};
use mesh_link::quic::Endpoint;
use mesh_link::renewal::{self, AttemptError, Renewer, RenewingNode};
use mesh_proto::name::NodeName;
use mesh_quic::keys::EndpointKeys;

use crate::context::environment::Environment;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::listen::websocket::WebSocketServer;
use crate::router::{DialEntry, Router};
use crate::{Proxy, listen};

impl Proxy {
    pub(crate) fn spawn_renewal(&mut self) {
        let renewer = Renewer {
            history: self.settings.renewals.clone(),
            clock: self.env.clock.clone(),
            metrics: self.env.node_metrics.clone(),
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
        self.background
            .spawn_until(&self.lifecycle.cut, renewer.run());
    }
}

impl ProxySettings {
    /// The fingerprint of this proxy's current certificate.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        fingerprint(&self.config().common.credentials)
    }
}

struct RenewingProxy {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    directory: Arc<AgentDirectory>,
    router: Arc<Router>,
    keys: EndpointKeys,
    endpoints: Vec<Endpoint>,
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
        for endpoint in &self.endpoints {
            endpoint.set_server_config(Some(server.clone()));
        }
        self.websocket.set_server_config(&server, &common.quic);
        self.settings.set_credentials(&common.credentials);
        Ok(())
    }
}
