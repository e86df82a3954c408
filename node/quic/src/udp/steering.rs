//! Delivers each packet to the shard that owns its connection, when several sockets share one port.
//!
//! By default, the kernel selects a socket by addresses and ports. If a connection's address changed, for example
//! behind a NAT, its packets would reach another shard. So would responses to connections that a proxy dials from the
//! port that it listens on. The connection id does not change (RFC 8999, section 5), and its first byte identifies
//! the shard; see [`crate::connection_id`]. Clients choose random ids for their first packets, which spreads
//! new connections over all shards. A stateless reset does not identify a shard and may reach the wrong one; its
//! connection then ends by its idle timeout.

use std::io;
use std::os::fd::AsFd;

use nix::libc::{self, sock_filter, sock_fprog};
use nix::sys::socket::{setsockopt, sockopt};

/// The bit of the first byte that marks a long header.
const LONG_HEADER: u32 = 0x80;

/// The offset of the destination connection id in a long header (after flags, version and length) and in a short
/// header.
const ID_IN_LONG: u32 = 6;
const ID_IN_SHORT: u32 = 1;

/// Makes the kernel select among the sockets that are bound to the same address by the connection id. The result is an
/// index in the order in which the sockets were bound. `socket` is one of them.
///
/// # Errors
/// Returns the kernel's error if it does not accept the filter.
pub(super) fn steer(socket: &impl AsFd, shards: u16) -> io::Result<()> {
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
        op(libc::BPF_JMP | libc::BPF_JA, 1),
        op(load_byte, ID_IN_SHORT),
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::UdpSocket;
    use std::time::Duration;

    use super::*;

    /// The sender's address does not matter.
    #[test]
    fn packets_are_steered_by_connection_id() {
        const SHARDS: u16 = 3;
        let mut address = "127.0.0.1:0".parse().unwrap();
        let sockets: Vec<UdpSocket> = (0..SHARDS)
            .map(|_| {
                let socket =
                    socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)
                        .unwrap();
                socket.set_reuse_port(true).unwrap();
                socket.bind(&socket2::SockAddr::from(address)).unwrap();
                steer(&socket, SHARDS).unwrap();
                let socket = UdpSocket::from(socket);
                socket
                    .set_read_timeout(Some(Duration::from_secs(10)))
                    .unwrap();
                address = socket.local_addr().unwrap();
                socket
            })
            .collect();
        for from in 0..8 {
            let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
            for (shard, socket) in (0u8..).zip(&sockets) {
                let id = from * 3 + shard;
                for packet in [
                    &[0x40, id, 9, 9, 9, 9, 9, 9, 9][..],
                    &[0xc0, 0, 0, 0, 1, 8, id, 9, 9],
                ] {
                    sender.send_to(packet, address).unwrap();
                    let mut received = [0; 16];
                    let bytes = socket.recv(&mut received).unwrap();
                    assert_eq!(&received[..bytes], packet);
                }
            }
        }
    }
}
