//! Hooks for applications that embed a node.

pub mod tunnels;

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_io::net::BoxFuture;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::{Frame, WireError};

use self::tunnels::TunnelRunner;
use crate::quic::frames;

/// A requested dial.
#[derive(Debug, Clone)]
pub struct DialInfo {
    /// The agent that serves the target.
    pub agent: AgentRef,
    /// The target.
    pub target: Target,
    /// The client that requested the dial.
    pub principal: Principal,
}

/// Authorizes dials, in addition to the rules of the config: both must allow a dial. An `http` ingress also calls it
/// before a request reuses a connection. A node with an authorizer refuses UDP flows, which [`DialInfo`] cannot express.
pub trait Authorizer: Send + Sync + 'static {
    /// Returns `Err` to refuse the dial as `not_allowed`. The user receives the text.
    fn authorize<'a>(&'a self, dial: &'a DialInfo) -> BoxFuture<'a, Result<(), String>>;
}

impl<F> Authorizer for F
where
    F: Fn(&DialInfo) -> Result<(), String> + Send + Sync + 'static,
{
    fn authorize<'a>(&'a self, dial: &'a DialInfo) -> BoxFuture<'a, Result<(), String>> {
        let answer = self(dial);
        Box::pin(async move { answer })
    }
}

/// A new connection between an agent and a proxy.
#[derive(Debug, Clone)]
pub struct Connected {
    /// The agent's name.
    pub agent: NodeName,
    /// The proxy's name.
    pub proxy: NodeName,
    /// The address of the peer.
    pub remote: SocketAddr,
}

/// Called for each new connection between an agent and a proxy. It runs on the node's task and must not block.
pub type OnConnect = Arc<dyn Fn(&Connected) + Send + Sync>;

/// Replaces the bytes of a frame before it is sent. Tests use it to imitate nodes of later versions.
pub type OnFrame = Arc<dyn Fn(Vec<u8>) -> Vec<u8> + Send + Sync>;

/// The hooks of a node; by default, none.
#[derive(Clone, Default)]
pub struct Hooks {
    /// Authorizes dials.
    pub authorizer: Option<Arc<dyn Authorizer>>,
    /// Called for each new connection.
    pub on_connect: Option<OnConnect>,
    /// Maintains connections to other clusters, instead of the proxy.
    pub tunnels: Option<Arc<dyn TunnelRunner>>,
    /// Applies to all streams except those that carry a dial.
    #[doc(hidden)]
    pub on_frame: Option<OnFrame>,
}

impl std::fmt::Debug for Hooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hooks")
            .field("authorizer", &self.authorizer.is_some())
            .field("on_connect", &self.on_connect.is_some())
            .field("tunnels", &self.tunnels)
            .field("on_frame", &self.on_frame.is_some())
            .finish()
    }
}

impl Hooks {
    /// Calls the authorizer, if there is one.
    ///
    /// # Errors
    /// Returns the authorizer's reason if it refuses the dial.
    pub async fn authorize(&self, dial: impl FnOnce() -> DialInfo) -> Result<(), String> {
        match &self.authorizer {
            Some(authorizer) => authorizer.authorize(&dial()).await,
            None => Ok(()),
        }
    }

    /// Like [`Self::authorize`], for either protocol.
    #[doc(hidden)]
    pub async fn authorize_by(
        &self,
        protocol: IpProtocol,
        dial: impl FnOnce() -> DialInfo,
    ) -> Result<(), String> {
        if protocol == IpProtocol::Udp && self.authorizer.is_some() {
            return Err("the application that embeds this node has an authorizer, which cannot decide about UDP".to_owned());
        }
        self.authorize(dial).await
    }

    /// Encodes a frame and applies [`Hooks::on_frame`].
    #[doc(hidden)]
    pub fn encode<F: Frame>(&self, frame: &F) -> Result<Vec<u8>, WireError> {
        let bytes = frames::encode(frame)?;
        Ok(match &self.on_frame {
            Some(on_frame) => on_frame(bytes),
            None => bytes,
        })
    }

    /// Calls [`Hooks::on_connect`], if it is set.
    pub fn connected(&self, connected: &Connected) {
        if let Some(on_connect) = &self.on_connect {
            on_connect(connected);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_authorizer_refuses_all_flows() {
        let dial = || DialInfo {
            agent: "a1".parse().unwrap(),
            target: "10.0.0.7:53".parse().unwrap(),
            principal: "user:alice".parse().unwrap(),
        };
        let mut hooks = Hooks::default();
        assert_eq!(hooks.authorize_by(IpProtocol::Udp, dial).await, Ok(()));
        hooks.authorizer = Some(Arc::new(|_: &DialInfo| Ok(())));
        assert_eq!(hooks.authorize_by(IpProtocol::Tcp, dial).await, Ok(()));
        assert!(hooks.authorize_by(IpProtocol::Udp, dial).await.is_err());
    }
}
