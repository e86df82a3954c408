//! Streams of users that continue on another path.
//!
//! | file | subject |
//! |---|---|
//! | `paths` | restarts, deaths and partitions; half-closed and stalled streams; two processes of an agent |
//! | `clusters` | restarts on a path to another cluster |
//! | `ends` | timeouts, exits, and the limit of detached streams |
//! | `access` | kicks, the deny list, grants and `agent.allow` |
//! | `support`, `sockets` | a fleet with a user; the two sockets of a stream |

mod access;
mod clusters;
mod ends;
mod paths;
mod sockets;
mod support;
