//! The messages with which nodes [merge their deny lists](crate::denials).
//!
//! A proxy announces its [`DenialStatus`] on the control stream. A node whose list differs opens a stream with
//! [`OpenControl::for_denials`]. After the answer, both sides send [`DenialFrame`]s in this order:
//!
//! 1. The opener sends its summary.
//! 2. The other node sends its summary, the records that the opener may lack, and the end.
//! 3. The opener sends the records that the other node may still lack, and the end.
//! 4. The other node sends a second end when it enforces them.

use super::frame::{Frame, FrameHeader};
use super::tags::FixedValue;
use super::{CONTROL_BYTES_MAX, OpenControl, PeerChanged, WireError, codec, ext, tags};
use crate::denials::{Denial, Digests, Record, Scope, Summary};

const SUMMARY: u16 = 0x0A01;
const UNSIGNED: u16 = 0x0A02;
const SIGNED: u16 = 0x0A03;
const END: u16 = 0x0A04;

/// The bytes of a bucket's number and digest.
const BUCKET_BYTES: usize = 18;

/// Whether a node's list would outlast a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DenialStorage {
    /// It would.
    #[default]
    Saved,
    /// A write is in progress.
    Saving,
    /// The node cannot write it.
    Unsaved,
    /// The node could not read it at its start, and has not received it since.
    Lost,
}

/// What a node announces about the list that it enforces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DenialStatus {
    /// Within the scope of the receiver.
    pub digests: Digests,
    /// For the same records.
    pub storage: DenialStorage,
}

impl FixedValue for DenialStatus {
    fn to_bytes(self) -> Vec<u8> {
        let digests = [Some(self.digests.signed), self.digests.unsigned];
        let digests = digests.into_iter().flatten().flat_map(u128::to_be_bytes);
        [self.storage as u8].into_iter().chain(digests).collect()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        use DenialStorage::{Lost, Saved, Saving, Unsaved};
        let (storage, rest) = bytes.split_first()?;
        let (signed, rest) = rest.split_first_chunk()?;
        Some(Self {
            digests: Digests {
                signed: u128::from_be_bytes(*signed),
                unsigned: rest.first_chunk().copied().map(u128::from_be_bytes),
            },
            storage: *[Saved, Saving, Unsaved, Lost].get(usize::from(*storage))?,
        })
    }
}

impl OpenControl {
    /// Opens an exchange of deny lists. A proxy without that answers it as a probe.
    #[must_use]
    pub fn for_denials() -> Self {
        let mut open = Self::probe();
        ext::set(&mut open.ext, tags::open_control::DENIALS, &[]);
        open
    }

    /// See [`Self::for_denials`].
    #[must_use]
    pub fn is_for_denials(&self) -> bool {
        ext::get(&self.ext, tags::open_control::DENIALS).is_some()
    }
}

impl PeerChanged {
    /// Adds the status of the sender's deny list.
    #[must_use]
    pub fn with_denial_status(mut self, status: DenialStatus) -> Self {
        ext::set_owned(&mut self.ext, tags::peer::DENIAL_STATUS, status.to_bytes());
        self
    }

    /// See [`Self::with_denial_status`].
    #[must_use]
    pub fn denial_status(&self) -> Option<DenialStatus> {
        DenialStatus::from_bytes(ext::get(&self.ext, tags::peer::DENIAL_STATUS)?)
    }
}

/// One message of an exchange.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DenialFrame {
    /// The first message of each side.
    Summary {
        /// The sender's buckets.
        summary: Summary,
        /// Whether the sender's storage is [`DenialStorage::Lost`].
        is_lost: bool,
    },
    /// The receiver checks it.
    Record(Record),
    /// No more records follow.
    End,
}

impl Frame for DenialFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Summary { summary, is_lost } => {
                let mut buckets = Vec::new();
                for (bucket, digest) in &summary.buckets {
                    buckets.extend(bucket.to_be_bytes());
                    buckets.extend(digest.to_be_bytes());
                }
                let body = (summary.scope == Scope::All, is_lost, buckets);
                codec::encode_frame::<Self>(SUMMARY, &body, out)
            }
            Self::Record(Record::Unsigned(denial)) => {
                codec::encode_frame::<Self>(UNSIGNED, denial, out)
            }
            Self::Record(Record::Signed(bytes)) => codec::encode_frame::<Self>(SIGNED, bytes, out),
            Self::End => codec::encode_frame::<Self>(END, &(), out),
        }
    }

    // The bodies are borrowed first, so that an announced length allocates nothing.
    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            SUMMARY => codec::decode_frame(header, body, summary),
            UNSIGNED => {
                codec::decode_frame(header, body, |(entry, nonce, origin): (&str, u64, &str)| {
                    Self::Record(Record::Unsigned(Denial {
                        entry: entry.to_owned(),
                        nonce,
                        origin: origin.to_owned(),
                    }))
                })
            }
            SIGNED => codec::decode_frame(header, body, |bytes: &[u8]| {
                Self::Record(Record::Signed(bytes.to_vec()))
            }),
            END => codec::decode_frame(header, body, |()| Self::End),
            _ => codec::unknown(header, body),
        }
    }
}

fn summary((has_all, is_lost, buckets): (bool, bool, &[u8])) -> DenialFrame {
    let (buckets, _) = buckets.as_chunks::<BUCKET_BYTES>();
    let buckets = buckets.iter().map(|&[high, low, digest @ ..]| {
        (u16::from_be_bytes([high, low]), u128::from_be_bytes(digest))
    });
    let summary = Summary {
        scope: if has_all { Scope::All } else { Scope::Signed },
        buckets: buckets.collect(),
    };
    DenialFrame::Summary { summary, is_lost }
}
