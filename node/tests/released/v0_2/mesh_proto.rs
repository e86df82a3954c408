//! The items that version 0.2.0 added to `mesh_proto`.

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;
use bytes::Bytes;
use mesh_proto::allow::AllowList;
use mesh_proto::close::ResetCode;
use mesh_proto::flow::{BurstBudget, FlowActivity, FlowTable, PacketQueue};
use mesh_proto::grant::{AgentPattern, Denied, DialScope, Grant, GrantReview, Policy, PrincipalPattern};
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::pool::Pool;
use mesh_proto::principal::Principal;
use mesh_proto::resume::{Limits, ResumableStream, Violation};
use mesh_proto::target::{DialTarget, HostName, InvalidTarget, IpProtocol, Target, TargetRange, UnequalPorts};
use mesh_proto::time::Time;
use mesh_proto::tracker::LeaseId;
use mesh_proto::wire::{DialKind, Isolation, Opening, Packet, PacketReader, Resume, ResumeAnswer, ResumeId, ResumeOffer, ResumeRequest, ResumeTicket,
    UserFrame};
use mesh_proto::wire::control::{AgentHello, Draining, Protocol};
use mesh_proto::wire::frame::{Ext, Frame, WireError};
use mesh_proto::wire::members::Members;
use mesh_proto::wire::peer::{PeerChanged, PeerHello};
use mesh_proto::wire::stream::{Dial, Open, Opened, Refused};
use serde::{Deserialize, Serialize};

mod mesh_proto_root {
    use super::*;

    exports!(mesh_proto: DialTarget, IpProtocol);
}

mod mesh_proto_allow {
    use super::*;

    const _: () = { // AllowList
        fn permits_resolved(this: &AllowList, protocol: IpProtocol, name: &HostName, address: SocketAddr) -> bool { AllowList::permits_resolved(this,
            protocol, name, address) }
        fn name_patterns(this: &AllowList) -> impl Iterator<Item = String> { AllowList::name_patterns(this) }
        fn permits(this: &AllowList, protocol: IpProtocol, target: &Target) -> bool { AllowList::permits(this, protocol, target) }
    };
}

mod mesh_proto_close {
    use super::*;

    constant!(mesh_proto::close::EXITED: u32);
    const _: () = { // ResetCode
        const fn forbids_resumption(this: ResetCode) -> bool { ResetCode::forbids_resumption(this) }
    };
    fn forbids_resumption(code: u64) -> bool { mesh_proto::close::forbids_resumption(code) }
}

mod mesh_proto_flow {
    use super::*;

    const _: () = { // BurstBudget
        fn implements(this: BurstBudget) -> impl Clone + Debug + Default + Send + Sync + Unpin { this }
    };
    const _: () = { // FlowActivity
        const fn new(now: Time) -> FlowActivity { FlowActivity::new(now) }
        const fn dialled(this: &mut FlowActivity, now: Time) { FlowActivity::dialled(this, now) }
        fn client_sent(this: &mut FlowActivity, now: Time) { FlowActivity::client_sent(this, now) }
        fn target_sent(this: &mut FlowActivity, now: Time) { FlowActivity::target_sent(this, now) }
        fn ends_at(this: &FlowActivity, timeout: Duration) -> Time { FlowActivity::ends_at(this, timeout) }
        fn implements(this: FlowActivity) -> impl Clone + Copy + Debug + Send + Sync + Unpin { this }
    };
    const _: () = { // FlowTable
        const fn new<K: Ord + Copy, V>(flows_max: usize) -> FlowTable<K, V> { FlowTable::new(flows_max) }
        fn get<'s, K: Ord + Copy, V>(this: &'s FlowTable<K, V>, key: &K) -> Option<&'s V> { FlowTable::get(this, key) }
        fn insert_with<K: Ord + Copy, V>(this: &mut FlowTable<K, V>, now: Time, key: K, flow: impl FnOnce() -> V) -> Option<&V> {
            FlowTable::insert_with(this, now, key, flow) }
        fn remove<K: Ord + Copy, V>(this: &mut FlowTable<K, V>, key: &K) -> Option<V> { FlowTable::remove(this, key) }
        fn relieve<K: Ord + Copy, V>(this: &mut FlowTable<K, V>, now: Time) { FlowTable::relieve(this, now) }
        fn take_replaceable<K: Ord + Copy, V>(this: &mut FlowTable<K, V>, now: Time, activity: impl Fn(&V) -> FlowActivity) -> Option<V> {
            FlowTable::take_replaceable(this, now, activity) }
        fn implements<K, V>(this: FlowTable<K, V>) -> impl Send where K: Send, V: Send { this }
        fn implements_2<K, V>(this: FlowTable<K, V>) -> impl Sync where K: Sync, V: Sync { this }
        fn implements_3<K, V>(this: FlowTable<K, V>) -> impl Unpin { this }
        fn implements_4<K: Debug, V: Debug>(this: FlowTable<K, V>) -> impl Debug { this }
    };
    constant!(mesh_proto::flow::IDLE_TIMEOUT: Duration);
    constant!(mesh_proto::flow::IDLE_TIMEOUT_RANGE: RangeInclusive<Duration>);
    constant!(mesh_proto::flow::LEAVING_TIMEOUT: Duration);
    const _: () = { // PacketQueue
        fn push(this: &mut PacketQueue, packet: Bytes, budget: &BurstBudget, now: impl FnOnce() -> Time) -> u64 { PacketQueue::push(this, packet,
            budget, now) }
        fn pop(this: &mut PacketQueue) -> Option<Bytes> { PacketQueue::pop(this) }
        fn len(this: &PacketQueue) -> usize { PacketQueue::len(this) }
        fn is_empty(this: &PacketQueue) -> bool { PacketQueue::is_empty(this) }
        fn implements(this: PacketQueue) -> impl Debug + Default + Send + Sync + Unpin { this }
    };
    constant!(mesh_proto::flow::REFUSED_PAUSE: Duration);
    const fn flows_max(streams_max: u32) -> usize { mesh_proto::flow::flows_max(streams_max) }
}

mod mesh_proto_grant {
    use super::*;

    const _: () = { // AgentPattern
        fn set(name: &str, members: &[AgentPattern]) -> AgentPattern { AgentPattern::set(name, members) }
    };
    const _: () = { // GrantReview
        fields!(for['a] GrantReview<'a> { position: usize, grant: &'a Grant, who: String, agent: Option<String>, covers_agent: bool,
            covers_target: bool; .. });
        fn implements<'a>(this: GrantReview<'a>) -> impl Clone + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // Policy
        fn dial_grants(this: &Policy, principal: &Principal) -> BTreeSet<usize> { Policy::dial_grants(this, principal) }
        fn review<'s>(this: &'s Policy, position: usize, principal: &Principal, scope: DialScope<'_>, protocol: IpProtocol, target: &Target)
            -> Option<GrantReview<'s>> { Policy::review(this, position, principal, scope, protocol, target) }
        fn decide_dial(this: &Policy, principal: &Principal, scope: DialScope<'_>, agent: &AgentRef, protocol: IpProtocol, target: &Target)
            -> Result<Option<usize>, Denied> { Policy::decide_dial(this, principal, scope, agent, protocol, target) }
    };
    const _: () = { // PrincipalPattern
        fn set(kind: &'static str, name: &str, members: &[PrincipalPattern]) -> PrincipalPattern { PrincipalPattern::set(kind, name, members) }
    };
}

mod mesh_proto_pool {
    use super::*;

    const _: () = { // Pool
        fn set_rebalancing(this: &mut Pool, is_on: bool) { Pool::set_rebalancing(this, is_on) }
        fn accepts(this: &Pool, lease: LeaseId, proxy: &NodeName) -> bool { Pool::accepts(this, lease, proxy) }
    };
    fn rank(agent: &NodeName, proxy: &NodeName) -> u64 { mesh_proto::pool::rank(agent, proxy) }
}

mod mesh_proto_resume {
    use super::*;

    const _: () = { // Limits
        fields!(Limits { kept_bytes_max: usize, ack_bytes: usize });
        constant!(Limits::WIRE: Limits);
        fn implements(this: Limits) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    constant!(mesh_proto::resume::ORIGIN_TIMEOUT: Duration);
    const _: () = { // ResumableStream
        fn origin(early: Bytes, limits: Limits) -> ResumableStream { ResumableStream::origin(early, limits) }
        fn agent(early_bytes: u16, limits: Limits) -> ResumableStream { ResumableStream::agent(early_bytes, limits) }
        fn wants_socket_bytes(this: &ResumableStream) -> bool { ResumableStream::wants_socket_bytes(this) }
        fn handle_socket_bytes(this: &mut ResumableStream, chunk: Bytes) { ResumableStream::handle_socket_bytes(this, chunk) }
        fn handle_socket_end(this: &mut ResumableStream) { ResumableStream::handle_socket_end(this) }
        fn handle_read_failure(this: &mut ResumableStream) { ResumableStream::handle_read_failure(this) }
        fn handle_write_failure(this: &mut ResumableStream) { ResumableStream::handle_write_failure(this) }
        fn deliverable(this: &ResumableStream) -> impl ExactSizeIterator<Item = &Bytes> { ResumableStream::deliverable(this) }
        fn handle_delivered(this: &mut ResumableStream, bytes: usize) { ResumableStream::handle_delivered(this, bytes) }
        fn should_deliver_end(this: &ResumableStream) -> bool { ResumableStream::should_deliver_end(this) }
        fn handle_end_delivered(this: &mut ResumableStream) { ResumableStream::handle_end_delivered(this) }
        fn wants_path_bytes(this: &ResumableStream) -> bool { ResumableStream::wants_path_bytes(this) }
        fn handle_path_bytes(this: &mut ResumableStream, chunk: Bytes) -> Result<(), Violation> { ResumableStream::handle_path_bytes(this, chunk) }
        fn handle_path_end(this: &ResumableStream) -> Result<(), Violation> { ResumableStream::handle_path_end(this) }
        fn poll_transmit(this: &mut ResumableStream) -> Option<[Bytes; 2]> { ResumableStream::poll_transmit(this) }
        fn should_finish_path(this: &ResumableStream) -> bool { ResumableStream::should_finish_path(this) }
        fn received_count(this: &ResumableStream) -> u64 { ResumableStream::received_count(this) }
        fn handle_new_path(this: &mut ResumableStream, received_by_peer: u64) -> Result<(), Violation> { ResumableStream::handle_new_path(this,
            received_by_peer) }
        fn request_move(this: &mut ResumableStream) { ResumableStream::request_move(this) }
        fn take_move_request(this: &mut ResumableStream) -> bool { ResumableStream::take_move_request(this) }
        fn needs_tick(this: &ResumableStream) -> bool { ResumableStream::needs_tick(this) }
        fn handle_tick(this: &mut ResumableStream) { ResumableStream::handle_tick(this) }
        fn limit_in_flight(this: &mut ResumableStream, bytes: Option<usize>) { ResumableStream::limit_in_flight(this, bytes) }
        fn is_complete(this: &ResumableStream) -> bool { ResumableStream::is_complete(this) }
        fn is_end_delivered(this: &ResumableStream) -> bool { ResumableStream::is_end_delivered(this) }
        fn can_socket_fail(this: &ResumableStream) -> bool { ResumableStream::can_socket_fail(this) }
        const fn is_reset_by_peer(this: &ResumableStream) -> bool { ResumableStream::is_reset_by_peer(this) }
        const fn is_resumable(this: &ResumableStream) -> bool { ResumableStream::is_resumable(this) }
        const fn held_bytes(this: &ResumableStream) -> usize { ResumableStream::held_bytes(this) }
        fn read_bytes(this: &ResumableStream) -> u64 { ResumableStream::read_bytes(this) }
        fn acknowledged_count(this: &ResumableStream) -> u64 { ResumableStream::acknowledged_count(this) }
        const fn delivered_bytes(this: &ResumableStream) -> u64 { ResumableStream::delivered_bytes(this) }
        fn implements(this: ResumableStream) -> impl Debug + Send + Sync + Unpin { this }
    };
    constant!(mesh_proto::resume::TICK: Duration);
    constant!(mesh_proto::resume::TIMEOUT_MAX: Duration);
    const _: () = { // Violation
        variants!(Violation { Wire(WireError), Count { count: u64, least: u64, most: u64 }, AfterEnd, TooManyBytes(usize), FinishedEarly });
        fn implements(this: Violation) -> impl Clone + Debug + Display + Eq + std::error::Error + From<WireError> + PartialEq + Send + Sync + Unpin {
            this }
    };
}

mod mesh_proto_target {
    use super::*;

    const _: () = { // DialTarget
        fields!(DialTarget { protocol: IpProtocol, target: Target });
        fn implements(this: DialTarget) -> impl Clone + Debug + Display + Eq + FromStr<Err = InvalidTarget> + Hash + PartialEq + Send + Sync + Unpin {
            this }
        fn implements_2(this: TargetRange) -> impl From<DialTarget> { this }
    };
    const _: () = { // IpProtocol
        variants!(IpProtocol { Tcp, Udp });
        fn split(text: &str) -> (IpProtocol, &str) { IpProtocol::split(text) }
        const fn prefix(this: IpProtocol) -> &'static str { IpProtocol::prefix(this) }
        fn to(this: IpProtocol, target: &Target) -> DialTarget { IpProtocol::to(this, target) }
        fn implements(this: IpProtocol) -> impl Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + Send + Sync + Unpin { this
            }
    };
    constant!(mesh_proto::target::RANGE_PORTS_MAX: usize);
    constant!(mesh_proto::target::TOTAL_PORTS_MAX: usize);
    const _: () = { // TargetRange
        fn first(this: &TargetRange) -> &DialTarget { TargetRange::first(this) }
        fn count(this: &TargetRange) -> u16 { TargetRange::count(this) }
        fn check_count(this: &TargetRange, listen: u16) -> Result<(), UnequalPorts> { TargetRange::check_count(this, listen) }
        fn at(this: &TargetRange, offset: u16) -> DialTarget { TargetRange::at(this, offset) }
        fn implements(this: TargetRange) -> impl Clone + Debug + Display + Eq + From<DialTarget> + FromStr<Err = InvalidTarget> + Hash + PartialEq +
            Send + Sync + Unpin { this }
    };
    const _: () = { // UnequalPorts
        fields!(UnequalPorts { target: u16, listen: u16 });
        constant!(UnequalPorts::REMEDY: &'static str);
        fn implements(this: UnequalPorts) -> impl Clone + Copy + Debug + Display + Eq + std::error::Error + PartialEq + Send + Sync + Unpin { this }
    };
    fn ports_from(first: u16, count: u16) -> RangeInclusive<u16> { mesh_proto::target::ports_from(first, count) }
    fn split_range(text: &str) -> Result<(&str, u16), String> { mesh_proto::target::split_range(text) }
}

mod mesh_proto_wire {
    use super::*;

    const _: () = { // DialKind
        variants!(DialKind { New(IpProtocol), Resume(Box<Resume>) });
        const fn protocol(this: &DialKind) -> IpProtocol { DialKind::protocol(this) }
        fn resume_request(this: &DialKind, dial: &Dial) -> Option<ResumeRequest> { DialKind::resume_request(this, dial) }
        fn implements(this: DialKind) -> impl Clone + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // Isolation
        fields!(Isolation { is_isolated: bool, ext: Ext });
        fn implements(this: Isolation) -> impl Clone + Debug + Eq + PartialEq + Send + Serialize + Sync + Unpin + for<'de> Deserialize<'de> { this }
    };
    const _: () = { // Opening
        variants!(Opening { Open(Open), Flow(Dial), Resume(Resume, Dial) });
        const fn dial(protocol: IpProtocol, dial: Dial) -> Opening { Opening::dial(protocol, dial) }
        fn resumable(request: ResumeRequest, dial: Dial) -> Opening { Opening::resumable(request, dial) }
        fn into_parts(this: Opening) -> (DialKind, Open) { Opening::into_parts(this) }
        fn implements(this: Opening) -> impl Clone + Debug + Eq + Frame + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // Packet
        fields!(for['a] Packet<'a> { flow: u32, payload: &'a [u8] });
        fn to_datagram<'a>(this: Packet<'a>, datagram_bytes_max: usize) -> Option<Bytes> { Packet::to_datagram(this, datagram_bytes_max) }
        fn from_datagram<'a>(datagram: &'a [u8]) -> Option<Packet<'a>> { Packet::from_datagram(datagram) }
        fn implements<'a>(this: Packet<'a>) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // PacketReader
        fn push(this: &mut PacketReader, bytes: &[u8]) { PacketReader::push(this, bytes) }
        fn pop(this: &mut PacketReader) -> Option<Bytes> { PacketReader::pop(this) }
        fn implements(this: PacketReader) -> impl Debug + Default + Send + Sync + Unpin { this }
    };
    const _: () = { // Resume
        fields!(Resume { instance: [u8; 16], id: ResumeId, attempt: u64, received: u64 });
        fn implements(this: Resume) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Serialize + Sync + Unpin + for<'de> Deserialize<'de> { this
            }
    };
    const _: () = { // ResumeAnswer
        variants!(ResumeAnswer { Ticket(ResumeTicket), Received(u64) });
        fn implements(this: ResumeAnswer) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // ResumeId
        fields!(ResumeId { 0: [u8; 16] });
        fn implements(this: ResumeId) -> impl Clone + Copy + Debug + Eq + Ord + PartialEq + PartialOrd + Send + Serialize + Sync + Unpin + for<'de>
            Deserialize<'de> { this }
    };
    const _: () = { // ResumeOffer
        fields!(ResumeOffer { timeout_ms: u64, early_bytes: u16 });
        fn implements(this: ResumeOffer) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // ResumeRequest
        variants!(ResumeRequest { Offer(ResumeOffer), Resume(Resume) });
        fn implements(this: ResumeRequest) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // ResumeTicket
        fields!(ResumeTicket { id: ResumeId, instance: [u8; 16], timeout_ms: u64 });
        fn implements(this: ResumeTicket) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // UserFrame
        variants!(UserFrame { Draining(Draining), Isolation(Isolation); _ });
        fn implements(this: UserFrame) -> impl Clone + Debug + Eq + Frame + PartialEq + Send + Sync + Unpin { this }
    };
    fn sized_packet(payload: &[u8]) -> Option<Vec<u8>> { mesh_proto::wire::sized_packet(payload) }
}

mod mesh_proto_wire_control {
    use super::*;

    const _: () = { // AgentHello
        fn with_host(this: AgentHello, host: &str) -> AgentHello { AgentHello::with_host(this, host) }
        fn host(this: &AgentHello) -> Option<String> { AgentHello::host(this) }
    };
    const _: () = { // Protocol
        constant!(Protocol::UDP: Protocol);
        fn ip_protocol(this: Protocol) -> IpProtocol { Protocol::ip_protocol(this) }
    };
}

mod mesh_proto_wire_frame {
    use super::*;

    const _: () = { // WireError
        fn implements(this: Violation) -> impl From<WireError> { this }
    };
}

mod mesh_proto_wire_members {
    use super::*;

    const _: () = { // Members
        fn with_rebalancing(this: Members, is_on: bool) -> Members { Members::with_rebalancing(this, is_on) }
        fn allows_rebalancing(this: &Members) -> bool { Members::allows_rebalancing(this) }
        fn with_certificate(this: Members, hash: [u8; 32]) -> Members { Members::with_certificate(this, hash) }
        fn certificate(this: &Members) -> Option<[u8; 32]> { Members::certificate(this) }
    };
}

mod mesh_proto_wire_peer {
    use super::*;

    const _: () = { // PeerChanged
        fn with_certificate(this: PeerChanged, hash: [u8; 32]) -> PeerChanged { PeerChanged::with_certificate(this, hash) }
        fn certificate(this: &PeerChanged) -> Option<[u8; 32]> { PeerChanged::certificate(this) }
        fn with_deny_list(this: PeerChanged, digest: [u8; 32]) -> PeerChanged { PeerChanged::with_deny_list(this, digest) }
        fn deny_list(this: &PeerChanged) -> Option<[u8; 32]> { PeerChanged::deny_list(this) }
    };
    const _: () = { // PeerHello
        fn with_certificate(this: PeerHello, hash: [u8; 32]) -> PeerHello { PeerHello::with_certificate(this, hash) }
        fn certificate(this: &PeerHello) -> Option<[u8; 32]> { PeerHello::certificate(this) }
        fn with_deny_list(this: PeerHello, digest: [u8; 32]) -> PeerHello { PeerHello::with_deny_list(this, digest) }
        fn deny_list(this: &PeerHello) -> Option<[u8; 32]> { PeerHello::deny_list(this) }
    };
}

mod mesh_proto_wire_stream {
    use super::*;

    const _: () = { // Dial
        fn with_resume_offer(this: Dial, offer: ResumeOffer) -> Dial { Dial::with_resume_offer(this, offer) }
        fn resume_offer(this: &Dial) -> Option<ResumeOffer> { Dial::resume_offer(this) }
        fn with_client(this: Dial, address: IpAddr) -> Dial { Dial::with_client(this, address) }
        fn client(this: &Dial) -> Option<IpAddr> { Dial::client(this) }
    };
    const _: () = { // Opened
        fn with_resume_answer(this: Opened, answer: ResumeAnswer) -> Opened { Opened::with_resume_answer(this, answer) }
        fn resume_answer(this: &Opened, request: &ResumeRequest) -> Option<ResumeAnswer> { Opened::resume_answer(this, request) }
        fn with_flow(this: Opened, number: u32) -> Opened { Opened::with_flow(this, number) }
        fn flow(this: &Opened) -> Option<u32> { Opened::flow(this) }
        fn by_isolated_proxy(this: Opened) -> Opened { Opened::by_isolated_proxy(this) }
        fn is_by_isolated_proxy(this: &Opened) -> bool { Opened::is_by_isolated_proxy(this) }
    };
    const _: () = { // Refused
        fn understood(this: Refused) -> Refused { Refused::understood(this) }
        fn is_by_older_node(this: &Refused) -> bool { Refused::is_by_older_node(this) }
    };
}
