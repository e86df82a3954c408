//! `mesh tunnel`: tunnels to other clusters.

use std::fmt::Write as _;
use std::time::Duration;

use clap::{Args, Subcommand};
use http::Method;
use mesh_api::admin_api::{TunnelChange, TunnelReport, TunnelRequest, Tunnels};
use mesh_io::clock::whole_ms;
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::{Draft, split_addresses};

use crate::client::admin::{self, AdminArgs, join_errors, json};
use crate::operate::show::{OutputArgs, show};
use crate::terminal::error::CliError;
use crate::terminal::print::{print, render};
use crate::terminal::program::PROGRAM;
use crate::terminal::table::{span, table};

/// Arguments of `mesh tunnel`.
#[derive(Debug, Args)]
pub(crate) struct TunnelArgs {
    #[command(subcommand)]
    command: TunnelCommand,
}

#[derive(Debug, Subcommand)]
enum TunnelCommand {
    /// List the tunnels and their states.
    Ls(ListArgs),
    /// Store a tunnel, change it, or renew its time to live.
    Upsert(UpsertArgs),
    /// Remove tunnels.
    #[command(visible_alias = "rm")]
    Del(DeleteArgs),
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
struct UpsertArgs {
    /// The other cluster.
    #[arg(value_name = "CLUSTER")]
    cluster: String,
    /// The addresses of its proxies: HOST[:PORT] or a URL, with commas between several. The default port is
    /// 7443.
    #[arg(value_name = "ADDR,ADDR…", required = true)]
    addresses: Vec<String>,
    /// Remove the tunnel after this time, unless it is stored again; without it, the tunnel is
    /// permanent.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
    /// The number of connections that each proxy of this cluster keeps; 0: one to every proxy there.
    #[arg(long, value_name = "N", default_value_t = 0)]
    count: u64,
    /// Free text for operators; may be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Only if the tunnel still has this revision (`ls --json`); 0: only if it does not exist yet.
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON, for programs.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct DeleteArgs {
    /// The other clusters.
    #[arg(value_name = "CLUSTER", required = true, value_delimiter = ',')]
    clusters: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print one object per line, for programs.
    #[arg(long)]
    json: bool,
}

/// Runs `mesh tunnel …`.
///
/// # Errors
/// [`CliError::Usage`] for an invalid tunnel; [`CliError::Failed`] if the node does not answer, or
/// refuses.
pub(crate) fn run(args: &TunnelArgs) -> Result<(), CliError> {
    match &args.command {
        TunnelCommand::Ls(args) => show(&args.admin, &args.output, "/api/v1/tunnels", list_text),
        TunnelCommand::Upsert(args) => upsert(args),
        TunnelCommand::Del(args) => delete(args),
    }
}

fn upsert(args: &UpsertArgs) -> Result<(), CliError> {
    let request = request(args)?;
    let path = path(&args.cluster);
    admin::with_client(&args.admin, async |client| {
        let change = client.call(Method::PUT, &path, json(&request)).await?;
        print(&render(&change, args.json, change_text)?)
    })
}

/// Builds the request, or returns all errors at once, before the node is contacted.
fn request(args: &UpsertArgs) -> Result<TunnelRequest, CliError> {
    let mut errors = Vec::new();
    // A list with spaces after its commas arrives as several arguments.
    let addresses = args.addresses.join(" ").replace(", ", ",");
    let mut request = TunnelRequest {
        addresses: split_addresses(&addresses.replace(' ', ",")),
        connections: args.count,
        ttl_seconds: args.ttl.map(|ttl| ttl.as_secs_f64()),
        revision: args.revision,
        ..TunnelRequest::default()
    };
    for label in &args.label {
        match label.split_once('=') {
            Some((key, value)) => {
                if request.labels.insert(key.into(), value.into()).is_some() {
                    errors.push(format!("label {key:?} is given twice"));
                }
            }
            None => errors.push(format!("label {label:?} has no '='; write KEY=VALUE")),
        }
    }
    let draft = Draft {
        cluster: args.cluster.clone(),
        addresses: request.addresses.clone(),
        connections: request.connections,
        labels: request.labels.clone(),
        created_ms: 0,
        expires_ms: args.ttl.map(whole_ms),
    };
    if let Err(error) = draft.check() {
        errors.extend(error.to_string().lines().map(str::to_owned));
    }
    join_errors(&errors).map_err(CliError::Usage)?;
    Ok(request)
}

fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    let errors: Vec<String> = args
        .clusters
        .iter()
        .filter_map(|name| {
            let error = name.parse::<Cluster>().err()?;
            Some(format!(
                "\"{}\" is not a cluster name: {}",
                error.value, error.rule
            ))
        })
        .collect();
    join_errors(&errors).map_err(CliError::Usage)?;
    admin::with_client(&args.admin, async |client| {
        let request = async |name: &String| client.call(Method::DELETE, &path(name), None).await;
        let report = |change| print(&render(&change, args.json, change_text)?);
        admin::for_each(&args.clusters, request, report).await
    })
}

fn path(cluster: &str) -> String {
    // A valid cluster name needs no escaping in a path.
    format!("/api/v1/tunnels/{cluster}")
}

/// Describes the change, including the previous values, so that no user overwrites unseen values without
/// noticing.
fn change_text(change: &TunnelChange) -> String {
    let mut text = format!("tunnel to {} {}", change.cluster, change.what);
    if let (Some(before), Some(after)) = (&change.before, &change.after) {
        if before.addresses != after.addresses {
            let _ = write!(
                text,
                "; addresses {} -> {}",
                before.addresses.join(","),
                after.addresses.join(",")
            );
        }
        if before.connections != after.connections {
            let _ = write!(
                text,
                "; count {} -> {}",
                before.connections, after.connections
            );
        }
        if before.labels != after.labels {
            text.push_str("; labels changed");
        }
    }
    if let Some(after) = &change.after {
        text.push_str(if after.expires_ms.is_some() {
            "; it has a time to live"
        } else {
            "; it is permanent"
        });
    }
    text + "\n"
}

fn list_text(list: &Tunnels) -> String {
    let mut text = String::new();
    let store = &list.store;
    if !store.up_to_date {
        let stale = span(store.stale_seconds.unwrap_or_default());
        let reason = match &store.error {
            Some(error) => format!("it has not been read for {stale}: {error}"),
            None => "it has not answered yet".to_owned(),
        };
        let _ = writeln!(text, "the store {} is not up to date, {reason}", store.url);
    }
    if list.tunnels.is_empty() {
        text.push_str(&format!(
            "there are no tunnels; `{PROGRAM} tunnel upsert CLUSTER ADDR` stores one\n"
        ));
        return text;
    }
    let rows = list.tunnels.iter().map(|tunnel| {
        [
            tunnel.cluster.clone(),
            state_text(tunnel),
            span(tunnel.age_seconds),
            tunnel
                .left_seconds
                .map_or_else(|| "permanent".to_owned(), span),
            match tunnel.connections {
                0 => "all".to_owned(),
                count => count.to_string(),
            },
            tunnel.addresses.join(","),
        ]
    });
    text + &table(
        ["CLUSTER", "STATE", "AGE", "LEFT", "COUNT", "ADDRESSES"],
        rows,
    )
}

fn state_text(tunnel: &TunnelReport) -> String {
    match (tunnel.connected, tunnel.wanted, &tunnel.why) {
        (_, _, Some(why)) => {
            let since = tunnel.failing_seconds;
            let time = since.map_or_else(String::new, |since| format!(" for {}", span(since)));
            format!("{}{time}: {}", tunnel.state, why.replace('\n', "; "))
        }
        (Some(connected), Some(wanted), None) => {
            format!("{} {connected} of {wanted}", tunnel.state)
        }
        (Some(_) | None, _, None) => tunnel.state.clone(),
    }
}
