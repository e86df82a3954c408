//! Loads for a tunnel, and their measurements.

pub(crate) mod bulk;
pub(crate) mod connections;
pub(crate) mod https;
pub(crate) mod idle;
pub(crate) mod latency;
pub(crate) mod over_link;
pub(crate) mod udp;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::service::Mode;

/// The timeout for opening one connection.
const CONNECT_PATIENCE: Duration = Duration::from_secs(20);

/// Opens a connection through the tunnel, with this mode of the service.
pub(crate) async fn open(entry: SocketAddr, mode: Mode) -> anyhow::Result<TcpStream> {
    let opened = tokio::time::timeout(CONNECT_PATIENCE, async {
        let mut socket = TcpStream::connect(entry).await?;
        socket.set_nodelay(true)?;
        socket.write_u8(mode as u8).await?;
        if mode == Mode::Echo {
            ensure!(
                socket.read_u8().await? == mode as u8,
                "received a wrong byte"
            );
        }
        Ok(socket)
    });
    opened.await?
}
