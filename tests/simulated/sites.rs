//! The choice among the agents of a site, and limits of bandwidth.

mod balance;
mod bandwidth;
