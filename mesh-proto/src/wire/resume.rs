//! The start of a resumable stream and of each further path: the offer, the ticket, and the request to resume.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::stream::{Dial, Opened};
use super::{ext, tags};

/// The secret name of a resumable stream. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ResumeId(pub [u8; 16]);

/// The first bytes of the ids that origins may choose. A process of an agent draws it at random.
pub type IdPrefix = [u8; 8];

impl ResumeId {
    /// Returns this id with its first bytes replaced.
    #[must_use]
    pub fn with_prefix(mut self, prefix: IdPrefix) -> Self {
        self.0[..prefix.len()].copy_from_slice(&prefix);
        self
    }
}

impl fmt::Debug for ResumeId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("ResumeId(..)")
    }
}

/// The origin's offer to make a new stream resumable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumeOffer {
    /// How long the origin would try to resume, in milliseconds.
    pub timeout_ms: u64,
    /// The number of payload bytes that follow the dial without a frame.
    pub early_bytes: u16,
    /// The id that the origin has chosen, so that it can find the stream if the ticket is lost. The agent delivers the
    /// early bytes only if its ticket has this id, and discards them otherwise.
    pub id: Option<ResumeId>,
}

/// The agent's acceptance of a [`ResumeOffer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumeTicket {
    /// The name of the stream.
    pub id: ResumeId,
    /// The agent's process, as in its hello.
    pub instance: [u8; 16],
    /// How long the agent keeps the stream without a path, in milliseconds.
    pub timeout_ms: u64,
    /// With this prefix, the origin may choose the ids of later streams. `None` if a node on the path is too old.
    pub id_prefix: Option<IdPrefix>,
}

/// The origin's request to continue a stream on a new path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// That of the ticket.
    pub instance: [u8; 16],
    /// That of the ticket.
    pub id: ResumeId,
    /// Rises with each request, from 1. A path replaces only one with a lower number.
    pub attempt: u64,
    /// The bytes that the origin has received; the end of file counts as one.
    pub received: u64,
}

/// What a dial requests about resumption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResumeRequest {
    /// A new stream that may be resumable.
    Offer(ResumeOffer),
    /// A new path for a stream.
    Resume(Resume),
}

/// The agent's answer to a [`ResumeRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResumeAnswer {
    /// The new stream is resumable.
    Ticket(ResumeTicket),
    /// The stream continues. The agent has received so many bytes; the end of file counts as one.
    Received(u64),
}

impl Dial {
    /// Adds the offer.
    #[must_use]
    pub fn with_resume_offer(mut self, offer: ResumeOffer) -> Self {
        let (timeout, early) = (
            offer.timeout_ms.to_be_bytes(),
            offer.early_bytes.to_be_bytes(),
        );
        ext::set(
            &mut self.ext,
            tags::dial::OFFER,
            &[&timeout[..], &early].concat(),
        );
        if let Some(id) = offer.id {
            ext::set(&mut self.ext, tags::dial::STREAM_ID, &id.0);
        }
        self
    }

    /// The offer, if the dial has one.
    #[must_use]
    pub fn resume_offer(&self) -> Option<ResumeOffer> {
        let (timeout, early) = ext::get(&self.ext, tags::dial::OFFER)?.split_first_chunk()?;
        Some(ResumeOffer {
            timeout_ms: u64::from_be_bytes(*timeout),
            early_bytes: u16::from_be_bytes(early.try_into().ok()?),
            id: ext::get_array(&self.ext, tags::dial::STREAM_ID).map(ResumeId),
        })
    }
}

impl Opened {
    /// Adds the answer.
    #[must_use]
    pub fn with_resume_answer(mut self, answer: ResumeAnswer) -> Self {
        match answer {
            ResumeAnswer::Ticket(ticket) => {
                let timeout = ticket.timeout_ms.to_be_bytes();
                let value = [&ticket.id.0[..], &ticket.instance, &timeout].concat();
                ext::set(&mut self.ext, tags::opened::TICKET, &value);
                if let Some(prefix) = ticket.id_prefix {
                    ext::set(&mut self.ext, tags::opened::ID_PREFIX, &prefix);
                }
            }
            ResumeAnswer::Received(count) => {
                ext::set(&mut self.ext, tags::opened::RECEIVED, &count.to_be_bytes());
            }
        }
        self
    }

    /// The answer to `request`, if there is one.
    #[must_use]
    pub fn resume_answer(&self, request: &ResumeRequest) -> Option<ResumeAnswer> {
        match request {
            ResumeRequest::Offer(_) => {
                let (id, rest) = ext::get(&self.ext, tags::opened::TICKET)?.split_first_chunk()?;
                let (instance, timeout) = rest.split_first_chunk()?;
                Some(ResumeAnswer::Ticket(ResumeTicket {
                    id: ResumeId(*id),
                    instance: *instance,
                    timeout_ms: u64::from_be_bytes(timeout.try_into().ok()?),
                    id_prefix: ext::get_array(&self.ext, tags::opened::ID_PREFIX),
                }))
            }
            ResumeRequest::Resume(_) => ext::get_array(&self.ext, tags::opened::RECEIVED)
                .map(|count| ResumeAnswer::Received(u64::from_be_bytes(count))),
        }
    }
}
