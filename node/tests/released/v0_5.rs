//! The public items that version 0.5.0 added.

#[rustfmt::skip]
mod mesh_tunnel;
#[rustfmt::skip]
mod node;
