//! `mesh services`: lists the services of agents.

use clap::Args;
use mesh_api::admin_api::{CheckedServices, ServiceSummary, ServicesQuery};

use super::show::{OutputArgs, show};
use crate::client::admin::{AdminArgs, with_query};
use crate::terminal::error::CliError;
use crate::terminal::table::{Tone, or_dash, toned_table};

/// The maximum number of agent names in a row.
const NAMED_MAX: usize = 8;

/// Arguments of `mesh services`.
#[derive(Debug, Args)]
pub(crate) struct ServicesArgs {
    /// Only services with this name.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Only services of agents whose names match; a star matches any text, as in 'db-*'.
    #[arg(long, value_name = "NAME")]
    agent: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// `mesh services`
///
/// # Errors
/// If the node does not answer, or is an agent.
pub(crate) fn run(args: &ServicesArgs) -> Result<(), CliError> {
    let query = ServicesQuery {
        name: args.name.clone(),
        agent: args.agent.clone(),
    };
    let path = with_query("/api/v1/services", &query);
    show(&args.admin, &args.output, &path, text)
}

fn text(services: &CheckedServices) -> String {
    if services.services.is_empty() {
        return "no agent at this proxy offers such a service\n".to_owned();
    }
    let rows = services.services.iter().map(|offer| {
        let mut failing = services.failing.iter();
        let failing = failing.find(|it| it.name == offer.name && it.protocol == offer.protocol);
        let row = [
            offer.name.clone(),
            offer.protocol.clone(),
            offer.count.to_string(),
            agent_names(offer),
            or_dash(failing.map(agent_names)),
        ];
        (failing.map_or(Tone::Plain, |_| Tone::Bad), row)
    });
    toned_table(["SERVICE", "PROTOCOL", "COUNT", "AGENTS", "FAILING"], rows)
}

fn agent_names(offer: &ServiceSummary) -> String {
    let named = &offer.agents[..offer.agents.len().min(NAMED_MAX)];
    match offer.count.saturating_sub(named.len()) {
        0 => named.join(","),
        more => format!("{} and {more} more", named.join(",")),
    }
}
