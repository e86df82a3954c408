//! `mesh log-level`: shows or changes the log filter of a running node.

use std::time::Duration;

use clap::Args;
use http::Method;
use mesh_api::admin_api::{LogLevel, LogLevelRequest};
use mesh_config::{log_filter, log_filter_warning};

use crate::client::admin::{self, AdminArgs, json};
use crate::terminal::error::CliError;
use crate::terminal::print::{print, remark, render};
use crate::terminal::table::span;

const PATH: &str = "/api/v1/log-level";

/// Arguments of `mesh log-level`.
#[derive(Debug, Args)]
pub(crate) struct LogLevelArgs {
    /// A level (error, warn, info, debug, trace, off) or a filter, as in log.level; without it, the
    /// current filter is shown.
    #[arg(value_name = "LEVEL")]
    level: Option<String>,
    /// Only for this time, as in 10m; then the filter of the config applies again.
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration, requires = "level")]
    duration: Option<Duration>,
    /// Restore the filter of the config.
    #[arg(long, conflicts_with_all = ["level", "duration"])]
    reset: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON, for programs.
    #[arg(long)]
    json: bool,
}

/// `mesh log-level`
///
/// # Errors
/// If the filter is invalid, or the node does not answer or refuses.
pub(crate) fn run(args: &LogLevelArgs) -> Result<(), CliError> {
    if let Some(level) = &args.level {
        log_filter(level).map_err(|error| CliError::Usage(error.to_string()))?;
        if let Some(warning) = log_filter_warning(level) {
            remark(&format!("warning: {warning}\n"));
        }
    }
    admin::with_node_client(&args.admin, async |client| {
        let level = if let Some(level) = &args.level {
            client.require_single_node()?;
            let request = LogLevelRequest {
                level: level.clone(),
                for_seconds: args.duration.map(|duration| duration.as_secs_f64()),
            };
            client.call(Method::PUT, PATH, json(&request)).await?
        } else if args.reset {
            client.require_single_node()?;
            client.call(Method::DELETE, PATH, None).await?
        } else {
            client.get(PATH).await?
        };
        print(&render(&level, args.json, text)?)
    })
}

fn text(level: &LogLevel) -> String {
    let LogLevel {
        level,
        configured,
        left_seconds,
    } = level;
    match left_seconds {
        Some(left) => format!("{level} for {}, then {configured}\n", span(*left)),
        None if level == configured => format!("{level}\n"),
        None => format!("{level} until the node exits, instead of {configured}\n"),
    }
}
