//! Fuzzes one end of a resumable stream, and the tags that begin one.

use bytes::Bytes;
use mesh_proto::resume::{Limits, ResumableStream};
use mesh_proto::wire::{Dial, Opened, Resume, ResumeId, ResumeOffer, ResumeRequest};

/// Small, so that short inputs reach them.
const LIMITS: Limits = Limits {
    kept_bytes_max: 64,
    ack_bytes: 16,
};

/// The most bytes of one read from the socket.
const READ_BYTES_MAX: usize = 32;

/// Operations on one end of a resumable stream, whose other end sends any bytes.
///
/// The first byte selects the end and the number of early bytes. Each operation is a letter and an argument; that of
/// `p` is the number of following bytes that arrive on the path.
pub(crate) fn resume(data: &[u8]) {
    let Some((&first, mut data)) = data.split_first() else {
        return;
    };
    let early_bytes = (first / 2) % 32;
    let mut stream = if first & 1 == 0 {
        ResumableStream::origin(vec![0u8; usize::from(early_bytes)].into(), LIMITS)
    } else {
        ResumableStream::agent(early_bytes.into(), LIMITS)
    };
    while let Some((&[operation, argument], rest)) = data.split_first_chunk::<2>() {
        data = rest;
        let before = (stream.acknowledged_count(), stream.received_count());
        if operation == b'p' {
            let (chunk, rest) = data.split_at(data.len().min(argument.into()));
            data = rest;
            let handled = stream.handle_path_bytes(Bytes::copy_from_slice(chunk));
            if handled.is_err() {
                return;
            }
        } else {
            operate(&mut stream, operation, argument);
        }
        assert!(
            stream.held_bytes() <= 2 * LIMITS.kept_bytes_max + READ_BYTES_MAX,
            "more bytes than the limits"
        );
        assert!(
            stream.acknowledged_count() <= stream.read_bytes() + 1,
            "bytes that were never read are acknowledged"
        );
        assert!(
            before.0 <= stream.acknowledged_count() && before.1 <= stream.received_count(),
            "a count has decreased"
        );
    }
}

/// Performs an operation of the stream's owner, unless the stream does not permit it now.
fn operate(stream: &mut ResumableStream, operation: u8, argument: u8) {
    let bytes = usize::from(argument);
    match operation {
        b'r' if stream.wants_socket_bytes() => {
            stream.handle_socket_bytes(vec![0u8; bytes.min(READ_BYTES_MAX)].into());
        }
        b'e' if stream.wants_socket_bytes() => stream.handle_socket_end(),
        b'f' => stream.handle_read_failure(),
        b'g' => stream.handle_write_failure(),
        b'w' if stream.should_deliver_end() => stream.handle_end_delivered(),
        b'w' => {
            let waiting: usize = stream.deliverable().map(Bytes::len).sum();
            stream.handle_delivered(bytes.min(waiting));
        }
        b'n' => {
            let before = format!("{stream:?}");
            if stream.handle_new_path(argument.into()).is_err() {
                let after = format!("{stream:?}");
                assert_eq!(before, after, "a rejected path changed the state");
            }
        }
        b'l' => stream.limit_in_flight((bytes > 0).then_some(bytes)),
        b'm' => stream.request_move(),
        b't' => stream.handle_tick(),
        b's' => drop(stream.poll_transmit()),
        _ => {}
    }
}

/// Asserts that the offer of a dial is unchanged when a proxy passes it on.
pub(super) fn assert_offer_round_trips(dial: Dial) {
    if let Some(offer) = dial.resume_offer() {
        assert_eq!(dial.with_resume_offer(offer).resume_offer(), Some(offer));
    }
}

/// Asserts the same for the ticket and the count of an answer.
pub(super) fn assert_answers_round_trip(opened: &Opened) {
    let offer = ResumeRequest::Offer(ResumeOffer {
        timeout_ms: 1,
        early_bytes: 0,
        id: None,
    });
    let resume = ResumeRequest::Resume(Resume {
        instance: [0; 16],
        id: ResumeId([0; 16]),
        attempt: 1,
        received: 0,
    });
    for request in [offer, resume] {
        if let Some(answer) = opened.resume_answer(&request) {
            let passed = Opened::default().with_resume_answer(answer);
            assert_eq!(passed.resume_answer(&request), Some(answer));
        }
    }
}
