//! Services published by host name: the `sites` ingress, several agents behind one name, and `node share`.

mod access;
mod applications;
mod balance;
mod browsers;
mod connections;
mod edge;
mod forwarded;
mod grpc;
mod names;
mod share;
mod support;
