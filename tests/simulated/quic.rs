//! Pitfalls of QUIC that measurements have shown, such as a window so large that gaps close the connection. The tests
//! check counts, sizes and virtual time, never real time.
//!
//! | module | subject |
//! |---|---|
//! | [`gaps`] | a burst of losses leaves gaps in a stream, and does not close the connection |
//! | [`stalls`] | above the budget for buffers, the streams that have stalled longest are reset |
//! | [`sharing`] | a small request waits for a bounded number of bytes of a large stream |
//! | [`fast_paths`] | downloads at 1 Gbit/s do not stall other streams, also when the rate collapses |
//! | [`distance`] | one download fills a long path, without a queue for small requests |
//! | [`congestion`] | both controllers get through loss, reordering and tiny queues |
//! | [`links`] | `bbr` fills the links that agents have, keeps their queues short, and shares them |
//! | [`reordering`] | late packets cost little rate, and are not sent again |
//! | [`batches`] | bulk data on an ordinary link is acknowledged and read in batches |
//!
//! Flow control with real sockets is in `tests/loopback/streams`, and the memory of an idle stream in `tests/system/cost`.

mod batches;
mod congestion;
mod distance;
mod fast_paths;
mod gaps;
mod links;
mod reordering;
mod sharing;
mod stalls;
