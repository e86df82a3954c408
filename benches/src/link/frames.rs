//! A link with real frames of 1500 bytes between two network namespaces, without delay or a limit. Needs root.
//!
//! Loopback passes the batches of TCP and UDP whole, which hides the kernel's work for each packet. On this veth pair,
//! the sender's kernel splits each batch into frames, and the receiver's joins them again, as with a network card.

use std::process::Command;

use super::namespace::{FAR, NEAR, Namespace};
use crate::process::{find, run};

const DEVICE: &str = "frames";

/// Two namespaces and the link between them. Dropping it deletes both.
#[derive(Debug)]
pub(crate) struct FrameLink([Namespace; 2]);

impl FrameLink {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let ethtool = find("ethtool", "ethtool")?;
        let namespaces = Namespace::pair()?;
        let [near, far] = &namespaces;
        near.ip(&[
            "link", "add", DEVICE, "type", "veth", "peer", "name", DEVICE, "netns", &far.name,
        ])?;

        for (namespace, address) in [(near, NEAR), (far, FAR)] {
            namespace.ip(&["addr", "add", &format!("{address}/24"), "dev", DEVICE])?;
            namespace.ip(&["link", "set", DEVICE, "mtu", "1500", "up"])?;
            run(Command::new("ip")
                .args(["netns", "exec", &namespace.name])
                .arg(&ethtool)
                .args([
                    "-K",
                    DEVICE,
                    "tso",
                    "off",
                    "tx-udp-segmentation",
                    "off",
                    "gro",
                    "on",
                ]))?;
        }
        Ok(Self(namespaces))
    }

    /// The names of both namespaces.
    pub(crate) fn namespaces(&self) -> [String; 2] {
        self.0.each_ref().map(|namespace| namespace.name.clone())
    }
}
