//! Trust and tunnels between two clusters.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;
use certs::ForeignAuthority;
use mesh_proto::allow::AllowList;
use mesh_proto::tunnel::{Draft, Tunnel};
use node::config::TrustConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::Result;
use crate::pki::Pki;

/// The name of the first cluster.
pub const A: &str = "a.example.com";
/// The name of the second cluster.
pub const B: &str = "b.example.com";

/// Returns an entry that trusts the cluster of `pki` and lets it dial `allow`.
pub fn trust(pki: &Pki, allow: &[String]) -> Result<TrustConfig> {
    let cluster = pki.authority().cluster().clone();
    Ok(TrustConfig {
        authority: ForeignAuthority::from_pem(
            &cluster,
            Path::new("other-ca.pem"),
            pki.authority().ca_pem().as_bytes(),
        )?,
        cluster,
        allow: rules(allow)?,
    })
}

/// Parses the rules of an allow list.
pub fn rules(allow: &[String]) -> Result<AllowList> {
    let rules: std::result::Result<_, _> = allow.iter().map(|rule| rule.parse()).collect();
    Ok(AllowList(rules?))
}

/// Returns a tunnel resource.
pub fn tunnel(cluster: &str, addresses: &[SocketAddr], connections: u64) -> Result<Tunnel> {
    let draft = Draft {
        cluster: cluster.to_owned(),
        addresses: addresses.iter().map(ToString::to_string).collect(),
        connections,
        ..Draft::default()
    };
    Ok(draft.check()?)
}

/// Exchanges a few bytes on a stream that stays open.
pub async fn ping(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result {
    stream.write_all(b"ping").await?;
    let mut back = [0; 4];
    stream.read_exact(&mut back).await?;
    ensure!(&back == b"ping");
    Ok(())
}
