//! Streams of users that continue on another path.
//!
//! | file | subject |
//! |---|---|
//! | `paths` | restarts, deaths and partitions; half-closed and stalled streams; two processes of an agent |
//! | `first_bytes` | failures in the first round trip of a client that sends first |
//! | `clusters` | restarts on a path to another cluster |
//! | `ends` | timeouts, exits, and the limit of detached streams |
//! | `access` | kicks, the deny list, grants and `agent.allow` |
//! | `support`, `sockets` | a fleet with a user; the two sockets of a stream |

mod access;
mod clusters;
mod ends;
mod first_bytes;
mod paths;
mod sockets;
mod support;
