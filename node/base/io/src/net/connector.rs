//! Connects to a server by its name, with or without TLS.
//!
//! It does not check addresses, so it is only for servers that the operator has configured. Dials of users go through
//! `targets`.

use std::io;
use std::net::SocketAddr;

use futures_util::stream;
use mesh_proto::target::{split_port, without_brackets};
use rustls_pki_types::{InvalidDnsNameError, ServerName};
use tokio_rustls::{TlsConnector, TlsStream};

use super::race::{Alternating, Race};
use super::{BoxFuture, Network, Socket, resolve_address};

/// The step of [`connect`] that failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectorError {
    /// The error of the resolver, or that of the last attempt.
    #[error(transparent)]
    Tcp(io::Error),
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    #[error(transparent)]
    Handshake(io::Error),
}

impl From<ConnectorError> for io::Error {
    fn from(error: ConnectorError) -> Self {
        match error {
            ConnectorError::Tcp(error) | ConnectorError::Handshake(error) => error,
            ConnectorError::ServerName(error) => Self::other(error),
        }
    }
}

/// Resolves `address`, which is `host:port`, and races its addresses. With `tls`, the server's certificate must be
/// valid for the host. The caller must limit the time.
pub async fn connect(
    network: &dyn Network,
    address: &str,
    tls: Option<TlsConnector>,
) -> Result<Box<dyn Socket>, ConnectorError> {
    let socket = race(network, address, |address| network.connect(address))
        .await
        .map_err(ConnectorError::Tcp)?;
    match tls {
        Some(tls) => start_tls(socket, address, &tls).await,
        None => Ok(socket),
    }
}

/// Like [`connect`], but only [probes](Network::probe) the addresses.
pub async fn probe(network: &dyn Network, address: &str) -> io::Result<()> {
    race(network, address, |address| network.probe(address)).await
}

/// Returns the first success at an address of `address`, or else the last error.
async fn race<'a, T>(
    network: &dyn Network,
    address: &str,
    attempt: impl Fn(SocketAddr) -> BoxFuture<'a, io::Result<T>>,
) -> io::Result<T> {
    let names = stream::iter([resolve_address(network, address).await]);
    Race::TCP
        .run(&mut Alternating::default(), names, attempt)
        .await
        .map_err(|mut errors| {
            let no_address = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
            errors.pop().unwrap_or_else(no_address)
        })
}

/// Makes the TLS handshake on a socket that leads to `address`.
pub async fn start_tls(
    socket: Box<dyn Socket>,
    address: &str,
    tls: &TlsConnector,
) -> Result<Box<dyn Socket>, ConnectorError> {
    // Boxed, so that callers without TLS do not hold its state.
    let stream = Box::pin(tls.connect(server_name(address)?, socket))
        .await
        .map_err(ConnectorError::Handshake)?;
    Ok(Box::new(TlsStream::from(stream)))
}

fn server_name(address: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    let (host, _) = split_port(address);
    ServerName::try_from(without_brackets(host).to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::net::SystemNetwork;

    #[test]
    fn the_server_name_has_no_port_and_no_brackets() {
        for (address, name) in [
            ("login.example:443", "login.example"),
            ("192.0.2.1:6443", "192.0.2.1"),
            ("[2001:db8::1]:443", "2001:db8::1"),
        ] {
            assert_eq!(server_name(address).unwrap().to_str(), name);
        }
    }

    #[tokio::test]
    async fn errors_name_the_failed_step() {
        let listener = SystemNetwork.listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tls = TlsConnector::from(Arc::new(certs::unauthenticated_client_config().unwrap()));
        let greet = async || {
            let mut socket = listener.accept().await.unwrap();
            socket.write_all(b"not TLS").await.unwrap();
            socket
        };

        let (plain, _server) = tokio::join!(connect(&SystemNetwork, &address, None), greet());
        assert_eq!(plain.unwrap().read_u8().await.unwrap(), b'n');

        let (secured, _server) = tokio::join!(
            connect(&SystemNetwork, &address, Some(tls.clone())),
            greet()
        );
        assert!(matches!(secured, Err(ConnectorError::Handshake(_))));

        let error = connect(&SystemNetwork, "no-port", Some(tls))
            .await
            .unwrap_err();
        assert!(matches!(error, ConnectorError::Tcp(_)));
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::InvalidInput);
    }
}
