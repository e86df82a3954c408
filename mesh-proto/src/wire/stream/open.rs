//! The first frame of a stream.

use serde::{Deserialize, Serialize};

use super::{Dial, OpenAdmin, OpenControl};
use crate::target::IpProtocol;
use crate::wire::codec;
use crate::wire::frame::{Ext, Frame, FrameHeader, WireError};
use crate::wire::limits::OPEN_BYTES_MAX;
use crate::wire::resume::{Resume, ResumeRequest};
use crate::wire::routes::{OpenFind, OpenRoutes};

const OPEN_CONTROL: u16 = 0x0001;
const OPEN_DIAL: u16 = 0x0002;
const OPEN_ROUTES: u16 = 0x0003;
const OPEN_ADMIN: u16 = 0x0004;
const OPEN_FIND: u16 = 0x0005;
const OPEN_CLUSTER_ROUTES: u16 = 0x0006;
const OPEN_FLOW: u16 = 0x0007;
const OPEN_RESUME: u16 = 0x0008;
const OPEN_WITH_ID: u16 = 0x000b;

/// The first frame of a stream, which has its purpose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Open {
    /// The control stream, an agent's first stream to a proxy.
    Control(OpenControl),
    /// A connection to a target.
    Dial(Dial),
    /// Between proxies: subscribes to the agents that the receiver holds.
    Routes(OpenRoutes),
    /// Between proxies: asks once whether the receiver holds an agent.
    Find(OpenFind),
    /// From a user to a proxy: opens the admin API, which is HTTP/1.1 after the answer.
    Admin(OpenAdmin),
    /// Between proxies: subscribes to the other clusters that are connected to the receiver. They need their
    /// own stream, because readers of `Routes` reject names with a dot.
    ClusterRoutes(OpenRoutes),
    /// A UDP flow to the target of the dial.
    Flow(Dial),
    /// A new path for a stream to the target of the dial.
    Resume(Box<Resume>, Dial),
    /// A dial whose offer has an id. It has a type of its own, because a node that would ignore the id must refuse it.
    WithId(Dial),
}

impl Open {
    /// Requests a stream or a flow.
    #[must_use]
    pub const fn dial(protocol: IpProtocol, dial: Dial) -> Self {
        match protocol {
            IpProtocol::Tcp => Self::Dial(dial),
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
            ResumeRequest::Offer(offer) => Self::Dial(dial.with_resume_offer(offer)),
            ResumeRequest::Resume(resume) => Self::Resume(Box::new(resume), dial),
        }
    }

    /// What the dial requests. It has no meaning for a frame without a dial.
    #[must_use]
    pub fn dial_kind(&self) -> DialKind {
        if let Self::Resume(resume, _) = self {
            DialKind::Resume(resume.clone())
        } else if let Self::Flow(_) = self {
            DialKind::New(IpProtocol::Udp)
        } else {
            DialKind::New(IpProtocol::Tcp)
        }
    }

    /// Returns the dial, whatever its [kind](Self::dial_kind).
    #[must_use]
    pub fn into_dial(self) -> Option<Dial> {
        match self {
            Self::Dial(dial) | Self::Flow(dial) | Self::Resume(_, dial) | Self::WithId(dial) => {
                Some(dial)
            }
            Self::Control(_)
            | Self::Routes(_)
            | Self::Find(_)
            | Self::Admin(_)
            | Self::ClusterRoutes(_) => None,
        }
    }
}

impl Frame for Open {
    const BODY_BYTES_MAX: usize = OPEN_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Control(body) => codec::encode_frame::<Self>(OPEN_CONTROL, body, out),
            Self::Dial(body) => codec::encode_frame::<Self>(OPEN_DIAL, body, out),
            Self::Routes(body) => codec::encode_frame::<Self>(OPEN_ROUTES, body, out),
            Self::Find(body) => codec::encode_frame::<Self>(OPEN_FIND, body, out),
            Self::Admin(body) => codec::encode_frame::<Self>(OPEN_ADMIN, body, out),
            Self::ClusterRoutes(body) => {
                codec::encode_frame::<Self>(OPEN_CLUSTER_ROUTES, body, out)
            }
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
            OPEN_CONTROL => codec::decode_frame(header, body, Self::Control),
            OPEN_DIAL => codec::decode_frame(header, body, Self::Dial),
            OPEN_ROUTES => codec::decode_frame(header, body, Self::Routes),
            OPEN_FIND => codec::decode_frame(header, body, Self::Find),
            OPEN_ADMIN => codec::decode_frame(header, body, Self::Admin),
            OPEN_CLUSTER_ROUTES => codec::decode_frame(header, body, Self::ClusterRoutes),
            OPEN_FLOW => codec::decode_frame(header, body, |OpenFlow(dial)| Self::Flow(dial)),
            OPEN_RESUME => {
                codec::decode_frame(header, body, |(resume, dial)| Self::Resume(resume, dial))
            }
            OPEN_WITH_ID => codec::decode_frame(header, body, Self::WithId),
            _ => codec::unknown(header, body),
        }
    }
}

/// What the dial of an [`Open`] requests.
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

/// A [`Dial`] whose target has the prefix `udp:`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Dial")]
struct FlowFields {
    #[serde(with = "udp_target")]
    target: crate::Target,
    agent: crate::AgentRef,
    principal: crate::Principal,
    #[serde(
        serialize_with = "super::serialize_hops",
        deserialize_with = "super::deserialize_hops"
    )]
    hops_left: u8,
    deadline_ms: u64,
    trace: Option<super::TraceContext>,
    #[serde(with = "crate::wire::ext")]
    ext: Ext,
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
