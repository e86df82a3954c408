//! A mesh of proxies: a user reaches every agent through any of them.

mod addresses;
mod deny_lists;
mod drain;
mod epochs;
mod follow;
mod joining;
mod membership;
mod outages;
mod program;
mod routes;
mod seeds;
mod silence;
mod slow_readers;
mod support;
mod versions;
