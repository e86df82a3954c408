//! Shows the driver the numbers of received packets, which quinn-proto keeps to itself.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use quinn_proto::crypto::HeaderKey;

/// Bits in the first byte of a packet (RFC 9000, section 17). Only those of the handshake have a long header.
pub(super) const HAS_LONG_HEADER: u8 = 0x80;
const NUMBER_LENGTH: u8 = 0x03;

/// The bytes from the start of a packet's number to the sample that protects it (RFC 9001, section 5.4.2).
const SAMPLE_OFFSET: usize = 4;

/// Enough for the first byte, the longest connection id, a number and the sample.
const HEAD_BYTES: usize = 41;

thread_local! {
    /// See [`PacketNumbers::of_new_session`].
    static STARTED: Cell<Option<Arc<PacketNumbers>>> = const { Cell::new(None) };
}

/// The start of a packet as it arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Head {
    bytes: [u8; HEAD_BYTES],
    pub(crate) packet_bytes: usize,
}

impl Head {
    pub(crate) fn of(packet: &[u8]) -> Self {
        let bytes = packet.first_chunk().copied().unwrap_or_else(|| {
            std::array::from_fn(|index| packet.get(index).copied().unwrap_or(0))
        });
        Self {
            bytes,
            packet_bytes: packet.len(),
        }
    }
}

/// Shared by the keys of a connection and its driver. Both use it under the lock of the connection, so it never waits.
#[derive(Default)]
pub(crate) struct PacketNumbers {
    /// The peer's key for headers. The last one of the handshake stays for the life of the connection.
    key: Mutex<Option<Arc<dyn HeaderKey>>>,
    /// Where the number begins in a packet.
    offset: AtomicUsize,
    /// One more than the number of the last decrypted packet, or 0 if it was taken.
    decrypted: AtomicU64,
}

impl PacketNumbers {
    /// Runs `start`, and also returns the numbers of the TLS session that it has started. quinn-proto starts that
    /// session itself, and shows it only through a trait. Without such a session, no number is ever known.
    pub(crate) fn of_new_session<T>(start: impl FnOnce() -> T) -> (T, Arc<Self>) {
        STARTED.set(None);
        (start(), STARTED.take().unwrap_or_default())
    }

    pub(super) fn start() -> Arc<Self> {
        let numbers = Arc::<Self>::default();
        STARTED.set(Some(numbers.clone()));
        numbers
    }

    /// Keeps the peer's `key`, and returns one that does the same.
    pub(super) fn share(&self, key: Box<dyn HeaderKey>) -> Box<dyn HeaderKey> {
        let key = Arc::<dyn HeaderKey>::from(key);
        *self.key.lock().unwrap_or_else(PoisonError::into_inner) = Some(key.clone());
        Box::new(SharedKey(key))
    }

    /// Records an authentic packet.
    pub(super) fn record(&self, number: u64, header: &[u8]) {
        if let Some(&first) = header.first()
            && first & HAS_LONG_HEADER == 0
        {
            let offset = header.len().saturating_sub(number_bytes(first));
            self.offset.store(offset, Ordering::Relaxed);
            self.decrypted.store(number + 1, Ordering::Relaxed);
        }
    }

    /// Returns the number of the packet that quinn-proto has just handled, if it was authentic.
    pub(crate) fn take_decrypted(&self) -> Option<u64> {
        let number = self.decrypted.load(Ordering::Relaxed).checked_sub(1);
        self.decrypted.store(0, Ordering::Relaxed);
        number
    }

    /// Returns the number that a packet claims to have. Only decryption shows whether that is true.
    pub(crate) fn peek(&self, mut head: Head, expected: u64) -> Option<u64> {
        let key = self.key.lock().unwrap_or_else(PoisonError::into_inner);
        let (key, offset) = (key.as_ref()?, self.offset.load(Ordering::Relaxed));
        let bytes = &mut head.bytes[..head.packet_bytes.min(HEAD_BYTES)];
        let bytes = bytes.get_mut(..offset + SAMPLE_OFFSET + key.sample_size())?;
        if offset == 0 || bytes[0] & HAS_LONG_HEADER != 0 {
            return None;
        }
        key.decrypt(offset, bytes);
        Some(expand(&bytes[offset..][..number_bytes(bytes[0])], expected))
    }
}

fn number_bytes(first: u8) -> usize {
    usize::from(first & NUMBER_LENGTH) + 1
}

/// Returns the number nearest to `expected` that ends with these one to four bytes.
fn expand(last_bytes: &[u8], expected: u64) -> u64 {
    let low = last_bytes
        .iter()
        .fold(0, |low, byte| low << 8 | u64::from(*byte));
    let range = 1 << (8 * last_bytes.len());
    let least = (expected + 1).saturating_sub(range / 2);
    least + (low.wrapping_sub(least) & (range - 1))
}

struct SharedKey(Arc<dyn HeaderKey>);

impl HeaderKey for SharedKey {
    fn decrypt(&self, offset: usize, packet: &mut [u8]) {
        self.0.decrypt(offset, packet);
    }

    fn encrypt(&self, offset: usize, packet: &mut [u8]) {
        self.0.encrypt(offset, packet);
    }

    fn sample_size(&self) -> usize {
        self.0.sample_size()
    }
}

/// Protects nothing, and panics as a real key does if the sample is incomplete.
#[cfg(any(test, mesh_fuzz))]
struct PlainKey;

#[cfg(any(test, mesh_fuzz))]
impl HeaderKey for PlainKey {
    fn decrypt(&self, offset: usize, packet: &mut [u8]) {
        assert!(packet.len() >= offset + SAMPLE_OFFSET + self.sample_size());
    }

    fn encrypt(&self, _: usize, _: &mut [u8]) {}

    fn sample_size(&self) -> usize {
        16
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    packet_number,
    [[8_u8; 60], [0x43_u8; 60]],
    |data: &[u8]| {
        let Some((&[id_bytes, a, b, c, d, e], packet)) = data.split_first_chunk::<6>() else {
            return;
        };
        let expected = u64::from_be_bytes([0, 0, 0, a, b, c, d, e]);
        let offset = 1 + usize::from(id_bytes) % 21;
        let numbers = PacketNumbers::default();
        numbers.share(Box::new(PlainKey));
        numbers.record(0, &[0; HEAD_BYTES][..=offset]);
        if let Some(number) = numbers.peek(Head::of(packet), expected) {
            let last_bytes = &packet[offset..][..number_bytes(packet[0])];
            assert!(number.to_be_bytes().ends_with(last_bytes));
            assert!(number.abs_diff(expected) < 1 << (8 * last_bytes.len()));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_number_is_expanded_to_the_nearest() {
        for (last_bytes, expected, number) in [
            (&[5][..], 0, 5),
            (&[0xff], 0, 0xff),
            (&[0x01], 0x1fe, 0x201),
            (&[0xfe], 0x201, 0x1fe),
            (&[0x80], 0x200, 0x280),
            (&[0x81], 0x200, 0x181),
            (&[0, 0, 0, 1], 0xffff_fff0, 0x1_0000_0001),
        ] {
            assert_eq!(expand(last_bytes, expected), number, "{expected:x}");
        }
    }

    #[test]
    fn only_a_complete_short_header_has_a_number() {
        let numbers = PacketNumbers::default();
        numbers.share(Box::new(PlainKey));
        let mut packet = [0; 100];
        (packet[0], packet[9], packet[10]) = (0x41, 1, 7);
        assert_eq!(
            numbers.peek(Head::of(&packet), 0),
            None,
            "before any packet"
        );
        numbers.record(0, &packet[..11]);
        for length in 0..packet.len() {
            let number = numbers.peek(Head::of(&packet[..length]), 0);
            assert_eq!(number, (length >= 29).then_some(0x107), "{length}");
        }
        packet[0] |= HAS_LONG_HEADER;
        assert_eq!(numbers.peek(Head::of(&packet), 0), None);
    }

    #[test]
    fn a_number_is_taken_once_and_those_of_the_handshake_do_not_count() {
        let numbers = PacketNumbers::default();
        numbers.record(0, &[0x40, 0]);
        numbers.record(9, &[0xc0, 9]);
        assert_eq!([(); 2].map(|()| numbers.take_decrypted()), [Some(0), None]);
    }
}
