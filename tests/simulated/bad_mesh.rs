//! Agents in a mesh with misbehaving proxies: the effect of each fault is bounded, counted and logged in one line, and
//! the agent keeps its connections to the good proxies.
//!
//! | file | subject |
//! |---|---|
//! | `views` | invalid or odd views: names, counts, generations, epochs, times to live |
//! | `proxies` | proxies that send a wrong name, answer late or not at all, or close the connection |
//! | `resolver` | host names with no address or too many, and unreachable addresses |
//! | `balancer` | a load balancer that always leads to the same proxy |
//! | `support` | a mesh with fake proxies, and the metrics and log lines of its agent |

mod balancer;
mod proxies;
mod resolver;
mod support;
mod views;
