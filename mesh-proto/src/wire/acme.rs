//! The queries with which the proxies of a cluster share ACME certificates. Not part of the stable API.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::limits::{CONTROL_BYTES_MAX, OPEN_BYTES_MAX};
use super::read::PeerRead;
use super::stream::Open;
use super::{codec, ext, list, tags};

const OPEN_ACME: u16 = 0x0009;
const OPEN_READ: u16 = 0x000a;
const ACME_REPORT: u16 = 0x0801;

/// The most names in one report.
pub const REPORT_NAMES_MAX: usize = 256;

/// The first frame of a stream between peers. All other connections read [`Open`], and so refuse a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerOpening {
    /// A frame that other connections know too.
    Common(Open),
    /// Answered with `Opened` and an [`AcmeReport`].
    Acme(AcmeQuery),
    /// Answered with `Opened` and a report in JSON.
    Read(PeerRead),
}

/// A query of a peer's ACME state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeQuery {
    /// The URL of the sender's ACME directory.
    #[serde(deserialize_with = "text")]
    pub directory: String,
    /// What the report should contain.
    pub subject: AcmeSubject,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The subject of a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeSubject {
    /// The open challenges, of any directory.
    Challenges,
    /// The versions of the certificates after this sequence number, in ascending order.
    Versions(u64),
    /// The state of one name, with its key.
    Name(#[serde(deserialize_with = "text")] String),
    /// Nothing. The sender has new certificates.
    Announcement,
}

/// The answer to a query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeReport {
    /// At most [`REPORT_NAMES_MAX`].
    #[serde(with = "list")]
    pub names: Vec<NameReport>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl AcmeReport {
    /// Returns the name and the key authorization of each open HTTP-01 challenge.
    pub fn http_answers(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut words = ext::get_words(&self.ext, tags::acme_report::HTTP_ANSWERS);
        std::iter::from_fn(move || words.next().zip(words.next()))
    }

    /// Sets [`Self::http_answers`]. They must not contain spaces.
    pub fn set_http_answers(&mut self, answers: &[[&str; 2]]) {
        ext::set_words(
            &mut self.ext,
            tags::acme_report::HTTP_ANSWERS,
            answers.iter().flatten().copied(),
        );
    }

    /// Returns how many challenges of the queried name have ever failed.
    pub fn failed_challenges(&self) -> Option<u32> {
        ext::get_array(&self.ext, tags::acme_report::FAILED_CHALLENGES).map(u32::from_be_bytes)
    }

    /// Sets [`Self::failed_challenges`].
    pub fn set_failed_challenges(&mut self, count: u32) {
        ext::set(
            &mut self.ext,
            tags::acme_report::FAILED_CHALLENGES,
            &count.to_be_bytes(),
        );
    }
}

/// The state of one name. Fields outside the query's subject have their defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameReport {
    /// The name of the site.
    #[serde(deserialize_with = "text")]
    pub name: String,
    /// Whether the sender orders this name, or is about to.
    pub is_claimed: bool,
    /// The SHA-256 of the key authorization.
    pub challenge: Option<[u8; 32]>,
    /// The number of refused orders, if the last one failed its validation.
    pub failures: u32,
    /// The rest of the wait after that validation.
    pub wait_secs: u64,
    /// Grows with each certificate that the sender gets within its epoch.
    pub sequence: u64,
    /// The version of the certificate.
    pub version: Option<CertificateVersion>,
    /// The certificate.
    pub pem: Option<CertificatePem>,
}

impl list::Entry for NameReport {
    const PLURAL: &str = "names";
    const COUNT_MAX: usize = REPORT_NAMES_MAX;
}

/// Orders the certificates of a name in the same way at all proxies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CertificateVersion {
    /// In Unix seconds.
    pub not_before: i64,
    /// In hexadecimal digits.
    #[serde(deserialize_with = "text")]
    pub serial: String,
}

/// A certificate with its private key. `Debug` shows neither.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificatePem {
    /// The chain, leaf first.
    #[serde(deserialize_with = "text")]
    pub chain: String,
    /// The private key.
    #[serde(deserialize_with = "text")]
    pub key: String,
}

impl fmt::Debug for CertificatePem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificatePem").finish_non_exhaustive()
    }
}

impl Frame for PeerOpening {
    const BODY_BYTES_MAX: usize = OPEN_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Common(opening) => opening.encode(out),
            Self::Acme(query) => codec::encode_frame::<Self>(OPEN_ACME, query, out),
            Self::Read(read) => codec::encode_frame::<Self>(OPEN_READ, read, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            OPEN_ACME => codec::decode_frame(header, body, Self::Acme),
            OPEN_READ => codec::decode_frame(header, body, Self::Read),
            _ => Ok(Open::decode(header, body)?.map(Self::Common)),
        }
    }
}

impl Frame for AcmeReport {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        codec::encode_frame::<Self>(ACME_REPORT, self, out)
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            ACME_REPORT => codec::decode_frame(header, body, |report: Self| report),
            _ => codec::unknown(header, body),
        }
    }
}

/// Borrows first, so that an announced length allocates nothing.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    <&str>::deserialize(deserializer).map(str::to_owned)
}
