//! Joins received datagrams into messages, as the kernel of Linux does. An endpoint reads only a few messages in a turn,
//! and sends acknowledgements after each turn.

use std::io::IoSliceMut;
use std::net::SocketAddr;

use quinn_udp::RecvMeta;

/// The most datagrams in one message.
pub(crate) const SEGMENTS_MAX: usize = 64;

/// Adds the datagram that was read into `bufs[messages]` to the messages before it. Returns their new number.
pub(crate) fn add(
    bufs: &mut [IoSliceMut<'_>],
    meta: &mut [RecvMeta],
    messages: usize,
    (bytes, addr): (usize, SocketAddr),
) -> usize {
    let (earlier, free) = bufs.split_at_mut(messages);
    // All datagrams of a message have the same length, except that the last one may be shorter.
    if let (Some(buffer), Some(last)) = (earlier.last_mut(), meta[..messages].last_mut())
        && last.addr == addr
        && (1..=last.stride).contains(&bytes)
        && last.len.is_multiple_of(last.stride)
        && last.len / last.stride < SEGMENTS_MAX
        && let Some(room) = buffer.get_mut(last.len..last.len + bytes)
    {
        room.copy_from_slice(&free[0][..bytes]);
        last.len += bytes;
        return messages;
    }
    meta[messages] = RecvMeta {
        addr,
        len: bytes,
        stride: bytes,
        ..RecvMeta::default()
    };
    messages + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_split_into_the_original_datagrams() {
        let (one, other) = (1, 2);
        for (datagrams, expected) in [
            (vec![(one, 10), (one, 10), (one, 4)], 1),
            (vec![(one, 10), (one, 4), (one, 4)], 2),
            (vec![(one, 4), (one, 10)], 2),
            (vec![(one, 10), (other, 10)], 2),
            (vec![(one, 60), (one, 60)], 2),
            (vec![(one, 1); SEGMENTS_MAX + 1], 2),
        ] {
            let mut buffers = [[0; 100]; 3];
            let mut bufs = buffers.each_mut().map(|buffer| IoSliceMut::new(buffer));
            let (mut meta, mut messages, mut sent) = ([RecvMeta::default(); 3], 0, Vec::new());
            for (number, (port, bytes)) in (0..).zip(datagrams) {
                bufs[messages][..bytes].fill(number);
                let addr = ([127, 0, 0, 1], port).into();
                messages = add(&mut bufs, &mut meta, messages, (bytes, addr));
                sent.push((addr, vec![number; bytes]));
            }
            let mut received = Vec::new();
            for (meta, buffer) in meta.iter().zip(&bufs).take(messages) {
                let datagrams = buffer[..meta.len].chunks(meta.stride);
                received.extend(datagrams.map(|datagram| (meta.addr, datagram.to_vec())));
            }
            assert_eq!((messages, received), (expected, sent));
        }
    }
}
