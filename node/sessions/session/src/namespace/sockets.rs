//! Passes sockets of the session's network namespace to the session's process, which runs outside.

use std::convert::Infallible;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::libc;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{UnixListener, UnixStream};

use crate::control;

/// The name of the Unix socket in the session's directory. A request is one byte with the following flags.
pub(super) const NAME: &str = "sockets";
const IPV6: u8 = 1;
const DATAGRAMS: u8 = 2;
const RAW: u8 = 4;
const NETFILTER: u8 = 8;
const DIAGNOSTICS: u8 = 16;

/// The longest wait for a request, and the pause after a failed `accept`.
const WAIT: Duration = Duration::from_secs(1);

/// Returns a new socket in the namespace of the session with this directory.
pub(crate) async fn create(directory: &Path, domain: Domain, kind: Type) -> io::Result<Socket> {
    let flags = (u8::from(domain == Domain::IPV6) * IPV6)
        | (u8::from(kind == Type::DGRAM) * DATAGRAMS)
        | (u8::from(kind == Type::RAW) * RAW);
    fetch(directory, flags).await
}

/// Like [`create`], for a netlink socket of netfilter.
pub(crate) async fn netfilter(directory: &Path) -> io::Result<Socket> {
    fetch(directory, NETFILTER).await
}

/// Like [`create`], for a netlink socket of sock_diag(7).
pub(crate) async fn diagnostics(directory: &Path) -> io::Result<Socket> {
    fetch(directory, DIAGNOSTICS).await
}

async fn fetch(directory: &Path, request: u8) -> io::Result<Socket> {
    let mut stream = control::connect(directory, NAME).await?;
    stream.write_u8(request).await?;
    let socket = stream.async_io(Interest::READABLE, || receive(&stream));
    Ok(socket.await?.into())
}

/// Sends a new socket to each client. Runs in `namespace-init`.
pub(super) async fn serve(listener: UnixListener) -> Infallible {
    loop {
        match listener.accept().await {
            // After an error, the client receives no socket.
            Ok((stream, _)) => drop(tokio::time::timeout(WAIT, send(stream)).await),
            Err(_) => tokio::time::sleep(WAIT).await,
        }
    }
}

async fn send(mut stream: UnixStream) -> io::Result<()> {
    let request = stream.read_u8().await?;
    let domain = if request & IPV6 == 0 {
        Domain::IPV4
    } else {
        Domain::IPV6
    };
    let netlink = Domain::from(libc::AF_NETLINK);
    let (domain, kind, protocol) = match request & !IPV6 {
        NETFILTER => (netlink, Type::RAW, libc::NETLINK_NETFILTER),
        DIAGNOSTICS => (netlink, Type::RAW, libc::NETLINK_SOCK_DIAG),
        // Such a socket cannot receive.
        RAW => (domain, Type::RAW, libc::IPPROTO_RAW),
        DATAGRAMS => (domain, Type::DGRAM, 0),
        _ => (domain, Type::STREAM, 0),
    };
    let socket = Socket::new(domain, kind, Some(Protocol::from(protocol)))?;
    let sockets = [socket.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut messages = SendAncillaryBuffer::new(&mut space);
    messages.push(SendAncillaryMessage::ScmRights(&sockets));
    sendmsg(
        &stream,
        &[IoSlice::new(&[0])],
        &mut messages,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

fn receive(stream: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut messages = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        stream,
        &mut [IoSliceMut::new(&mut [0])],
        &mut messages,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    if let Some(RecvAncillaryMessage::ScmRights(mut sockets)) = messages.drain().next()
        && let Some(socket) = sockets.next()
    {
        return Ok(socket);
    }
    Err(io::Error::other("namespace-init cannot create a socket"))
}
