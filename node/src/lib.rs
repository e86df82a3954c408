//! A mesh of reverse tunnels over QUIC: the binary `mesh`, and all items of [`mesh_tunnel`].
//!
//! To embed a proxy or an agent, depend on [`mesh_tunnel`], which does not compile the command line.

#![allow(deprecated, reason = "the paths are released")]

#[doc(hidden)]
pub use mesh_cli::checks as doctor;
pub use mesh_tunnel::*;

#[doc(hidden)]
pub mod cli {
    #[deprecated(since = "0.2.0", note = "renamed to `status`")]
    pub use mesh_cli::status as inspect;
    pub use mesh_cli::{
        Cli, CliError, agents, as_typed, certs, client, completions, config, debug, demo, doctor,
        drain, explain, forward, log, manual, parse, parse_with_version, print_error, run,
        services, status, streams, tunnel,
    };
}

#[doc(hidden)]
pub mod forward {
    pub use mesh_io::forward::{ForwardError, socket, sockets, stream, tunnels};
}
