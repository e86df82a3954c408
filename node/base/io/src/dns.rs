//! Sends DNS messages to the name servers of this host. The system's resolver returns only addresses.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use simple_dns::{RCODE, header_buffer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::net::{Network as _, SystemNetwork};

pub const CONFIG_PATH: &str = "/etc/resolv.conf";
pub const PORT: u16 = 53;

/// The largest message, in bytes.
pub const MESSAGE_BYTES_MAX: usize = u16::MAX as usize;

/// The most name servers that are tried, as in the C library.
const SERVERS_MAX: usize = 3;

/// The wait for one server. A client that waits the usual 5 s still gets the answer of the second one.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Returns the response of the first server that has an answer, or else the last failure.
pub async fn exchange(query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    let read = || std::fs::read(CONFIG_PATH).unwrap_or_default();
    let config = crate::disk::run_blocking(CONFIG_PATH.as_ref(), read).await?;
    let config = String::from_utf8_lossy(&config);
    let mut servers: Vec<_> = config
        .lines()
        .filter_map(name_server)
        .take(SERVERS_MAX)
        .collect();
    if servers.is_empty() {
        servers.push("127.0.0.1");
    }
    let mut result = Err(io::ErrorKind::NotFound.into());
    for server in servers {
        let attempt = timeout(SERVER_TIMEOUT, exchange_with(server, query, transport));
        result = attempt.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let code = result
            .as_deref()
            .ok()
            .and_then(|response| header_buffer::rcode(response).ok());
        if code.is_some_and(|code| {
            !matches!(
                code,
                RCODE::ServerFailure | RCODE::NotImplemented | RCODE::Refused
            )
        }) {
            break;
        }
    }
    result
}

/// Returns the server in a line of `resolv.conf`.
pub fn name_server(line: &str) -> Option<&str> {
    let mut words = line.split(['#', ';']).next()?.split_whitespace();
    words
        .next()
        .filter(|keyword| *keyword == "nameserver")
        .and(words.next())
}

/// Returns the domains that complete short names, from the content of `resolv.conf`. Its last list applies.
pub fn search_domains(config: &str) -> Vec<&str> {
    let lists = config.lines().rev().filter_map(|line| {
        let mut words = line.split(['#', ';']).next()?.split_whitespace();
        matches!(words.next()?, "search" | "domain").then_some(words)
    });
    lists.take(1).flatten().collect()
}

async fn exchange_with(server: &str, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    // The system converts the interface of an address such as `fe80::1%wlan0`.
    let addresses = SystemNetwork.resolve(server, PORT).await?;
    let server = *addresses.first().ok_or(io::ErrorKind::NotFound)?;
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream).await;
    }
    let local: SocketAddr = if server.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    loop {
        let mut response = Vec::with_capacity(MESSAGE_BYTES_MAX);
        socket.recv_buf(&mut response).await?;
        if header_buffer::id(&response)
            .is_ok_and(|id| header_buffer::id(query).is_ok_and(|own| own == id))
        {
            return Ok(response);
        }
    }
}

/// Reads a message of DNS over TCP (RFC 1035, section 4.2.2).
pub async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn write_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    resolver_config,
    [
        "nameserver 192.0.2.1 # a\n",
        "domain a.test\nsearch b.test c.test; d\n"
    ],
    |text: &str| {
        for word in text
            .lines()
            .filter_map(name_server)
            .chain(search_domains(text))
        {
            assert!(!word.is_empty() && !word.contains([' ', '#', ';']));
        }
    }
);
