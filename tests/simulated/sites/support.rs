//! A site whose target the test serves itself.

use certs::Kind;
use mesh_harness::{Result, sim};
use node::net::{Listener, Network as _};

/// Starts a simulated proxy with the site `api.test` on port 80, and its agent. Returns the proxy and the target's listener.
pub(super) async fn one_site(
    world: &mut sim::World,
    target: &str,
) -> Result<(sim::NodeId, Box<dyn Listener>)> {
    let config = format!(
        "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
         [[site]]\nname = 'api.test'\nagent = 'a-1'\ntarget = '{target}'\n"
    );
    let settings = sim::settings(world, Kind::Proxy, &config)?;
    let fleet = sim::Fleet::builder(1, 1)
        .proxy_settings(settings)
        .allow(target)
        .connected(1)
        .start(world)
        .await?;
    let network = world.net().network(fleet.agents[0].into());
    Ok((fleet.proxies[0], network.listen(target.parse()?)?))
}
