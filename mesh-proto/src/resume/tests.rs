//! Single rules. `tests/resume_model.rs` runs both ends together.

use super::*;

const LIMITS: Limits = Limits {
    kept_bytes_max: 16,
    ack_bytes: 4,
};

fn frames(records: &[Record]) -> Bytes {
    let mut bytes = Vec::new();
    for record in records {
        record.encode_head(&mut bytes);
        if let Record::Data(payload) = record {
            bytes.extend(payload);
        }
    }
    bytes.into()
}

fn data(text: &'static str) -> Record {
    Record::Data(text.into())
}

fn transmitted(stream: &mut ResumableStream) -> Vec<u8> {
    std::iter::from_fn(|| stream.poll_transmit())
        .flatten()
        .flatten()
        .collect()
}

/// An agent that has sent five bytes, of which two are acknowledged.
fn sender() -> ResumableStream {
    let mut stream = ResumableStream::agent(0, LIMITS);
    stream.handle_socket_bytes("hello".into());
    assert_eq!(transmitted(&mut stream), frames(&[data("hello")]));
    stream.handle_path_bytes(frames(&[Record::Ack(2)])).unwrap();
    stream
}

#[test]
fn counts_are_checked_against_what_was_sent() {
    for count in [0, 1, 6, u64::MAX] {
        let expected = Err(Violation::Count {
            count,
            least: 2,
            most: 5,
        });
        let ack = frames(&[Record::Ack(count)]);
        assert_eq!(sender().handle_path_bytes(ack), expected);
        let mut stream = sender();
        assert_eq!(stream.handle_new_path(count), expected);
        stream.handle_new_path(3).unwrap();
        let again = frames(&[Record::Ack(0), data("lo")]);
        assert_eq!(transmitted(&mut stream), again);
    }
}

#[test]
fn an_end_that_breaks_the_rules_is_noticed() {
    for (records, expected) in [
        (vec![Record::End, data("x")], Violation::AfterEnd),
        (vec![Record::End, Record::End], Violation::AfterEnd),
        (vec![data("123456789"); 2], Violation::TooManyBytes(16)),
    ] {
        assert_eq!(sender().handle_path_bytes(frames(&records)), Err(expected));
    }
    assert_eq!(sender().handle_path_end(), Err(Violation::FinishedEarly));
}

#[test]
fn an_acknowledgement_waits_for_data_a_tick_or_enough_bytes() {
    let mut stream = ResumableStream::agent(0, LIMITS);
    let receive = |stream: &mut ResumableStream, text: &'static str| {
        stream.handle_path_bytes(frames(&[data(text)])).unwrap();
        assert_eq!(transmitted(stream), b"", "before the socket has it");
        stream.handle_delivered(text.len());
        transmitted(stream)
    };
    assert_eq!(receive(&mut stream, "a"), b"");
    assert!(stream.needs_tick());
    stream.handle_tick();
    assert_eq!(transmitted(&mut stream), frames(&[Record::Ack(1)]));
    assert!(!stream.needs_tick() && stream.held_bytes() == 0);

    assert_eq!(receive(&mut stream, "bcde"), frames(&[Record::Ack(5)]));

    assert_eq!(receive(&mut stream, "f"), b"");
    stream.handle_socket_bytes("ok".into());
    let together = frames(&[Record::Ack(6), data("ok")]);
    assert_eq!(transmitted(&mut stream), together);
}

#[test]
fn only_an_acknowledgement_confirms_a_stream() {
    let mut origin = ResumableStream::origin("hi".into(), LIMITS);
    let mut agent = ResumableStream::agent(2, LIMITS);
    agent.handle_path_bytes("hi".into()).unwrap();
    agent.handle_new_path(0).unwrap();
    assert!(!agent.is_confirmed());

    origin.handle_new_path(agent.received_count()).unwrap();
    agent
        .handle_path_bytes(transmitted(&mut origin).into())
        .unwrap();
    assert!(agent.is_confirmed());
    assert_eq!(agent.received_count(), 2);
}

#[test]
fn discarded_early_bytes_arrive_once() {
    let mut origin = ResumableStream::origin(Bytes::new(), LIMITS);
    origin.handle_socket_bytes("hi".into());
    let mut agent = ResumableStream::agent_without_early_bytes(2, LIMITS);
    agent.handle_path_bytes("hi".into()).unwrap();
    assert_eq!(agent.received_count(), 0);

    agent
        .handle_path_bytes(transmitted(&mut origin).into())
        .unwrap();
    assert!(agent.deliverable().eq(["hi"]));
}

#[test]
fn short_memory_lowers_the_limit() {
    for (limit, sent) in [(None, 16), (Some(99), 16), (Some(10), 10), (Some(1), 8)] {
        let mut stream = ResumableStream::agent(0, LIMITS);
        stream.limit_in_flight(limit);
        stream.handle_socket_bytes(vec![0; 20].into());
        assert_eq!(transmitted(&mut stream).len(), 6 + sent, "{limit:?}");
        assert!(!stream.wants_socket_bytes());
    }
}
