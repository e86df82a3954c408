//! Streams on a bad network, and their reuse for HTTP requests.

mod pool;
mod traffic;
