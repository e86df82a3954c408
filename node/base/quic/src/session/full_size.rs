//! Pads a packet that is about to be sent to *full size*: the 1,200 bytes that each path of QUIC must carry.
//!
//! quinn-proto pads either all packets of a connection or none. So the keys do it: inside [`poll_padded`], they
//! encrypt a longer copy in place of the packet. The copy has the same number and frames, and PADDING before them.
//! The short packet is erased and never encrypted, so no nonce is used twice.

use std::cell::RefCell;

use bytes::BytesMut;
use quinn_proto::Transmit;
use quinn_proto::crypto::{CryptoError, HeaderKey, PacketKey};

use super::numbers::HAS_LONG_HEADER;

/// RFC 9000, section 14.
pub(crate) const FULL_SIZE_BYTES: usize = 1200;

thread_local! {
    static PADDING: RefCell<Padding> = const { RefCell::new(Padding::Off) };
}

enum Padding {
    Off,
    Wanted,
    /// `packet` replaces one of `short_bytes`.
    Done {
        packet: Vec<u8>,
        short_bytes: usize,
    },
}

/// Switches padding off, also after a panic of quinn-proto. Other connections use the same thread.
struct PaddingGuard;

impl Drop for PaddingGuard {
    fn drop(&mut self) {
        PADDING.set(Padding::Off);
    }
}

/// Pads the packet that `poll` writes to `packets`. `poll` must write at most one datagram.
pub(crate) fn poll_padded(
    packets: &mut Vec<u8>,
    poll: impl FnOnce(&mut Vec<u8>) -> Option<Transmit>,
) -> Option<Transmit> {
    let _guard = PaddingGuard;
    PADDING.set(Padding::Wanted);
    let mut transmit = poll(packets)?;
    if let Padding::Done {
        packet,
        short_bytes,
    } = PADDING.replace(Padding::Off)
    {
        // A packet with a short header is the last one of its datagram.
        packets.truncate(transmit.size.saturating_sub(short_bytes));
        packets.extend_from_slice(&packet);
        transmit.size = packets.len();
    }
    Some(transmit)
}

/// A key of this side, for packets or for their headers.
pub(super) struct PaddingKey<K: ?Sized>(pub(super) Box<K>);

impl PacketKey for PaddingKey<dyn PacketKey> {
    fn encrypt(&self, number: u64, packet: &mut [u8], header_bytes: usize) {
        PADDING.with_borrow_mut(|padding| {
            let needs_padding = matches!(padding, Padding::Wanted)
                && packet.len() < FULL_SIZE_BYTES
                && packet[0] & HAS_LONG_HEADER == 0;
            if !needs_padding {
                return self.0.encrypt(number, packet, header_bytes);
            }
            // In front, because a last frame without a length extends to the end of its packet.
            let (header, frames) = packet.split_at(header_bytes);
            let mut padded = header.to_vec();
            padded.resize(FULL_SIZE_BYTES - frames.len(), 0);
            padded.extend_from_slice(frames);
            self.0.encrypt(number, &mut padded, header_bytes);
            packet.fill(0);
            *padding = Padding::Done {
                packet: padded,
                short_bytes: packet.len(),
            };
        });
    }

    fn decrypt(
        &self,
        number: u64,
        header: &[u8],
        payload: &mut BytesMut,
    ) -> Result<(), CryptoError> {
        self.0.decrypt(number, header, payload)
    }

    fn tag_len(&self) -> usize {
        self.0.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.0.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.0.integrity_limit()
    }
}

impl HeaderKey for PaddingKey<dyn HeaderKey> {
    /// quinn-proto calls this right after it has encrypted the packet.
    fn encrypt(&self, offset: usize, packet: &mut [u8]) {
        PADDING.with_borrow_mut(|padding| match padding {
            Padding::Done { packet: padded, .. } => self.0.encrypt(offset, padded),
            Padding::Off | Padding::Wanted => self.0.encrypt(offset, packet),
        });
    }

    fn decrypt(&self, offset: usize, packet: &mut [u8]) {
        self.0.decrypt(offset, packet);
    }

    fn sample_size(&self) -> usize {
        self.0.sample_size()
    }
}
