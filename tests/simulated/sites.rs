//! Sites: the choice among their agents, their limits, and all that depends on timers.

mod balance;
mod bandwidth;
mod entrances;
mod errors;
mod expiry;
mod grpc;
mod hung;
mod idle;
mod monitoring;
mod outages;
mod ranking;
mod replicas;
mod support;
mod timing;
