//! The fuzz targets of `mesh-proto`. Its tests run them on the committed corpus, and `node/fuzz` includes this file too.
//! Each function panics only if an invariant of the crate is violated.

mod denials;
mod resume;

use std::fmt::{Debug, Display};
use std::hint::black_box;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use mesh_proto::actor::Actor;
use mesh_proto::allow::{AllowList, AllowRule};
use mesh_proto::grant::{AgentPattern, PrincipalPattern, TargetPattern};
use mesh_proto::intercept::{FLAG_HEADER, Flag, HeaderMatch, PathPrefix, flags};
use mesh_proto::membership::{Membership, Output, Settings};
use mesh_proto::name::{
    AgentRef, Cluster, Generation, Group, NodeName, ServiceName, TokenName, UserGroup,
};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::routes::{Limits, PeerRoutes};
use mesh_proto::target::{
    DialTarget, HostName, IpProtocol, Target, TargetRange, UnixPath, split_port,
};
use mesh_proto::time::Time;
use mesh_proto::tunnel::{ProxyAddress, Tunnel};
use mesh_proto::wire::acme::{AcmeReport, PeerOpening};
use mesh_proto::wire::{
    AgentFrame, Answer, FRAME_HEADER_BYTES, Frame, FrameHeader, GOSSIP_BYTES_MAX, Gossip, Open,
    Packet, PacketReader, PeerFrame, Profile, ProxyFrame, RoutesFrame, RoutesReaderFrame,
    TraceContext, UserFrame, sized_packet,
};

use self::denials::{denial_status, denials};
pub(crate) use self::resume::resume;
use self::resume::{assert_answers_round_trip, assert_offer_round_trips};

/// The body of a fuzz target; the argument is one input.
pub(crate) type Run = fn(&[u8]);

/// All targets by name. The name is also the target's directory under `fuzz/corpus/`.
pub(crate) const TARGETS: &[(&str, Run)] = &[
    ("open", open),
    ("answer", answer),
    ("agent", agent),
    ("proxy", proxy),
    ("peer", peer),
    ("user", user),
    ("routes", routes),
    ("routes_reader", routes_reader),
    ("gossip", gossip),
    ("membership", membership),
    ("text", text),
    ("allow", allow),
    ("flow", flow),
    ("resume", resume),
    ("denials", denials),
    ("denial_status", denial_status),
];

/// Frames that open a stream.
pub(crate) fn open(data: &[u8]) {
    frames::<PeerOpening>(data);
    for open in frames::<Open>(data) {
        if let Open::Find(find) = &open {
            black_box((find.instance(), find.checks_path()));
        }
        if let Open::Control(control) = &open {
            black_box((control.is_probe(), control.is_for_denials()));
        }
        if let Some(dial) = open.into_dial() {
            black_box((dial.client(), dial.application(), dial.is_probe()));
            black_box((dial.probe_by(), dial.backend(), dial.has_head_start()));
            let attributes = dial.attributes();
            assert_eq!(
                dial.clone().with_attributes(&attributes).attributes(),
                attributes
            );
            black_box((dial.refused_attempt(), dial.previous_certificate()));
            assert_offer_round_trips(dial);
        }
    }
}

/// Answers to [`open`] frames.
pub(crate) fn answer(data: &[u8]) {
    for report in frames::<AcmeReport>(data) {
        black_box((report.http_answers().count(), report.failed_challenges()));
    }
    for answer in frames::<Answer>(data) {
        match answer {
            Answer::Opened(opened) => {
                black_box((opened.flow(), opened.clock()));
                black_box((opened.report(), opened.has_checked_path()));
                black_box((opened.round_trips(), opened.processes()));
                assert_answers_round_trip(&opened);
            }
            Answer::Refused(refused) => {
                assert_eq!(refused.diagnosis().to_string(), refused.message);
            }
        }
    }
}

/// A control stream from an agent to a proxy.
pub(crate) fn agent(data: &[u8]) {
    for frame in frames::<AgentFrame>(data) {
        match frame {
            AgentFrame::Hello(hello) => _ = black_box((hello.streams_max(), hello.failing())),
            AgentFrame::Services(services) => _ = black_box(services.failing()),
            AgentFrame::Connections(connections) => {
                black_box((connections.quality(), connections.has_failed_over()));
                black_box(connections.problems());
            }
            AgentFrame::Leaving(_) => {}
        }
    }
}

/// A control stream from a proxy to an agent.
pub(crate) fn proxy(data: &[u8]) {
    for frame in frames::<ProxyFrame>(data) {
        if let ProxyFrame::Members(members) = frame {
            black_box((
                members.clones(),
                members.round_trips(),
                members.denial_status(),
            ));
            black_box((members.certificate_wait(), members.closes_idle_streams()));
        }
    }
}

/// A control stream between two proxies.
pub(crate) fn peer(data: &[u8]) {
    for frame in frames::<PeerFrame>(data) {
        match frame {
            PeerFrame::Hello(hello) => {
                black_box((
                    hello.certificate(),
                    hello.deny_part(),
                    hello.denial_status(),
                    hello.access_part(),
                    hello.snapshot_report(),
                    hello.config_digests(),
                    hello.accepts_sso(),
                ));
            }
            PeerFrame::Changed(changed) => {
                black_box(changed.certificate());
                black_box((changed.reconfigured_agents(), changed.config_digests()));
                black_box((changed.silence(), changed.failing(), changed.deny_part()));
                black_box((changed.round_trips().count(), changed.clones()));
                black_box((changed.wants_round_trips(), changed.access_part()));
                black_box((
                    changed.snapshot_report(),
                    changed.relayed_part(),
                    changed.denial_status(),
                    changed.profile.has_given_notice(),
                ));
            }
            PeerFrame::TakenForDead(dead) => {
                black_box(dead.state());
            }
        }
    }
}

/// A control stream from a proxy to a user.
pub(crate) fn user(data: &[u8]) {
    frames::<UserFrame>(data);
}

/// Routes from their owner, as frames and applied to a reader's copies.
pub(crate) fn routes(data: &[u8]) {
    frames::<RoutesFrame>(data);
    apply_routes(data);
}

/// Frames from a reader of routes to their owner.
pub(crate) fn routes_reader(data: &[u8]) {
    frames::<RoutesReaderFrame>(data);
}

/// A gossip datagram.
pub(crate) fn gossip(data: &[u8]) {
    frames::<Gossip>(data);
}

/// The packets of a flow: a datagram, and a stream.
pub(crate) fn flow(data: &[u8]) {
    if let Some(packet) = Packet::from_datagram(data) {
        let again = packet.to_datagram(data.len()).unwrap_or_default();
        assert_eq!(Packet::from_datagram(&again), Some(packet));
    }
    let (mut reader, mut written) = (PacketReader::default(), Vec::new());
    for chunk in data.chunks(7) {
        reader.push(chunk);
        while let Some(packet) = reader.pop() {
            written.extend(sized_packet(&packet).unwrap_or_default());
        }
    }
    assert!(data.starts_with(&written), "a packet has changed");
}

/// How many other proxies `p2` accepts in [`membership`].
const OTHERS_MAX: usize = 4;

/// A sequence of gossip datagrams from `p1` to the proxy `p2`, which knows `p3`. A rejected datagram
/// changes nothing, and the output stays within its bounds.
pub(crate) fn membership(mut data: &[u8]) {
    let profile = |name: &str| {
        Some(Profile {
            name: name.parse().ok()?,
            epoch: 5,
            revision: 0,
            group: "blue".parse().ok()?,
            generation: Generation(3),
            addresses: Vec::new(),
            peer_addresses: Vec::new(),
            draining: false,
            ext: Vec::new(),
        })
    };
    let settings = Settings {
        members_max: OTHERS_MAX + 1,
        ..Settings::default()
    };
    let (Some(own), Some(from), Some(third)) = (profile("p2"), profile("p1"), profile("p3")) else {
        return;
    };
    let Ok(mut membership) = Membership::new(own, 1, settings) else {
        return;
    };
    let from = from.name;
    let mut now = Time::ZERO;
    membership.connected(now, third);
    while let Some((header, rest)) = data.split_first_chunk::<FRAME_HEADER_BYTES>() {
        drain_output(&mut membership, now);
        let [a, b, c, d, ..] = *header;
        let body_bytes = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let end = FRAME_HEADER_BYTES.saturating_add(body_bytes.min(rest.len()));
        let (datagram, rest) = data.split_at_checked(end).unwrap_or((data, &[]));
        let before = format!("{membership:?}");
        if membership.receive(now, &from, datagram).is_err() {
            let after = format!("{membership:?}");
            assert_eq!(before, after, "a rejected datagram changed the state");
        }
        assert!(
            membership.members().count() <= OTHERS_MAX,
            "more members than the limit"
        );
        now = now + Duration::from_millis(300);
        data = rest;
    }
    for _ in 0..10 {
        drain_output(&mut membership, now);
        now = now + Duration::from_millis(900);
    }
}

fn drain_output(membership: &mut Membership, now: Time) {
    let mut count = 0;
    while let Some(output) = membership.poll(now) {
        count += 1;
        assert!(count <= 200, "the output does not end");
        if let Output::Send { to, datagram } = output {
            assert!(datagram.len() <= GOSSIP_BYTES_MAX, "a datagram is too long");
            let read = Gossip::from_datagram(&datagram);
            let own = membership.own();
            assert!(
                matches!(read, Ok(Some(gossip)) if gossip.message.to.name == to
                    && gossip.message.from.name == own.name),
                "a datagram cannot be decoded"
            );
        }
    }
    assert_eq!(membership.faults(), 0, "foca reported an error");
}

/// All text forms: a parsed value is formatted as a text that parses to the same value.
pub(crate) fn text(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    round_trip::<Cluster>(text);
    round_trip::<NodeName>(text);
    round_trip::<Group>(text);
    round_trip::<UserGroup>(text);
    round_trip::<ServiceName>(text);
    round_trip::<TokenName>(text);
    round_trip::<AgentRef>(text);
    round_trip::<Generation>(text);
    round_trip::<Target>(text);
    round_trip::<DialTarget>(text);
    round_trip::<TargetRange>(text);
    round_trip::<HostName>(text);
    round_trip::<UnixPath>(text);
    round_trip::<AllowRule>(text);
    round_trip::<Principal>(text);
    round_trip::<PrincipalPattern>(text);
    round_trip::<AgentPattern>(text);
    round_trip::<TargetPattern>(text);
    round_trip::<Reason>(text);
    round_trip::<TraceContext>(text);
    round_trip::<Flag>(text);
    round_trip::<HeaderMatch>(text);
    round_trip::<PathPrefix>(text);
    if let Ok(name) = text.parse::<ServiceName>() {
        for plain in name.without_port() {
            assert!(plain.as_str().len() < text.len(), "{text:?}");
        }
    }
    let (host, port) = split_port(text);
    assert_eq!(port.is_none(), host == text, "{text:?}");
    if let Ok(actor) = Actor::from_list(text) {
        assert!(text.starts_with(&actor.to_string()), "{text:?}");
        assert_eq!(Actor::from_list(&actor.to_list()), Ok(actor));
    }
    if let Ok(address) = text.parse::<ProxyAddress>() {
        assert_eq!(address.to_string().parse().ok(), Some(address), "{text:?}");
    }
    for name in [FLAG_HEADER, "baggage", "tracestate"] {
        let found = flags(&[(name, data)]);
        assert!(found.iter().all(|flag| !flag.contains(&b',')));
    }
    let decode = |bytes: &[u8]| Tunnel::decode("example.com", bytes, 1).ok();
    if let Some(tunnel) = decode(data) {
        assert_eq!(decode(tunnel.encode().as_bytes()), Some(tunnel));
    }
    if let Ok(target) = Target::default_port(text, 443) {
        round_trip::<Target>(&target.to_string());
    }
    if let Ok(range) = text.parse::<TargetRange>() {
        let last = range.at(u16::MAX);
        assert_eq!(last.to_string().parse().ok(), Some(last), "{text:?}");
    }
}

/// An allow rule and, after a newline, a target to check against it.
pub(crate) fn allow(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    let (rule, target) = text.split_once('\n').unwrap_or((text, "db.svc.local:5432"));
    round_trip::<AllowRule>(rule);
    let (Ok(rule), Ok(target)) = (rule.parse::<AllowRule>(), target.parse::<Target>()) else {
        return;
    };
    let list = AllowList(vec![rule]);
    match target {
        Target::Address(address) => {
            let mapped = match address.ip() {
                IpAddr::V4(ip) => IpAddr::V6(ip.to_ipv6_mapped()),
                ip @ IpAddr::V6(_) => ip,
            };
            let mapped = SocketAddr::new(mapped, address.port());
            assert_eq!(
                list.permits_address(address),
                list.permits_address(mapped),
                "an IPv4 address and its mapped form differ"
            );
        }
        Target::Host { host, port } => {
            let link_local = SocketAddr::from(([169, 254, 169, 254], port));
            assert!(
                list.permits_address(link_local)
                    || !list.permits_resolved(IpProtocol::Tcp, &host, link_local),
                "a name must not permit the metadata service"
            );
        }
        Target::Unix(path) => {
            let own: AllowList = format!("unix:{path}")
                .parse::<AllowRule>()
                .into_iter()
                .collect();
            assert!(own.permits_unix(&path), "the rule of a path must permit it");
        }
        Target::Service(_) => {}
    }
}

/// Decodes frames as a stream's reader does, until one is incomplete or invalid. Returns the valid ones.
fn frames<F: Frame + PartialEq + Debug>(mut data: &[u8]) -> Vec<F> {
    let mut decoded = Vec::new();
    while let Some((header, rest)) = data.split_first_chunk::<FRAME_HEADER_BYTES>() {
        let Ok(header) = FrameHeader::decode(*header, F::BODY_BYTES_MAX) else {
            break;
        };
        let Ok(body_bytes) = usize::try_from(header.body_bytes) else {
            break;
        };
        let Some((body, rest)) = rest.split_at_checked(body_bytes) else {
            // A reader would wait for more data. Decoding the incomplete body must not panic either.
            let cut = FrameHeader {
                body_bytes: u32::try_from(rest.len()).unwrap_or(u32::MAX),
                ..header
            };
            let _ = F::decode(cut, rest);
            break;
        };
        match F::decode(header, body) {
            Ok(Some(frame)) => {
                assert_reencodes(&frame);
                decoded.push(frame);
            }
            Ok(None) => assert!(header.optional, "only an optional frame is skipped"),
            Err(_) => break,
        }
        data = rest;
    }
    decoded
}

/// Asserts that a decoded frame can be encoded, and decodes to the same frame.
fn assert_reencodes<F: Frame + PartialEq + Debug>(frame: &F) {
    let mut bytes = Vec::new();
    let encoded = frame.encode(&mut bytes);
    assert_eq!(encoded, Ok(()), "a decoded frame must be encodable");
    let decoded = bytes.split_first_chunk().and_then(|(header, body)| {
        let header = FrameHeader::decode(*header, F::BODY_BYTES_MAX).ok()?;
        F::decode(header, body).ok()?
    });
    assert_eq!(
        decoded.as_ref(),
        Some(frame),
        "a frame changed in the round trip"
    );
}

/// Applies each frame for two owners in turn, in any order of frames.
fn apply_routes(mut data: &[u8]) {
    let limits = Limits {
        rows_per_owner_max: 6,
        rows_max: 8,
        ..Limits::default()
    };
    let rows_max = limits.rows_max;
    let mut copies = PeerRoutes::new(limits);
    let owners = ["p1", "p2"].map(|name| name.parse::<NodeName>().ok());
    for owner in owners.iter().flatten().cycle() {
        let Some((header, rest)) = data.split_first_chunk::<FRAME_HEADER_BYTES>() else {
            break;
        };
        let Ok(header) = FrameHeader::decode(*header, RoutesFrame::BODY_BYTES_MAX) else {
            break;
        };
        let Ok(body_bytes) = usize::try_from(header.body_bytes) else {
            break;
        };
        let Some((body, rest)) = rest.split_at_checked(body_bytes) else {
            break;
        };
        data = rest;
        let Ok(frame) = RoutesFrame::decode(header, body) else {
            break;
        };
        let Some(frame) = frame else { continue };
        let before = copies.len();
        let result = copies.apply(owner, frame.clone());
        if let (Err(_), RoutesFrame::Delta(_)) = (&result, &frame) {
            assert_eq!(copies.len(), before, "a rejected delta changed rows");
        }
        if let Ok(Some(applied)) = &result {
            let have = copies.have(owner).map(|have| have.sequence);
            assert_eq!(
                have,
                Some(applied.sequence),
                "an incomplete copy was acknowledged"
            );
        }
        let of_owners: usize = copies.owners().map(|(_, rows, _)| rows).sum();
        assert_eq!(copies.len(), of_owners, "rows without an owner");
        let found: usize = copies
            .agents(None, usize::MAX)
            .map(|agent| copies.instances(agent).count())
            .sum();
        assert_eq!(copies.len(), found, "rows missing from the lookup by agent");
        assert!(copies.len() <= rows_max, "more rows than the limit");
    }
    for owner in owners.iter().flatten() {
        copies.forget(owner);
    }
    assert!(copies.is_empty(), "rows remain after their owners");
    assert_eq!(copies.agents_len(), 0, "agents remain after their rows");
}

fn round_trip<T: FromStr<Err: Display> + Display + PartialEq + Debug>(text: &str) {
    match text.parse::<T>() {
        Ok(value) => assert_eq!(value.to_string().parse().ok(), Some(value), "{text:?}"),
        Err(error) => {
            let error = error.to_string();
            assert!(
                !error.chars().any(char::is_control),
                "an error repeats control characters unescaped: {error:?}"
            );
            assert!(
                error.chars().count() <= 700,
                "an error is too long: {error:?}"
            );
        }
    }
}
