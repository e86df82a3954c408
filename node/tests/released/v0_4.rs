//! The public items that version 0.4.0 added.

#[rustfmt::skip]
mod certs;
#[rustfmt::skip]
mod mesh_proto;
#[rustfmt::skip]
mod node;
