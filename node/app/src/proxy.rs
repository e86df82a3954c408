//! Assembles a proxy from the tunnel's proxy, and the HTTP edge and the signer, which `mesh-proxy` does not depend on.

use mesh_config::ProxySpec;
use mesh_link::program::Error;
use mesh_proxy::{Proxy, ProxyAssembly};
use prometheus::Registry;

use crate::Parts;

/// Starts a proxy whose metrics go to `registry`.
pub(crate) async fn start(
    spec: ProxySpec,
    parts: Parts,
    registry: Registry,
) -> Result<Proxy, Error> {
    if !parts.listeners.is_empty() {
        return Err(Error::new(
            "Parts::listen is for agents, and these are the settings of a proxy",
        ));
    }
    let assembly = ProxyAssembly {
        network: parts.network,
        registry,
        random: parts.random,
        clock: parts.clock,
        hooks: parts.hooks,
        store: parts.store,
        shards: parts.runtimes.shards,
        edge: mesh_edge::create,
        signer: mesh_signer::for_proxy(&spec.renewal),
    };
    Proxy::from_spec(spec, assembly).await.map_err(Error::new)
}
