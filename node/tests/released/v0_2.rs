//! The public items that version 0.2.0 added.

#[rustfmt::skip]
mod certs;
#[rustfmt::skip]
mod mesh_proto;
#[rustfmt::skip]
mod mesh_quic;
#[rustfmt::skip]
mod node;
