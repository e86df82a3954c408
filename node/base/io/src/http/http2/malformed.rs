//! Finds the requests that h2 rejects as malformed.
//!
//! Its API does not report them. Gaps between stream ids do not either: clients may skip ids, and a last request leaves
//! no gap. h2 only emits a debug event while its connection is polled. The subscriber of the log passes that event to
//! [`record`], and [`watch`] takes it from the thread after each poll. Under another subscriber, nothing is found.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::io::Write as _;
use std::pin::Pin;

use tracing::field::Field;
use tracing::{Event, Level, Metadata};

use mesh_proto::labels;

/// How h2's messages begin. The first match applies.
const MESSAGES: [(&str, Malformed); 4] = [
    (
        "connection error PROTOCOL_ERROR -- failed HPACK decoding",
        Malformed::Undecodable,
    ),
    ("malformed headers: malformed path", Malformed::Url),
    ("malformed headers: ", Malformed::Other),
    ("stream error ", Malformed::Other),
];

/// The part of a message that is compared, in bytes. No message may be logged, because it can have a query, and
/// therefore secrets.
const PREFIX_BYTES: usize = MESSAGES[0].0.len();

thread_local! {
    /// The resets of the current poll, indexed by [`Malformed`].
    static RESETS: Cell<[u32; Malformed::ALL.len()]> = const { Cell::new([0; _]) };
}

labels! {
    /// The part of a request that h2 has rejected.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Malformed {
        /// The path or the query.
        Url = "url",
        /// Any other header, the size of the head, or the framing of the body.
        Other = "other",
        /// A header that h2 cannot represent, such as a URL that is not UTF-8. h2 takes it for an error of the header
        /// compression, and closes the connection with all its requests.
        Undecodable = "undecodable",
    }
    pub const ALL;
}

/// Runs `connection`, and calls `report` for each of its resets. It must poll no other HTTP/2 connection.
pub fn watch<F: Future + Unpin>(
    mut connection: F,
    report: impl Fn(Malformed),
) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        // Connections that are not watched, such as those to targets, leave their resets here.
        RESETS.take();
        let polled = Pin::new(&mut connection).poll(cx);
        for (part, count) in Malformed::ALL.into_iter().zip(RESETS.take()) {
            (0..count).for_each(|_| report(part));
        }
        polled
    })
}

/// Whether [`record`] needs the events of a callsite. Those for each frame have a further field, and stay disabled.
pub fn is_needed(callsite: &Metadata<'_>) -> bool {
    *callsite.level() == Level::DEBUG
        && callsite.is_event()
        && callsite.target().starts_with("h2::")
        && callsite.fields().len() == 1
}

/// Records the reset that `event` reports, if any.
pub fn record(event: &Event<'_>) {
    let mut prefix = [0_u8; PREFIX_BYTES];
    event.record(&mut |_: &Field, message: &dyn fmt::Debug| {
        // Fails when the buffer is full.
        let _ = write!(prefix.as_mut_slice(), "{message:?}");
    });
    let found = MESSAGES
        .iter()
        .find(|(start, _)| prefix.starts_with(start.as_bytes()));
    if let Some(&(_, part)) = found {
        let mut resets = RESETS.get();
        resets[part as usize] = resets[part as usize].saturating_add(1);
        RESETS.set(resets);
    }
}
