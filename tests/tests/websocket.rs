//! QUIC over WebSocket: with real firewalls, HTTP proxies and load balancers, which need root, and in the simulator.

mod balancers;
mod firewall;
mod http_proxy;
mod inspection;
mod listener;
mod ports;
pub(crate) mod simulated;
pub(crate) mod support;
mod unauthenticated;
