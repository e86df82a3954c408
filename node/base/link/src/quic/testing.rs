//! A connection over loopback, for tests of code that uses streams.

use std::sync::Arc;

use certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_config::QuicConfig;
use mesh_io::clock::WallClock;
use mesh_io::net::SystemNetwork;
use mesh_proto::wire::ALPN_AGENT;
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;

use super::Connection;
use super::endpoint::{EndpointParts, Shard, agent_client_config, listen};
use super::transport::admit;

/// Both sides of a connection.
pub(crate) struct Pair {
    pub(crate) agent: Connection,
    pub(crate) proxy: Connection,
}

pub(crate) async fn pair() -> Pair {
    connect().await.expect("a connection over loopback")
}

async fn connect() -> anyhow::Result<Pair> {
    let authority = Authority::create("test.example.com".parse()?, &Validity::days(1)?)?;
    let issued = authority.issue(&Request::new(
        Kind::Proxy,
        "p1".parse()?,
        Validity::days(1)?,
    ))?;
    let (random, config) = (Random::system(), QuicConfig::default());
    let parts = EndpointParts {
        network: &SystemNetwork,
        random: &random,
        clock: &WallClock::system(),
        credentials: &Credentials::from_pem(
            authority.ca_pem().as_bytes(),
            issued.cert_pem.as_bytes(),
            issued.key_pem.as_bytes(),
        )?,
        config: &config,
        keys: &EndpointKeys::random(&mut random.generator()),
    };
    let address = "127.0.0.1:0".parse()?;
    let bind = || listen(&parts, address, &[ALPN_AGENT], Arc::new(()), Shard::ALONE);
    let (server, client) = (bind()?.endpoint, bind()?.endpoint);
    let outgoing = client.connect_with(
        agent_client_config(&parts, None)?,
        server.local_addr()?,
        "proxy.test.example.com",
    )?;
    let incoming = server.accept().await.expect("open").accept()?;
    let (agent, proxy) = tokio::try_join!(outgoing.established(), incoming.established())?;
    for connection in [&agent, &proxy] {
        admit(connection, &config, config.streams_max);
    }
    Ok(Pair { agent, proxy })
}
