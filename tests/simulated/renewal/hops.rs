//! Each kind of connection between two nodes, with streams through it.

use std::sync::Arc;

use certs::{Credentials, Kind};
use mesh_harness::Result;
use mesh_harness::clusters::{A, trust, tunnel};
use mesh_harness::pki::Pki;
use mesh_harness::sim::{NodeId, Service, World};
use node::Stream;

use super::support::common;
use crate::websocket::support::{ECHO, start_agent};

/// The two ends of a connection, and a way to open streams through it.
pub(super) struct Hop {
    pub(super) ends: [NodeId; 2],
    /// The proxy at which streams are opened, and the name that it dials.
    entry: (NodeId, String),
    /// The authority of an end in another cluster.
    foreign: Option<(NodeId, Pki)>,
}

impl Hop {
    pub(super) async fn open(&self, world: &World) -> Result<Stream> {
        let (proxy, name) = &self.entry;
        Ok(world.proxy(*proxy)?.dialer(name)?.dial(ECHO).await?)
    }

    /// The authority of one end.
    pub(super) fn pki<'a>(&'a self, world: &'a World, node: NodeId) -> &'a Pki {
        let foreign = self.foreign.as_ref().filter(|(end, _)| *end == node);
        foreign.map_or(world.pki(), |(_, pki)| pki)
    }
}

pub(super) async fn agent_hop(world: &mut World) -> Result<Hop> {
    let proxy = world.start_proxies(1).await?[0];
    let agent = start_agent(world, |_| ()).await?;
    Ok(Hop {
        ends: [agent, proxy],
        entry: (proxy, world.name(agent).to_owned()),
        foreign: None,
    })
}

/// A proxy of this name dials `proxy-1`.
pub(super) async fn peer_hop(world: &mut World, name: &str) -> Result<Hop> {
    let holder = world.start_proxies(1).await?[0];
    let agent = start_agent(world, |plan| plan.config.connection_count = Some(1)).await?;
    let connected = |world: &World| world.agent_connections(holder) == 1;
    world.until("the agent is connected", connected).await?;
    let credentials = world.pki().issue(Kind::Proxy, name)?;
    let entry = world
        .start_proxies_with(1, &mut |_, plan| {
            plan.config.common.name = credentials.identity().name.clone();
            plan.config.common.credentials = credentials.clone();
            Ok(())
        })
        .await?[0];
    world.cut(agent, entry);
    Ok(Hop {
        ends: [entry, holder],
        entry: (entry, world.name(agent).to_owned()),
        foreign: None,
    })
}

pub(super) async fn tunnel_hop(world: &mut World) -> Result<Hop> {
    let pki = Pki::new(A)?;
    let own = trust(world.pki(), &[])?;
    let proxies = world
        .start_proxies_with(2, &mut |index, plan| {
            let config = &mut plan.config;
            config.peers.clear();
            if index == 0 {
                config.trust = vec![trust(&pki, &[ECHO.into()])?];
            } else {
                config.common.credentials = pki.issue(Kind::Proxy, "proxy-2")?;
                config.common.cluster = A.parse()?;
                config.trust = vec![own.clone()];
            }
            Ok(())
        })
        .await?;
    let (keeper, foreign) = (proxies[0], proxies[1]);
    world.serve_loopback(keeper, 7, Service::Echo)?;
    let wanted = tunnel(A, &[world.quic_addr(foreign)], 0)?;
    world.proxy(keeper)?.tunnels().apply(vec![wanted]);
    Ok(Hop {
        ends: [keeper, foreign],
        entry: (foreign, world.cluster().to_owned()),
        foreign: Some((foreign, pki)),
    })
}

pub(super) fn load(world: &mut World, node: NodeId, credentials: Arc<Credentials>) -> Result {
    common(world, node).credentials = credentials;
    world.reload(node)
}
