//! The path between the two processes of each subject, for the loads that have no link of their own.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum;
use mesh_harness::sim::Link;

use crate::link::frames::FrameLink;
use crate::link::namespace::SERVICE;
use crate::link::tun::TunLink;
use crate::subjects::Place;

/// The values of `--over`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Over {
    Loopback,
    /// A veth pair with real frames of 1500 bytes. Needs root and ethtool.
    Frames,
    /// An emulated link with 400 Mbit/s and a round trip of 20 ms. Needs root.
    #[value(name = "20ms")]
    Region,
}

/// An open path. Dropping it deletes its namespaces.
#[derive(Debug)]
pub(crate) enum OpenPath {
    Loopback,
    Frames(FrameLink),
    Emulated(TunLink),
}

impl Over {
    pub(super) fn open(self) -> anyhow::Result<OpenPath> {
        ensure!(
            self == Self::Loopback || TunLink::is_possible(),
            "--over needs network namespaces: run it as root"
        );
        Ok(match self {
            Self::Loopback => OpenPath::Loopback,
            Self::Frames => OpenPath::Frames(FrameLink::new()?),
            Self::Region => {
                let link = Link::latency(Duration::from_millis(10)).limited(400_000_000, 1_000_000);
                OpenPath::Emulated(TunLink::new(link, "bbr")?)
            }
        })
    }
}

impl OpenPath {
    /// Returns the link, if this process emulates it.
    pub(crate) fn emulator(&self) -> Option<&TunLink> {
        match self {
            Self::Loopback | Self::Frames(_) => None,
            Self::Emulated(link) => Some(link),
        }
    }

    /// Returns the address of this process that the far process of a subject can reach.
    pub(crate) fn service_ip(&self) -> IpAddr {
        match self {
            Self::Loopback => Ipv4Addr::LOCALHOST.into(),
            Self::Frames(_) | Self::Emulated(_) => SERVICE.into(),
        }
    }

    /// Returns the place of a subject on this path, whose `target` listens at [`Self::service_ip`].
    pub(crate) fn place(&self, target: SocketAddr) -> Place {
        match self {
            Self::Loopback => Place::loopback(target),
            Self::Frames(link) => Place::apart(target, link.namespaces()),
            Self::Emulated(link) => Place::apart(target, link.namespaces()),
        }
    }
}
