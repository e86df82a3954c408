//! Pitfalls of QUIC that measurements have shown: a window so large that gaps close the connection, batches that no
//! socket accepts, and limits that cost memory before they are used. The tests check counts, sizes and virtual time,
//! never real time.
//!
//! | module | subject |
//! |---|---|
//! | [`gaps`] | a burst of losses leaves gaps in a stream, and does not close the connection |
//! | [`packets`] | the largest batches of the largest packets fit into one send; the metric shows the socket buffer |
//! | [`limits`] | few streams are allowed where few are needed; windows have room for all stalled streams |
//! | [`sharing`] | a small request waits for a bounded number of bytes of a large stream |
//! | [`fast_paths`] | downloads at 1 Gbit/s do not stall other streams, also when the rate collapses |
//! | [`distance`] | one download fills a long path, without a queue for small requests |
//! | [`congestion`] | both controllers get through loss, reordering and tiny queues |
//! | [`links`] | `bbr` fills the links that agents have, keeps their queues short, and shares them |
//! | [`reordering`] | late packets cost little rate, and are not sent again |
//!
//! Stalled streams are in `streams/pressure.rs`, the memory of an idle stream is in `cost`.

mod congestion;
mod distance;
mod fast_paths;
mod gaps;
mod limits;
mod links;
mod packets;
mod reordering;
mod sharing;
