//! Systems that do not tell where a connection comes from.

#![allow(
    clippy::unnecessary_wraps,
    clippy::unused_self,
    reason = "the signatures are those of Linux"
)]

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio::net::TcpStream;

use super::{Dialer, UnixStream};
use crate::account::Owner;

pub(super) type Name = ();

pub(super) fn announce_tcp(_: SocketAddr) -> Option<Name> {
    None
}

pub(super) fn announce_unix(_: &Path) -> Option<Name> {
    None
}

pub(super) fn mark_tcp(_: &TcpStream, _: SocketAddr) -> io::Result<Option<Name>> {
    Ok(None)
}

pub(super) fn mark_unix(_: &UnixStream) -> io::Result<()> {
    Ok(())
}

pub(super) fn is_trusted_listener(_: SocketAddr, _: &[PathBuf]) -> bool {
    true
}

pub(super) fn tcp_owner(_: SocketAddr, _: SocketAddr) -> Owner {
    Owner::Unknown
}

pub(super) fn tcp_dialer(_: SocketAddr, _: SocketAddr) -> Dialer {
    Dialer::Unknown
}

#[derive(Debug)]
pub(super) struct UnixClient;

impl UnixClient {
    pub(super) fn new(_: &UnixStream) -> io::Result<Self> {
        Ok(Self)
    }

    pub(super) fn is_node(&self) -> bool {
        false
    }
}
