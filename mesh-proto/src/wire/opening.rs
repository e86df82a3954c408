//! The first frame of a stream, including those that [`Open`] cannot hold.

use serde::{Deserialize, Serialize};

use super::codec;
use super::frame::{Frame, FrameHeader, WireError};
use super::limits::OPEN_BYTES_MAX;
use super::resume::{Resume, ResumeRequest};
use super::stream::{Dial, Open};
use crate::target::IpProtocol;

const OPEN_FLOW: u16 = 0x0007;
const OPEN_RESUME: u16 = 0x0008;
const OPEN_WITH_ID: u16 = 0x000b;

/// The first frame of a stream: one of [`Open`], or one that was added later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opening {
    /// A frame that all versions of `Open` can hold.
    Open(Open),
    /// A UDP flow to the target of the dial.
    Flow(Dial),
    /// A new path for a stream to the target of the dial.
    Resume(Resume, Dial),
    /// A dial whose offer has an id. It has a type of its own, because a node that would ignore the id must refuse it.
    WithId(Dial),
}

/// What the dial of an [`Opening`] requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DialKind {
    /// A new connection or flow to the target.
    New(IpProtocol),
    /// A new path for a connection that exists. It must never open one.
    Resume(Box<Resume>),
}

impl DialKind {
    /// The protocol of the target.
    #[must_use]
    pub const fn protocol(&self) -> IpProtocol {
        match self {
            Self::New(protocol) => *protocol,
            Self::Resume(_) => IpProtocol::Tcp,
        }
    }

    /// What `dial` requests about resumption.
    #[must_use]
    pub fn resume_request(&self, dial: &Dial) -> Option<ResumeRequest> {
        match self {
            Self::New(IpProtocol::Tcp) => dial.resume_offer().map(ResumeRequest::Offer),
            Self::New(IpProtocol::Udp) => None,
            Self::Resume(resume) => Some(ResumeRequest::Resume(**resume)),
        }
    }
}

impl Opening {
    /// Requests a stream or a flow.
    #[must_use]
    pub const fn dial(protocol: IpProtocol, dial: Dial) -> Self {
        match protocol {
            IpProtocol::Tcp => Self::Open(Open::Dial(dial)),
            IpProtocol::Udp => Self::Flow(dial),
        }
    }

    /// Requests a stream that may be resumable, or a new path for one.
    #[must_use]
    pub fn resumable(request: ResumeRequest, dial: Dial) -> Self {
        match request {
            ResumeRequest::Offer(offer) if offer.id.is_some() => {
                Self::WithId(dial.with_resume_offer(offer))
            }
            ResumeRequest::Offer(offer) => Self::Open(Open::Dial(dial.with_resume_offer(offer))),
            ResumeRequest::Resume(resume) => Self::Resume(resume, dial),
        }
    }

    /// Returns each dial as [`Open::Dial`], with its kind.
    #[must_use]
    pub fn into_parts(self) -> (DialKind, Open) {
        match self {
            Self::Open(open) => (DialKind::New(IpProtocol::Tcp), open),
            Self::WithId(dial) => (DialKind::New(IpProtocol::Tcp), Open::Dial(dial)),
            Self::Flow(dial) => (DialKind::New(IpProtocol::Udp), Open::Dial(dial)),
            Self::Resume(resume, dial) => (DialKind::Resume(Box::new(resume)), Open::Dial(dial)),
        }
    }
}

/// A [`Dial`] whose target has the prefix.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Dial")]
struct FlowFields {
    #[serde(with = "udp_target")]
    target: crate::Target,
    agent: crate::AgentRef,
    principal: crate::Principal,
    #[serde(
        serialize_with = "super::stream::serialize_hops",
        deserialize_with = "super::stream::deserialize_hops"
    )]
    hops_left: u8,
    deadline_ms: u64,
    trace: Option<super::TraceContext>,
    #[serde(with = "super::ext")]
    ext: super::Ext,
}

#[derive(Serialize, Deserialize)]
struct OpenFlow(#[serde(with = "FlowFields")] Dial);

mod udp_target {
    use serde::{Deserialize as _, Deserializer, Serializer, de, ser};

    use crate::target::{DialTarget, IpProtocol, Target};

    pub(super) fn serialize<S: Serializer>(
        target: &Target,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let text = IpProtocol::Udp.to(target).to_string();
        text.parse::<DialTarget>().map_err(ser::Error::custom)?;
        serializer.serialize_str(&text)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Target, D::Error> {
        let text = <&str>::deserialize(deserializer)?;
        let DialTarget { protocol, target } = text.parse().map_err(de::Error::custom)?;
        match protocol {
            IpProtocol::Udp => Ok(target),
            IpProtocol::Tcp => Err(de::Error::custom("the target of a flow begins with udp:")),
        }
    }
}

impl Frame for Opening {
    const BODY_BYTES_MAX: usize = OPEN_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Open(open) => open.encode(out),
            Self::Flow(dial) => {
                codec::encode_frame::<Self>(OPEN_FLOW, &OpenFlow(dial.clone()), out)
            }
            Self::Resume(resume, dial) => {
                codec::encode_frame::<Self>(OPEN_RESUME, &(resume, dial), out)
            }
            Self::WithId(dial) => codec::encode_frame::<Self>(OPEN_WITH_ID, dial, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            OPEN_FLOW => codec::decode_frame(header, body, |OpenFlow(dial)| Self::Flow(dial)),
            OPEN_RESUME => {
                codec::decode_frame(header, body, |(resume, dial)| Self::Resume(resume, dial))
            }
            OPEN_WITH_ID => codec::decode_frame(header, body, Self::WithId),
            _ => Ok(Open::decode(header, body)?.map(Self::Open)),
        }
    }
}
