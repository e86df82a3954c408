//! Streams and back-pressure: limits of a stream's buffers, ends of streams, refusals of dials, and cleanup.

mod abandoned;
mod answered;
mod cut;
mod drain;
mod duplex;
mod early;
mod limits;
mod pool;
mod pressure;
mod refusals;
mod shards;
mod support;
