//! A mesh of reverse tunnels over QUIC: the binary `mesh`, and all items of [`mesh_tunnel`].
//!
//! To embed a proxy or an agent, depend on [`mesh_tunnel`], which does not compile the command line.

pub use mesh_tunnel::*;
