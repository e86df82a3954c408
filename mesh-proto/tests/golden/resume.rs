//! The frames and tags that begin a resumable stream and its further paths.

use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    Answer, Open, Opened, Refused, Resume, ResumeAnswer, ResumeId, ResumeOffer, ResumeRequest,
    ResumeTicket,
};

use super::{dial, pinned};

const OFFER: ResumeOffer = ResumeOffer {
    timeout_ms: 15_000,
    early_bytes: 258,
    id: None,
};

const RESUME: Resume = Resume {
    instance: [0x11; 16],
    id: ResumeId([0xfe; 16]),
    attempt: 2,
    received: 70_000,
};

/// The target, the agent, the principal, `hops_left`, the deadline and the trace.
const DIAL: &str = "0b 31302e302e302e373a3232 02 6131 0a 757365723a616c696365 00 00 00";

#[test]
fn the_offer_and_its_ticket() {
    let offered = dial("10.0.0.7:22", "user:alice").with_resume_offer(OFFER);
    assert_eq!(offered.resume_offer(), Some(OFFER));
    pinned(
        &Open::Dial(offered),
        &["0000002a 0002", DIAL, "01 03 0a 0000000000003a98 0102"],
    );

    let ticket = ResumeAnswer::Ticket(ResumeTicket {
        id: RESUME.id,
        instance: RESUME.instance,
        timeout_ms: 600_000,
        id_prefix: None,
    });
    let opened = Opened::default().with_resume_answer(ticket);
    let read = opened.resume_answer(&ResumeRequest::Offer(OFFER));
    assert_eq!(read, Some(ticket));
    pinned(
        &Answer::Opened(opened),
        &[
            "0000002b 0101",
            "01 05 28",
            "fefefefefefefefefefefefefefefefe",
            "11111111111111111111111111111111",
            "00000000000927c0",
        ],
    );
}

#[test]
fn the_request_to_resume_and_its_count() {
    pinned(
        &Open::Resume(Box::new(RESUME), dial("10.0.0.7:22", "user:alice")),
        &[
            "00000044 0008",
            "11111111111111111111111111111111",
            "fefefefefefefefefefefefefefefefe",
            "02 fc70110100",
            DIAL,
            "00",
        ],
    );

    let count = ResumeAnswer::Received(70_000);
    let opened = Opened::default().with_resume_answer(count);
    let read = opened.resume_answer(&ResumeRequest::Resume(RESUME));
    assert_eq!(read, Some(count));
    pinned(
        &Answer::Opened(opened),
        &["0000000b 0101", "01 06 08 0000000000011170"],
    );
}

#[test]
fn refused_attempt() {
    let notice = dial("10.0.0.7:22", "user:alice").with_refused_attempt(258);
    assert_eq!(notice.refused_attempt(), Some(258));
    assert_eq!(notice.ext, [(4, vec![0, 0, 0, 0, 0, 0, 1, 2])]);
}

#[test]
fn an_id_that_the_origin_chooses() {
    let offer = ResumeOffer {
        id: Some(RESUME.id.with_prefix([0x22; 8])),
        ..OFFER
    };
    let request = ResumeRequest::Offer(offer);
    pinned(
        &Open::resumable(request, dial("10.0.0.7:22", "user:alice")),
        &[
            "0000003c 000b",
            DIAL,
            "02 03 0a 0000000000003a98 0102",
            "0e 10 2222222222222222 fefefefefefefefe",
        ],
    );

    let ticket = ResumeAnswer::Ticket(ResumeTicket {
        id: RESUME.id,
        instance: RESUME.instance,
        timeout_ms: 600_000,
        id_prefix: Some([0x22; 8]),
    });
    let opened = Opened::default().with_resume_answer(ticket);
    assert_eq!(opened.resume_answer(&request), Some(ticket));
    assert_eq!(opened.ext[1], (13, vec![0x22; 8]));

    let refused = Refused::new(Reason::BadTarget, "").undelivered();
    assert_eq!(refused.ext, [(6, vec![])]);
}
