//! Released nodes on the path of a UDP flow.

use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;

use super::Version;
use crate::udp::chain::{Peer, UdpChain, ingress};

#[cfg_attr(feature = "release", test)]
fn a_released_node_passes_flows() -> Result {
    for released in ["a1", "proxy-2"] {
        let (port, client, target) = (free_port()?, Peer::new()?, Peer::new()?);
        let configs: [&str; 3] = [
            &ingress(port, target.address()),
            "",
            "allow = ['udp:127.0.0.1:*']",
        ];
        let _chain = UdpChain::start_with(configs, "", &|name, dir, args| {
            let version = if name == released {
                Version::Released
            } else {
                Version::Current
            };
            Process::spawn(version.command(dir, &args.join(" "))?)
        })?;
        client.exchange(b"ping", port, &target)?;
    }
    Ok(())
}
