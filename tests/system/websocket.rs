//! QUIC over WebSocket: with real firewalls, HTTP proxies and load balancers.

mod balancers;
mod firewall;
mod http_proxy;
mod inspection;
mod listener;
mod ports;
pub(crate) mod support;
mod unauthenticated;
