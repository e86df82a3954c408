//! The option `--socks` of `mesh forward`.

use clap::Args;
use mesh_io::net::SystemNetwork;
use mesh_proto::name::Cluster;
use mesh_user::forward::Forwarder;
use mesh_user::forward::socks::SocksSpec;
use mesh_user::spec::Local;
use serde_json::json;

use super::output::Printer;
use crate::terminal::error::CliError;

#[derive(Debug, Args)]
pub(super) struct SocksArgs {
    /// A local SOCKS5 and HTTP proxy for all targets of AGENT; may be repeated. Without AGENT, the client's user
    /// name or a host such as a1.example.com selects the agent.
    #[arg(long, value_name = "[BIND:]PORT[:AGENT]", conflicts_with = "stdio")]
    socks: Vec<SocksSpec>,
    /// A connected cluster whose agents the host names of --socks select, besides your own; may be repeated.
    #[arg(
        long,
        value_name = "CLUSTER",
        requires = "socks",
        value_delimiter = ','
    )]
    socks_cluster: Vec<Cluster>,
}

impl SocksArgs {
    /// Opens the ports, warns of those that other hosts can reach, and returns their addresses.
    pub(super) fn listen(
        &self,
        forwarder: &mut Forwarder,
        printer: &Printer,
    ) -> Result<Vec<Local>, CliError> {
        let listen = |spec| {
            let local = forwarder
                .add_socks(&SystemNetwork, spec, &self.socks_cluster)
                .map_err(|error| CliError::Failed(error.to_string()))?;
            if local.is_exposed() {
                printer.exposed(&local, &local);
            }
            Ok(local)
        };
        self.socks.iter().map(listen).collect()
    }

    /// Reports the ports, whose addresses [`Self::listen`] has returned.
    pub(super) fn ready(&self, addresses: &[Local], printer: &Printer) {
        for (spec, local) in self.socks.iter().zip(addresses) {
            let agent = spec.agent.as_ref().map(|agent| agent.as_str());
            let text = format!(
                "ready: {local} is a SOCKS5 and HTTP proxy for {}",
                agent.unwrap_or("all agents")
            );
            let object = json!({"event": "ready", "local": local.to_string(), "agent": agent, "socks": true});
            printer.line(false, text, &object);
        }
    }
}
