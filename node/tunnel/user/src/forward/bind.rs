//! Opens the local side of a forward.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;

use mesh_io::net::{FlowSocket, Listener, Network};

use crate::spec::Local;

/// The most free ports of 127.0.0.1 that are tried until one is also free on ::1.
const FREE_PORT_ATTEMPTS: usize = 16;

/// An error when a forward listens on its local side.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {local}: {error}{}", remedy(error))]
pub struct BindError {
    /// The local side.
    pub local: Local,
    /// The operating system's error.
    pub error: io::Error,
}

fn remedy(error: &io::Error) -> String {
    let kind = error.kind();
    let remedy = if kind == io::ErrorKind::AddrInUse {
        "choose another port, or 0 for a free one"
    } else if kind == io::ErrorKind::PermissionDenied {
        let reserved = mesh_os::host::ADVICE.reserved_port;
        reserved.unwrap_or("ports below 1024 require privileges: choose another")
    } else if kind == io::ErrorKind::AddrNotAvailable {
        "the address does not belong to this host"
    } else {
        return String::new();
    };
    format!("; {remedy}")
}

/// The sockets of one local side, and the actual address of the first.
pub(super) type Bound<T> = (Vec<T>, Local);

/// Listens for connections.
pub(super) fn tcp(
    network: &dyn Network,
    local: &Local,
) -> Result<Bound<Box<dyn Listener>>, BindError> {
    if let Local::Unix(path) = local {
        let listener = network.listen_unix(path).map_err(failed(local.clone()))?;
        return Ok((vec![listener], local.clone()));
    }
    ports(local, |address| {
        let listener = network.listen(address)?;
        let actual = listener.local_addr()?;
        Ok((listener, actual))
    })
}

/// Listens for UDP packets.
pub(super) fn udp(
    network: &dyn Network,
    local: &Local,
) -> Result<Bound<Arc<dyn FlowSocket>>, BindError> {
    ports(local, |address| match network.listen_flows(address) {
        Ok(socket) => Ok((socket.clone(), socket.local_addr())),
        Err(error) => Err(io::Error::new(error.kind(), format!("UDP: {error}"))),
    })
}

/// Opens each address of `local` with `open`, which returns a socket and its actual address.
fn ports<T>(
    local: &Local,
    open: impl Fn(SocketAddr) -> io::Result<(T, SocketAddr)>,
) -> Result<Bound<T>, BindError> {
    let Some(requested) = local.address() else {
        return Err(failed(local.clone())(io::ErrorKind::Unsupported.into()));
    };
    let mut attempts = 0;
    loop {
        let (socket, actual) = open(requested).map_err(failed(Local::Tcp(requested)))?;
        let mut sockets = vec![socket];
        if let Local::Localhost(_) = local {
            let ipv6 = SocketAddr::from((Ipv6Addr::LOCALHOST, actual.port()));
            match open(ipv6) {
                Ok((socket, _)) => sockets.push(socket),
                // Another program would get most clients of `localhost`.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    attempts += 1;
                    if requested.port() == 0 && attempts < FREE_PORT_ATTEMPTS {
                        continue;
                    }
                    return Err(failed(Local::Tcp(ipv6))(error));
                }
                // The host has no IPv6. Systems report that with different errors.
                Err(_) => {}
            }
        }
        return Ok((sockets, Local::Tcp(actual)));
    }
}

fn failed(local: Local) -> impl FnOnce(io::Error) -> BindError {
    |error| BindError { local, error }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::cell::Cell;

    use super::*;

    /// Opens `local` on a host whose free ports count from 1, and where ::1 fails with `error` below the port 3.
    fn open(local: &Local, error: io::ErrorKind) -> Result<Vec<String>, BindError> {
        let free = Cell::new(0);
        let bound = ports(local, |mut address| {
            if address.port() == 0 {
                free.update(|port| port + 1);
                address.set_port(free.get());
            }
            if address.is_ipv6() && address.port() < 3 {
                return Err(error.into());
            }
            Ok((address.to_string(), address))
        });
        bound.map(|(sockets, _)| sockets)
    }

    #[test]
    fn localhost_has_one_port_on_both_addresses() {
        use io::ErrorKind::{AddrInUse, AddrNotAvailable};

        let both = ["127.0.0.1:3", "[::1]:3"];
        assert_eq!(open(&Local::Localhost(3), AddrInUse).unwrap(), both);
        assert_eq!(open(&Local::Localhost(0), AddrInUse).unwrap(), both);

        let taken = open(&Local::Localhost(2), AddrInUse).unwrap_err();
        assert_eq!(taken.local.to_string(), "[::1]:2");

        let without_ipv6 = open(&Local::Localhost(2), AddrNotAvailable);
        assert_eq!(without_ipv6.unwrap(), ["127.0.0.1:2"]);
        let named = Local::Tcp(both[0].parse().unwrap());
        assert_eq!(open(&named, AddrInUse).unwrap(), both[..1]);
    }
}
