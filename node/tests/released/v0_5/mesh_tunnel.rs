//! The crate `mesh_tunnel`, which version 0.5.0 added. `node` re-exports its items, and the other modules pin them there.

exports!(mesh_tunnel: admin, admin_api, agent, app, certs, clock, config, hooks, log, metrics, net, proto, proxy, quic, random, report, store, trust, user);
same_types!(mesh_tunnel = node: Agent, Connector, ConnectorError, ConnectorStream, Proxy);
same_types!(mesh_tunnel::certs = certs: Authority);
same_types!(mesh_tunnel::proto = mesh_proto: Target);
