//! The wire protocol: frames, their limits, and one file per kind of stream.
//!
//! A frame has a header of [`FRAME_HEADER_BYTES`] and a body. The header is the length of the body as u32, then
//! a u16 whose high bit means *optional* and whose low 15 bits are the type, both big-endian. The body uses
//! bincode's standard encoding. A released body never changes. Later versions add a frame, or an entry in the
//! [`Ext`] at the end of each body. Readers skip unknown optional frames and unknown entries; an unknown
//! required frame is an error. `tests/golden.rs` pins the bytes.
//!
//! | file | contents |
//! |---|---|
//! | `limits.rs` | all limits, with their units |
//! | `frame.rs` | the header, the trait [`Frame`], errors |
//! | `codec.rs` | the calls of bincode |
//! | `list.rs`, `ext.rs` | the encoding of bounded lists and of [`Ext`] |
//! | `tags.rs` | the tags in the [`Ext`] of each frame |
//! | `stream.rs` | the start of each stream: [`Open`] and [`Answer`] |
//! | `acme.rs` | ACME challenges and certificates between proxies |
//! | `flow.rs` | the packets of UDP flows |
//! | `resume.rs`, `record.rs` | resumable streams: how they start and continue; the frames within them |
//! | `measured.rs` | times, loss and rates in the `ext` of other frames |
//! | `problems.rs` | the problems that an agent reports |
//! | `members.rs` | lists of proxies, sent to agents |
//! | `peer.rs` | the control stream between proxies: [`PeerFrame`] |
//! | `peer_update.rs` | the messages within its frame [`PeerChanged`] |
//! | `routes.rs` | routes between proxies: [`RoutesFrame`] and [`RoutesReaderFrame`] |
//! | `gossip.rs` | datagrams between proxies: [`Gossip`], [`Profile`], [`RoutesHead`] |
//! | `websocket.rs` | QUIC packets in WebSocket messages |
//! | `control.rs` | the control stream between agent and proxy: [`AgentFrame`] and [`ProxyFrame`] |
//! | `user.rs` | the control stream between user and proxy: [`UserFrame`] |

#[doc(hidden)]
pub mod acme;
pub(crate) mod codec;
pub mod control;
#[doc(hidden)]
pub mod denials;
mod ext;
mod flow;
pub mod frame;
pub mod gossip;
pub mod limits;
mod list;
#[doc(hidden)]
pub mod measured;
pub mod members;
pub mod peer;
#[doc(hidden)]
pub mod peer_update;
#[doc(hidden)]
pub mod problems;
#[doc(hidden)]
pub mod read;
pub(crate) mod record;
mod resume;
mod round_trips;
pub mod routes;
pub mod stream;
mod tags;
mod user;
pub mod websocket;

pub use control::{
    AgentFrame, AgentHello, Connections, Draining, Leaving, Protocol, ProxyFrame, ProxyHello,
    Released, Service, Services,
};
pub use flow::{Packet, PacketReader, sized_packet};
pub use frame::{Ext, Frame, FrameHeader, WireError};
pub use gossip::{
    About, Gossip, GossipKind, GossipMessage, MemberHead, MemberUpdate, Profile, ProfileError,
    ProfileId, RoutesHead,
};
pub use limits::*;
pub use members::{Member, MemberState, Members};
pub use peer::{PeerChanged, PeerFrame, PeerHello, TakenForDead};
pub use resume::{
    IdPrefix, Resume, ResumeAnswer, ResumeId, ResumeOffer, ResumeRequest, ResumeTicket,
};
pub use routes::{
    OpenFind, OpenRoutes, RoutesApplied, RoutesDelta, RoutesFrame, RoutesPosition,
    RoutesReaderFrame, RoutesRows, RoutesSnapshot, Row,
};
pub use stream::{
    Answer, Dial, DialKind, InvalidTraceContext, Open, OpenAdmin, OpenControl, Opened, Refused,
    TraceContext, TraceId, clean_message,
};
pub use user::{Isolation, UserFrame};
