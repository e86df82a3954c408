//! The choice among the agents of a site, limits of bandwidth, and the times of requests.

mod balance;
mod bandwidth;
mod ranking;
mod replicas;
mod timing;
