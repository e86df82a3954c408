//! `mesh certs retry`: makes a proxy retry its failed ACME orders now.

use clap::Args;
use http::Method;
use mesh_api::admin_api::{AcmeOrder, AcmeOrderState, AcmeRetry, AcmeRetryRequest};

use crate::client::admin::{self, AdminArgs, json};
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct RetryArgs {
    /// The names of the sites; by default, all whose certificate the proxy lacks or could not renew.
    #[arg(value_name = "SITE", value_delimiter = ',')]
    sites: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn run(args: &RetryArgs) -> Result<(), CliError> {
    let request = AcmeRetryRequest {
        sites: args.sites.clone(),
    };
    let AcmeRetry { proxy, orders } = admin::with_client(&args.admin, async |client| {
        Ok(client
            .call(Method::POST, "/api/v1/acme/retry", json(&request))
            .await?)
    })?;
    if orders.is_empty() {
        return print(&format!("{proxy} has no failed ACME order\n"));
    }
    let mut errors = Vec::new();
    for AcmeOrder { site, state } in orders {
        match state {
            AcmeOrderState::Valid => print(&format!("{proxy} has a current certificate for {site}\n"))?,
            AcmeOrderState::Pending => errors.push(format!(
                "the order for {site} at {proxy} has no result yet, and continues: `{PROGRAM} status` will show whether it failed"
            )),
            AcmeOrderState::Failed { error, next_order } => errors.push(format!(
                "the order for {site} at {proxy} failed: {error}; the next order is at {next_order}"
            )),
        }
    }
    admin::join_errors(&errors).map_err(CliError::Failed)
}
