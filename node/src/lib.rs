//! A mesh of reverse tunnels over QUIC.
//!
//! An **agent** runs next to services that do not accept connections from outside, and dials out to **proxies**.
//! A **user** reaches those services through a proxy. This crate contains both roles, as a library and as the
//! binary `mesh`. An application embeds a proxy with [`Proxy::start`] and reaches an agent's targets with
//! [`Proxy::dialer`]; see the example in `docs/reference/library.md`.
//!
//! | module | contents |
//! |---|---|
//! | [`app`] | the composition root: `start(settings, parts) -> Bound`, ordered shutdown |
//! | [`config`] | parses files, environment and flags into validated settings |
//! | [`net`] | sockets and name resolution, behind a trait that tests can implement |
//! | [`random`] | the source of randomness |
//! | [`hooks`] | hooks for embedding applications |
//! | [`metrics`] | the metrics of both roles |
//! | [`quic`] | connections and tunnel streams |
//! | [`proxy`] | connections of agents, the router, ingress |
//! | [`agent`] | the pool of connections to proxies, dials of targets |
//! | [`trust`] | the trusted clusters |
//! | [`user`] | a user's connection to a proxy; local ports that forward to targets |
//! | [`admin`] | health, metrics and the admin API |
//! | [`admin_api`] | the types of the admin API |
//! | [`report`] | the same types with the fields of the first release |
//! | [`store`] | stores for tunnel resources |

mod exports;

pub use agent::Agent;
pub use exports::{
    admin, admin_api, agent, app, clock, config, hooks, log, metrics, net, proxy, quic, store,
    trust, user,
};
#[doc(hidden)]
pub use exports::{cli, forward};
#[doc(hidden)]
pub use mesh_cli::checks as doctor;
pub use mesh_proxy::released_reports as report;
pub use mesh_quic::random;
pub use proxy::Proxy;
