//! Applies a new config to a running proxy.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_config::{AuthFiles, DenyList, ProxySpec, Reloaded};
use mesh_link::quic::Endpoint;
use mesh_quic::keys::EndpointKeys;
use parking_lot::Mutex;

use super::{StartError, advertised};
use crate::context::environment::Environment;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::ingress::Ingresses;
use crate::listen;
use crate::listen::websocket::WebSocketServer;
use crate::node::ProxyNode;
use crate::peers::snapshots::Snapshots;
use crate::router::Router;

/// The parts of a proxy that a reload changes. It stays usable while the proxy drains.
#[derive(Debug)]
pub struct ProxyReload {
    pub(super) env: Arc<Environment>,
    pub(super) snapshots: Arc<Snapshots>,
    pub settings: Arc<ProxySettings>,
    directory: Arc<AgentDirectory>,
    membership: Arc<SharedMembership>,
    router: Arc<Router>,
    quic_addr: SocketAddr,
    keys: EndpointKeys,
    ingresses: Arc<Mutex<Ingresses>>,
    endpoints: Arc<Mutex<Vec<Endpoint>>>,
    websocket: Arc<WebSocketServer>,
}

impl ProxyNode {
    pub(crate) fn reload_handle(&self) -> ProxyReload {
        ProxyReload {
            env: self.env.clone(),
            snapshots: self.reporter.snapshots.clone(),
            settings: self.settings.clone(),
            directory: self.directory.clone(),
            membership: self.membership.clone(),
            router: self.router.clone(),
            quic_addr: self.quic_addr,
            keys: self.keys.clone(),
            ingresses: self.ingresses.clone(),
            endpoints: self.endpoints.clone(),
            websocket: self.websocket.clone(),
        }
    }
}

impl ProxyReload {
    /// Applies those settings of another config that can change while the proxy runs. The config must have the
    /// same identity. Open connections continue, except those that the new config no longer allows.
    /// After an error, nothing has changed.
    ///
    /// # Errors
    /// When the certificates cannot be used, a new ingress cannot listen, or the profile of the proxy is too large
    /// for gossip.
    pub fn apply(&self, mut new: ProxySpec) -> Result<Reloaded, StartError> {
        let (written, loaded) = (new.clone(), new.deny.clone());
        if new.follow.is_some() && self.snapshots.copy().is_none() {
            // Listeners and open streams last until the first snapshot decides.
            new.take_access(&self.settings.config());
        }
        let reloaded = self.replace(new, Some(loaded))?;
        self.settings.written.replace(written);
        self.snapshots.refresh();
        Ok(reloaded)
    }

    /// `loaded` is the deny list, if it was read again.
    pub(super) fn replace(
        &self,
        new: ProxySpec,
        loaded: Option<Arc<DenyList>>,
    ) -> Result<Reloaded, StartError> {
        let before = self.settings.config();
        let (config, reloaded) = before.apply_reload(new);
        let mut ingresses = self.ingresses.lock();
        // Every step that can fail comes first, so that an error changes nothing.
        let server = listen::server_config(
            &self.env.endpoint_parts(&config.common, &self.keys),
            &self.settings,
            &self.directory,
        )?;
        let prepared = ingresses.prepare(&config)?;
        let quic = &config.common.quic;
        let old_quic = &before.common.quic;
        if (&quic.advertise, &quic.peer_advertise)
            != (&old_quic.advertise, &old_quic.peer_advertise)
        {
            self.membership.update_own(|own| {
                own.addresses = advertised(&quic.advertise, self.quic_addr);
                own.peer_addresses = quic.peer_advertise.iter().cloned().collect();
            })?;
        }
        for endpoint in &*self.endpoints.lock() {
            endpoint.set_server_config(Some(server.clone()));
        }
        self.websocket.set_server_config(&server, quic);
        self.router.opener.budget.set_streams_max(quic.streams_max);
        if loaded.is_some() || config.expected_agents != before.expected_agents {
            self.directory
                .absent
                .set_expected(config.expected_agents.clone());
        }
        let notifies_agents = before.agent_connection_count != config.agent_connection_count
            || before.reconnects_per_second != config.reconnects_per_second
            || before.agent_rebalance != config.agent_rebalance;
        // The deny list applies before a new ingress accepts a client.
        self.settings.access_changes.apply(|| {
            self.settings.replace(loaded, config);
            ingresses.replace(prepared, &self.settings.config());
        });
        drop(ingresses);
        if notifies_agents {
            self.membership.notify_agents();
        }
        if !reloaded.changed.is_empty() {
            let config = self.settings.config();
            config.log_access_since(&before, &reloaded.changed);
        }
        Ok(reloaded)
    }

    /// Limits the tokens and authorities in force to those that `files` contain.
    ///
    /// # Errors
    /// When the TLS settings of an ingress cannot be created.
    pub fn limit_auth(&self, files: &AuthFiles) -> Result<(), StartError> {
        let before = self.settings.config();
        let mut config = ProxySpec::clone(&before);
        if !config.limit_auth(files) {
            return Ok(());
        }
        let mut ingresses = self.ingresses.lock();
        let prepared = ingresses.prepare(&config)?;
        self.settings.access_changes.apply(|| {
            self.settings.replace_config(None, config);
            ingresses.replace(prepared, &self.settings.config());
        });
        drop(ingresses);
        self.settings.config().log_access_since(&before, &[]);
        Ok(())
    }
}
