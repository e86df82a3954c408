//! Measures the allocations of decoders for hostile input: they must be in proportion to its size.

use mesh_proto::wire::denials::DenialFrame;
use mesh_proto::wire::{
    AgentFrame, Answer, CONTROL_BYTES_MAX, EXT_ENTRIES_MAX, Ext, FRAME_HEADER_BYTES, Frame,
    FrameHeader, Gossip, Open, Protocol, ProxyFrame, ROUTES_ROWS_MAX, RoutesFrame,
    RoutesReaderFrame, RoutesRows, Row, SERVICES_MAX, Service, Services, WireError,
};

/// The maximum allocation for an error and its text, in bytes.
const ERROR_BYTES_MAX: u64 = 4 * 1024;

/// Decodes a body as each of these types, and returns the maximum number of bytes allocated at a time.
fn held_bytes<F: Frame>(kinds: &[u16], body: &[u8]) -> u64 {
    let body_bytes = u32::try_from(body.len()).unwrap();
    let most = kinds.iter().map(|&kind| {
        let header = FrameHeader {
            kind,
            optional: false,
            body_bytes,
        };
        let count = allocation_counter::measure(|| {
            assert!(
                F::decode(header, body).is_err(),
                "type {kind:#06x} accepted {body:02x?}"
            );
        });
        count.bytes_max
    });
    most.max().unwrap()
}

fn all(body: &[u8]) -> u64 {
    [
        held_bytes::<Open>(&[1, 2, 3, 4, 5], body),
        held_bytes::<Answer>(&[0x0101, 0x0102], body),
        held_bytes::<AgentFrame>(&[0x0201, 0x0202, 0x0203, 0x0204], body),
        held_bytes::<ProxyFrame>(&[0x0301, 0x0302, 0x0303], body),
        held_bytes::<RoutesFrame>(&[0x0501, 0x0502, 0x0503], body),
        held_bytes::<RoutesReaderFrame>(&[0x0581], body),
        held_bytes::<Gossip>(&[0x0501], body),
    ]
    .into_iter()
    .max()
    .unwrap()
}

/// Encodes a length as a varint of nine bytes.
fn length_varint(length: u64) -> [u8; 9] {
    let mut bytes = [253; 9];
    bytes[1..].copy_from_slice(&length.to_le_bytes());
    bytes
}

#[test]
fn thirteen_bytes_that_claim_tebibytes() {
    // A decoder without limits would allocate the announced 8 TiB, and abort the process.
    for length in [8 << 40, u64::MAX, 1 << 32, 2 << 20, 256 << 10] {
        let mut message = [0; 13];
        message[..9].copy_from_slice(&length_varint(length));
        let held = all(&message);
        assert!(
            held <= ERROR_BYTES_MAX,
            "{length} announced, {held} bytes held"
        );
        // The same length one level below: for the bytes of an entry, or the name of a service.
        let mut message = [1; 13];
        message[2..11].copy_from_slice(&length_varint(length));
        let held = all(&message);
        assert!(
            held <= ERROR_BYTES_MAX,
            "{length} announced, {held} bytes held"
        );
    }
}

#[test]
fn each_length_in_an_exchange_of_denials_is_checked() {
    for (kind, before) in [(0x0a01, 2), (0x0a02, 0), (0x0a02, 2), (0x0a03, 0)] {
        for length in [8 << 40, 256 << 10] {
            let body = [&vec![0; before][..], &length_varint(length)].concat();
            assert!(held_bytes::<DenialFrame>(&[kind], &body) <= ERROR_BYTES_MAX);
        }
    }
}

#[test]
fn a_header_is_refused_before_its_body_is_read() {
    let bytes = FrameHeader {
        kind: 2,
        optional: true,
        body_bytes: u32::MAX,
    }
    .encode();
    let count = allocation_counter::measure(|| {
        let error = FrameHeader::decode(bytes, Open::BODY_BYTES_MAX).unwrap_err();
        assert!(matches!(error, WireError::TooLarge { .. }));
    });
    assert_eq!(count.bytes_total, 0);
}

#[test]
fn allocations_are_bounded_by_a_multiple_of_the_body() {
    let ext: Ext = vec![(0, Vec::new()); EXT_ENTRIES_MAX];
    let services = (0..SERVICES_MAX)
        .map(|n| Service {
            name: format!("s{n}").parse().unwrap(),
            protocol: Protocol::Tcp,
            ext: ext.clone(),
        })
        .collect();
    let mut bytes = Vec::new();
    AgentFrame::Services(Services { services, ext })
        .encode(&mut bytes)
        .unwrap();
    let (header, body) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
    let header = FrameHeader::decode(*header, CONTROL_BYTES_MAX).unwrap();
    let count = allocation_counter::measure(|| {
        assert!(AgentFrame::decode(header, body).is_ok());
    });
    let held_bytes_max = 32 * body.len() as u64;
    assert!(
        count.bytes_max <= held_bytes_max,
        "{} of {held_bytes_max} bytes held",
        count.bytes_max
    );
}

#[test]
fn gossip_that_announces_tebibytes() {
    // The fields before the updates are valid.
    let mut start = vec![2, b'p', b'1', 1, 0, 1, b'g', 3, 0, 0, 0, 0];
    start.extend([0, 2, b'p', b'2', 1, 0, 9, 0, 0, 0]);
    let mut empty = start.clone();
    empty.extend([0, 0, 0]);
    let header = |body: &[u8]| FrameHeader {
        kind: 0x0501,
        optional: false,
        body_bytes: u32::try_from(body.len()).unwrap(),
    };
    assert!(Gossip::decode(header(&empty), &empty).is_ok());
    for length in [8 << 40, u64::MAX, 129, 1024] {
        let mut body = start.clone();
        body.extend(length_varint(length));
        body.resize(Gossip::BODY_BYTES_MAX, 0);
        let held = held_bytes::<Gossip>(&[0x0501], &body);
        assert!(held <= ERROR_BYTES_MAX, "{length} announced, {held} held");
    }
    let long = vec![0; Gossip::BODY_BYTES_MAX + 1];
    let error = Gossip::decode(header(&long), &long).unwrap_err();
    assert!(matches!(error, WireError::TooLarge { .. }));
}

#[test]
fn an_endless_list_is_rejected_at_its_limit() {
    // All entries are valid. Only the announced number of them is wrong.
    let mut body = vec![0; CONTROL_BYTES_MAX];
    body[..9].copy_from_slice(&length_varint(u64::MAX));
    let header = FrameHeader {
        kind: 0x0202,
        optional: false,
        body_bytes: u32::try_from(body.len()).unwrap(),
    };
    let count = allocation_counter::measure(|| {
        let error = AgentFrame::decode(header, &body).unwrap_err().to_string();
        assert!(error.contains("at most 1024 are allowed"), "{error}");
    });
    assert!(
        count.bytes_max <= ERROR_BYTES_MAX,
        "{} bytes held",
        count.bytes_max
    );
}

#[test]
fn allocations_for_rows_are_bounded() {
    let rows = |count: usize| {
        let row = |n: usize| Row {
            agent: format!("a{n}").parse().unwrap(),
            instance: [0; 16],
        };
        RoutesFrame::Rows(RoutesRows {
            rows: (0..count).map(row).collect(),
            last: false,
            ext: Ext::new(),
        })
    };
    let mut bytes = Vec::new();
    let error = rows(ROUTES_ROWS_MAX + 1).encode(&mut bytes).unwrap_err();
    assert!(error.to_string().contains("at most 4096"), "{error}");
    rows(ROUTES_ROWS_MAX).encode(&mut bytes).unwrap();
    let (header, body) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
    let header = FrameHeader::decode(*header, CONTROL_BYTES_MAX).unwrap();
    let count = allocation_counter::measure(|| {
        assert!(RoutesFrame::decode(header, body).is_ok());
    });
    let held_bytes_max = 8 * body.len() as u64;
    assert!(
        count.bytes_max <= held_bytes_max,
        "{} of {held_bytes_max} bytes held",
        count.bytes_max
    );
    // With a larger announced count and the same bytes, the frame is rejected before its rows are decoded.
    let mut body = body.to_vec();
    body[..3].copy_from_slice(&[251, 0x01, 0x10]);
    let error = RoutesFrame::decode(header, &body).unwrap_err().to_string();
    assert!(error.contains("it has 4097 rows"), "{error}");
}
