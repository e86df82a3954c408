//! Other tunnels to compare with, by name.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};

use crate::subjects::Subject;
use crate::subjects::frp::Frp;
use crate::subjects::node::{Node, OTHER_NODE};
use crate::subjects::rathole::Rathole;

/// A tunnel and its binary, given as `NAME=PATH`.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    kind: Kind,
    binary: PathBuf,
}

#[derive(Debug, Clone)]
enum Kind {
    Rathole,
    Frp,
    FrpQuic,
    Haproxy,
    /// Another build, with its name in the tables.
    Node(String),
}

impl FromStr for Peer {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (name, path) = text.split_once('=').context("write NAME=PATH")?;
        let kind = match name {
            "rathole" => Kind::Rathole,
            "frp" => Kind::Frp,
            "frp-quic" => Kind::FrpQuic,
            "haproxy" => Kind::Haproxy,
            "node" => Kind::Node(OTHER_NODE.into()),
            _ if name.starts_with("node-") => Kind::Node(name.into()),
            _ => bail!(
                "{name:?} is unknown: use rathole, frp, frp-quic, haproxy, node or node-LABEL"
            ),
        };
        // The processes run in other directories.
        let binary = std::path::absolute(path)?;
        ensure!(binary.is_file(), "{} does not exist", binary.display());
        Ok(Self { kind, binary })
    }
}

impl Peer {
    /// The subject, if this is another build of `node`.
    pub(crate) fn node(&self, settings: &[String]) -> Option<Node> {
        match &self.kind {
            Kind::Node(name) => Some(Node::other(name, self.binary.clone(), settings)),
            Kind::Rathole | Kind::Frp | Kind::FrpQuic | Kind::Haproxy => None,
        }
    }

    /// The subject, if this is rathole.
    pub(crate) fn rathole(&self) -> Option<Rathole> {
        let binary = self.binary.clone();
        matches!(self.kind, Kind::Rathole).then_some(Rathole { binary })
    }

    /// The binary, if this is HAProxy.
    pub(crate) fn haproxy(&self) -> Option<PathBuf> {
        matches!(self.kind, Kind::Haproxy).then(|| self.binary.clone())
    }

    /// Creates the subject, if this forwards TCP. `settings` apply only to `node`.
    pub(crate) fn subject(&self, settings: &[String]) -> Option<Box<dyn Subject>> {
        let binary = self.binary.clone();
        Some(match &self.kind {
            Kind::Haproxy => return None,
            Kind::Rathole => Box::new(Rathole { binary }),
            Kind::Frp => Box::new(Frp {
                binary,
                quic: false,
            }),
            Kind::FrpQuic => Box::new(Frp { binary, quic: true }),
            Kind::Node(name) => Box::new(Node::other(name, binary, settings)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_with_labels_have_their_own_names() {
        let name = |name: &str| {
            let peer: Peer = format!("{name}=/bin/sh").parse()?;
            anyhow::Ok(peer.subject(&[]).unwrap().name().to_owned())
        };
        assert_eq!(name("node").unwrap(), "other node, MTU 1500");
        assert_eq!(name("node-0.3.0").unwrap(), "node-0.3.0");
        assert!(name("nodes").is_err());
    }
}
