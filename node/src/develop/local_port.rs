//! Connects to the developer's program, which listens in the session's namespace or on the host.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, sleep, timeout};

use super::namespace::sockets;
use crate::io::net::{Network as _, Socket, SystemNetwork, loopback};

/// Less than the time that an agent waits for the session's answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time in which pasta notices that a port was opened or closed, and the interval of the attempts meanwhile.
const PASTA_DELAY: Duration = Duration::from_millis(1500);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A port of the developer on 127.0.0.1 or ::1.
#[derive(Debug, Clone)]
pub(super) struct LocalPort {
    pub(super) port: u16,
    /// The session's directory, if the session has a network namespace.
    pub(super) namespace: Option<PathBuf>,
}

impl LocalPort {
    pub(super) async fn connect(&self) -> io::Result<Box<dyn Socket>> {
        timeout(CONNECT_TIMEOUT, self.find_program()).await?
    }

    async fn find_program(&self) -> io::Result<Box<dyn Socket>> {
        let started = Instant::now();
        // pasta mirrors the ports of each side on the other, and accepts connections even if the program does not.
        while let Some(directory) = &self.namespace
            && started.elapsed() < PASTA_DELAY
        {
            let on_host = host_listeners(self.port).await;
            // On the host, pasta listens on all addresses, so this is the program itself.
            if on_host
                .iter()
                .any(|ip| *ip == Ipv4Addr::LOCALHOST || *ip == Ipv6Addr::LOCALHOST)
            {
                break;
            }
            match loopback::connect(self.port, |address| sockets::connect(directory, address)).await
            {
                // A program has just started on the host, or has just exited in the namespace.
                Err(_) if on_host.iter().any(IpAddr::is_unspecified) => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
        loopback::connect(self.port, |address| SystemNetwork.connect(address)).await
    }
}

/// Returns the addresses at which the host listens on `port`. The kernel's tables begin with the listeners; `procfs`
/// would also read the thousands of closed connections that follow under load.
async fn host_listeners(port: u16) -> Vec<IpAddr> {
    let mut found = Vec::new();
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let Ok(table) = tokio::fs::File::open(path).await else {
            continue;
        };
        let mut lines = BufReader::new(table).lines();
        let _heading = lines.next_line().await;
        while let Ok(Some(line)) = lines.next_line().await
            && let Some(address) = parse_listener(&line)
        {
            found.extend((address.port() == port).then_some(address.ip()));
        }
    }
    found
}

fn parse_listener(line: &str) -> Option<SocketAddr> {
    let [_, local, _, "0A", ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let (words, port) = local.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(8) {
        octets.extend(
            u32::from_str_radix(words.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn program_on_the_hosts_loopback_is_reached_without_the_namespace() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert!(host_listeners(address.port()).await.contains(&address.ip()));
        let local = LocalPort {
            port: address.port(),
            namespace: Some("/nonexistent".into()),
        };
        assert_eq!(local.connect().await.unwrap().peer_addr(), Some(address));
    }
}
