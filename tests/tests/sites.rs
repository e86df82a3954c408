//! Services published by host name: the `sites` ingress, several agents behind one name, and `mesh share`.

mod access;
mod acme;
mod addresses;
mod applications;
mod balance;
mod bandwidth;
mod browsers;
mod connections;
mod edge;
mod final_end;
mod forwarded;
mod grpc;
mod headers;
mod health;
mod idle;
mod ingress_reloads;
mod login;
mod many_ingresses;
mod monitoring;
mod names;
mod reloads;
mod shards;
mod share;
pub(crate) mod support;
mod targets;
mod tokens;
mod webdav;
