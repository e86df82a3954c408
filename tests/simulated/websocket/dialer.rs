//! What a dialer sends to servers that are not proxies, and which of their responses it accepts.

use std::net::SocketAddr;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::sim::{World, run};
use node::net::{Listener, Network as _, Socket};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use super::support::{MINUTE, SECOND, start_agent};

const HEAD_BYTES_MAX: usize = 8 << 10;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// A valid response, without the empty line.
const SWITCHING: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: {key}\r\nSec-WebSocket-Protocol: mesh-transport.1\r\n";
const CONNECTED: &str = "HTTP/1.1 200 OK\r\n";

/// Port 80 of a new simulated host.
struct MockServer {
    address: SocketAddr,
    listener: Box<dyn Listener>,
}

impl MockServer {
    fn new(world: &World, name: &str) -> Result<Self> {
        let host = world.net().add_host(name);
        let address = SocketAddr::new(world.net().ip(host), 80);
        let listener = world.net().network(host).listen(address)?;
        Ok(Self { address, listener })
    }

    /// Returns `None` if no client connects.
    async fn accept(&self) -> Option<Box<dyn Socket>> {
        timeout(2 * MINUTE, self.listener.accept())
            .await
            .ok()
            .map(|accepted| accepted.unwrap())
    }

    /// Answers a request with `head`, padded to `bytes`. Returns whether the dialer continues on the connection.
    async fn answer(&self, head: &str, bytes: usize) -> Result<bool> {
        let mut socket = self.accept().await.context("no request")?;
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            request.push(socket.read_u8().await?.into());
        }
        assert!(!request.to_lowercase().contains("extensions"), "{request}");
        let key = request
            .lines()
            .find_map(|line| line.strip_prefix("Sec-Websocket-Key: "));
        let head = head.replace(
            "{key}",
            &derive_accept_key(key.unwrap_or_default().as_bytes()),
        ) + "Padding: ";
        let head = format!("{head:x<0$}\r\n\r\n", bytes - 4);
        // In two parts, so that the dialer's buffer grows.
        let (first, second) = head.as_bytes().split_at(bytes / 2);
        socket.write_all(first).await?;
        tokio::time::sleep(SECOND).await;
        // The dialer may have closed the connection.
        let _ = socket.write_all(second).await;
        Ok(timeout(SECOND, socket.read_u8()).await?.is_ok())
    }
}

#[test]
fn a_dialer_accepts_only_a_plain_bounded_upgrade() -> Result {
    let name = "a_dialer_accepts_only_a_plain_bounded_upgrade";
    for valid in [SWITCHING, CONNECTED] {
        run(name, async |world| {
            let (server, other) = (
                MockServer::new(world, "server")?,
                MockServer::new(world, "other")?,
            );
            let url = format!("http://{}", server.address);
            start_agent(world, |plan| {
                plan.config.proxies = vec![url.clone()];
                plan.settings
                    .set_http_proxy((valid == CONNECTED).then(|| url.parse().unwrap()));
            })
            .await?;
            for bytes in [
                500,
                HEAD_BYTES_MAX,
                HEAD_BYTES_MAX + 1,
                3 * HEAD_BYTES_MAX / 2,
                4 * HEAD_BYTES_MAX,
            ] {
                assert_eq!(
                    server.answer(valid, bytes).await?,
                    bytes <= HEAD_BYTES_MAX,
                    "{bytes} bytes of {valid}"
                );
            }
            let mut accepted = vec![format!("{valid}Via: 1.1 a,\r\n 1.1 b\r\n")];
            if valid == CONNECTED {
                accepted.extend([
                    "HTTP/1.1 204 No Content\r\n".into(),
                    "HTTP/1.0 204 No Content\r\n".into(),
                    "HTTP/1.1 299 \r\nContent-Length: 7\r\n".into(),
                ]);
            }
            for head in accepted {
                assert!(server.answer(&head, 500).await?, "{head}");
            }
            let location = format!("Location: http://{}/mesh-transport", other.address);
            let mut invalid = Vec::from([301, 302, 303, 307, 308].map(|status| {
                format!("HTTP/1.1 {status} Moved\r\n{location}\r\nContent-Length: 0\r\n")
            }));
            if valid == SWITCHING {
                invalid.extend([
                    format!("{valid}Sec-WebSocket-Extensions: permessage-deflate\r\n"),
                    valid.replace("{key}", "wrong"),
                    valid.replace("mesh-transport.1", "chat"),
                    valid.replace("101", "200"),
                ]);
            }
            for head in invalid {
                assert!(!server.answer(&head, 500).await?, "{head}");
            }
            assert!(other.accept().await.is_none(), "a redirect was followed");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn an_advertised_address_receives_no_plain_http() -> Result {
    let name = "an_advertised_address_receives_no_plain_http";
    for scheme in ["", "http://"] {
        run(name, async |world| {
            let (for_agents, for_peers) =
                (MockServer::new(world, "a")?, MockServer::new(world, "b")?);
            let proxies = world.start_proxies(2).await?;
            // A start rejects a URL here, but this reload checks nothing.
            let quic = &mut world.config(proxies[1]).common_mut().quic;
            quic.advertise = vec![format!("{scheme}{}", for_agents.address)];
            quic.peer_advertise = Some(format!("{scheme}{}", for_peers.address));
            world.reload(proxies[1])?;
            world.run_for(5 * SECOND).await;
            let check = async |server: &MockServer| -> Result {
                let first_byte = match server.accept().await {
                    Some(mut socket) => Some(socket.read_u8().await?),
                    None => None,
                };
                assert_eq!(first_byte, scheme.is_empty().then_some(TLS_HANDSHAKE));
                Ok(())
            };
            start_agent(world, |plan| plan.config.proxies.truncate(1)).await?;
            check(&for_agents).await.context("agent")?;
            // A new proxy knows the second one only by gossip.
            let seed = world.quic_addr(proxies[0]).to_string();
            let third = world
                .start_proxies_with(1, &mut |_, plan| {
                    plan.config.peers = vec![seed.clone()];
                    Ok(())
                })
                .await?[0];
            world.cut(proxies[1], third);
            check(&for_peers).await.context("peer")
        })?;
    }
    Ok(())
}
