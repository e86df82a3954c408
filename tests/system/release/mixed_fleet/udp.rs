//! Released nodes on the path of a UDP flow.

use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;

use super::Version;
use crate::udp::chain::{Peer, UdpChain, ingress};

#[cfg_attr(feature = "release", test)]
fn a_released_node_passes_flows_or_refuses_them_with_the_remedy() -> Result {
    let has_udp = Version::Released.number()? != "0.1.0";
    for (released, refusal) in [
        ("a1", "agent a1 is too old for UDP: update it"),
        ("proxy-2", "the proxy proxy-2 is too old for UDP: update it"),
    ] {
        let (port, client, target) = (free_port()?, Peer::new()?, Peer::new()?);
        let configs: [&str; 3] = [
            &ingress(port, target.address()),
            "",
            if has_udp {
                "allow = ['udp:127.0.0.1:*']"
            } else {
                "allow = ['127.0.0.1:*']"
            },
        ];
        let mut chain = UdpChain::start_with(configs, "", &|name, dir, args| {
            let version = if name == released {
                Version::Released
            } else {
                Version::Current
            };
            Process::spawn(version.command(dir, &args.join(" "))?)
        })?;
        if has_udp {
            client.exchange(b"ping", port, &target)?;
        } else {
            client.send(b"ping", port)?;
            chain.nodes[0].wait_for_log(refusal)?;
        }
    }
    Ok(())
}
