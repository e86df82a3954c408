//! Delivers each packet to the shard that owns its connection, when several sockets share one port.
//!
//! By default, the kernel selects a socket by addresses and ports. If a connection's address changed, for example
//! behind a NAT, its packets would reach another shard. So would responses to connections that a proxy dials from the
//! port that it listens on. The connection id does not change (RFC 8999, section 5), and its first byte identifies
//! the shard. Clients choose random ids for their first packets, which spreads
//! new connections over all shards. A stateless reset has random bytes in place of an id. It goes to the first shard,
//! which has the connections that a proxy dials.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::libc::{self, sock_filter, sock_fprog};
use nix::sys::socket::{setsockopt, sockopt};

/// The bit of the first byte that marks a long header.
const LONG_HEADER: u32 = 0x80;

/// The offset of the destination connection id in a long header (after flags, version and length) and in a short
/// header.
const ID_IN_LONG: u32 = 6;
const ID_IN_SHORT: u32 = 1;

/// The mark of the ids that [`probe`] sends. Any value works.
const PROBE_MARK: u8 = 0xa5;

/// How long [`probe`] waits for a packet over loopback.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn steer(socket: &impl AsFd, shards: u16, mark: u8) -> io::Result<()> {
    let op = |code: u32, k: u32| sock_filter {
        // All of these codes are under 256.
        code: u16::try_from(code).unwrap_or_default(),
        jt: 0,
        jf: 0,
        k,
    };
    let load_byte = libc::BPF_LD | libc::BPF_B | libc::BPF_ABS;
    let mut program = [
        op(load_byte, 0),
        sock_filter {
            jf: 2,
            ..op(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K, LONG_HEADER)
        },
        op(load_byte, ID_IN_LONG),
        op(libc::BPF_JMP | libc::BPF_JA, 6),
        // A short header: the result is 0 unless the second byte of the id is the mark of the first.
        op(load_byte, ID_IN_SHORT + 1),
        op(libc::BPF_ALU | libc::BPF_XOR | libc::BPF_K, mark.into()),
        op(libc::BPF_MISC | libc::BPF_TAX, 0),
        op(load_byte, ID_IN_SHORT),
        sock_filter {
            jt: 1,
            ..op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_X, 0)
        },
        op(libc::BPF_RET | libc::BPF_K, 0),
        op(
            libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K,
            u32::from(shards.max(1)),
        ),
        op(libc::BPF_RET | libc::BPF_A, 0),
    ];
    let program = sock_fprog {
        len: u16::try_from(program.len()).unwrap_or_default(),
        filter: program.as_mut_ptr(),
    };
    Ok(setsockopt(socket, sockopt::AttachReusePortCbpf, &program)?)
}

/// Fails unless steering works. Some sandboxes accept the filter and ignore it.
pub(super) fn probe() -> io::Result<()> {
    let sockets = steered_sockets(2)?;
    let sender = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    for (shard, socket) in (0..).zip(&sockets) {
        sender.send_to(&[0x40, shard, shard ^ PROBE_MARK], socket.local_addr()?)?;
        socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
        socket.recv(&mut [0; 3])?;
    }
    Ok(())
}

/// Binds sockets to one port of loopback.
fn steered_sockets(shards: u16) -> io::Result<Vec<UdpSocket>> {
    // For a shared socket, the kernel could choose the port of a running proxy.
    let address: SocketAddr = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
    let bind = |_| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
        socket.set_reuse_port(true)?;
        socket.bind(&address.into())?;
        steer(&socket, shards, PROBE_MARK)?;
        Ok(socket.into())
    };
    (0..shards).map(bind).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// The sender's address does not matter.
    #[test]
    fn packets_are_steered_by_connection_id() {
        probe().unwrap();
        let sockets = steered_sockets(3).unwrap();
        for from in 0..8 {
            let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
            for (shard, socket) in (0u8..).zip(&sockets) {
                let id = from * 3 + shard;
                for (packet, receiver) in [
                    ([0x40, id, id ^ PROBE_MARK, 9, 9, 9, 9, 9, 9], socket),
                    ([0xc0, 0, 0, 0, 1, 8, id, 9, 9], socket),
                    // A stateless reset.
                    ([0x40, id, id, 9, 9, 9, 9, 9, 9], &sockets[0]),
                ] {
                    let address = receiver.local_addr().unwrap();
                    sender.send_to(&packet, address).unwrap();
                    let mut received = [0; 16];
                    receiver.set_read_timeout(Some(10 * PROBE_TIMEOUT)).unwrap();
                    let bytes = receiver.recv(&mut received).unwrap();
                    assert_eq!(received[..bytes], packet);
                }
            }
        }
    }
}
