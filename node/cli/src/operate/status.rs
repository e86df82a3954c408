//! `mesh status`, `mesh peers`, `mesh routes`: the state of a running node.

mod whole_mesh;

use std::fmt::Write as _;

use clap::{Args, Subcommand};
use mesh_api::admin_api::{InterceptReport, MeshStatus, Peer, Route, Status};
use mesh_proto::name::AgentName;
use mesh_proto::transport_selection::PacketTransport;

use super::forget::{self, ForgetArgs};
use super::scope::{ScopeArgs, Scoped};
use super::show::OutputArgs;
use super::show::{show, show_with};
use crate::client::admin::{AdminArgs, AdminClient};
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;
use crate::terminal::table::{Tone, millis, or_dash, span, table, toned_table};

/// The most addresses of ingresses that the text of `status` lists.
const INGRESS_LINES_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum InspectCommand {
    /// Show the state and the problems of a node and its mesh.
    Status(StatusArgs),
    /// List the other proxies, as known to a running proxy.
    Peers(PeersArgs),
    /// Show which proxies an agent is connected to.
    Routes(RoutesArgs),
}

impl InspectCommand {
    pub(crate) fn run(&self) -> Result<(), CliError> {
        match self {
            Self::Status(args) => status(args),
            Self::Peers(args) => peers(args),
            Self::Routes(args) => routes(args),
        }
    }
}

/// Arguments of `mesh status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print only the problems, and exit with 1 if there are any: for scripts. With --scope mesh, a missing proxy
    /// and the problems of agents count too.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Arguments of `mesh peers`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct PeersArgs {
    #[command(subcommand)]
    command: Option<PeersCommand>,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Subcommand)]
enum PeersCommand {
    /// Stop expecting the return of stopped proxies, at this host's proxy, or else at all proxies of the login.
    Forget(ForgetArgs),
}

/// Arguments of `mesh routes`.
#[derive(Debug, Args)]
pub(crate) struct RoutesArgs {
    /// The agent, or a connected cluster.
    #[arg(value_name = "AGENT")]
    agent: AgentName,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// `mesh status`
///
/// # Errors
/// If the node does not answer, or with `--check`, if it reports problems.
pub(crate) fn status(args: &StatusArgs) -> Result<(), CliError> {
    let mut failure = None;
    let fetch = async |client: &AdminClient| {
        let node = Box::pin(client.get::<Status>("/api/v1/status"));
        let mesh = Box::pin(client.get::<MeshStatus>("/api/v1/mesh/status"));
        let is_for_script = args.check || args.output.json;
        let report = args.scope.fetch(is_for_script, node, mesh).await?;
        failure = match &report {
            Scoped::Node(status) => problem_count(status.problems.len())
                .map(|count| format!("the node reports {count}")),
            Scoped::Mesh(mesh) => whole_mesh::failure(mesh),
        };
        Ok(report)
    };
    let node_text = |status: &Status| match args.check {
        true => summary(status),
        false => summary(status) + &details(status),
    };
    show_with(
        &args.admin,
        &args.output,
        fetch,
        |report: &Scoped<Status, MeshStatus>| {
            report.text(node_text, |mesh| match mesh.coverage.is_single_proxy() {
                true => {
                    // Only the mesh has the problems of agents.
                    let mut node = mesh.node.clone();
                    node.problems = mesh.problems.iter().map(|it| it.problem.clone()).collect();
                    node_text(&node)
                }
                false => whole_mesh::text(mesh, args.check),
            })
        },
    )?;
    match failure {
        Some(failure) if args.check => Err(CliError::Failed(failure)),
        Some(_) | None => Ok(()),
    }
}

fn problem_count(count: usize) -> Option<String> {
    match count {
        0 => None,
        1 => Some("1 problem".to_owned()),
        _ => Some(format!("{count} problems")),
    }
}

/// `mesh peers`
///
/// # Errors
/// If the node does not answer, or is an agent.
pub(crate) fn peers(args: &PeersArgs) -> Result<(), CliError> {
    if let Some(PeersCommand::Forget(args)) = &args.command {
        return forget::run(args, forget::PEERS);
    }
    let text = |peers: &Vec<Peer>| peers_text(peers);
    show(&args.admin, &args.output, "/api/v1/peers", text)
}

/// `mesh routes AGENT`
///
/// # Errors
/// If the node does not answer or is an agent, or the agent is connected to no proxy.
pub(crate) fn routes(args: &RoutesArgs) -> Result<(), CliError> {
    let path = format!("/api/v1/routes/{}", args.agent);
    let mut is_missing = false;
    show(&args.admin, &args.output, &path, |route: &Route| {
        is_missing = route.holders.is_empty();
        route_text(route)
    })?;
    if is_missing {
        let agent = &args.agent;
        return Err(CliError::Failed(if agent.is_cluster() {
            format!(
                "{agent} is not connected to any proxy: see `{PROGRAM} tunnel ls` in that cluster"
            )
        } else {
            format!(
                "the agent {agent} is not connected to any proxy: check that it runs, and the spelling of its name"
            )
        }));
    }
    Ok(())
}

/// Returns a line with the state of the node, and its problems.
fn summary(status: &Status) -> String {
    let mut text = headline(status, status.problems.len(), true);
    for problem in &status.problems {
        let _ = writeln!(text, "  {}\n    -> {}", problem.what, problem.remedy);
    }
    text
}

fn headline(status: &Status, problems: usize, is_complete: bool) -> String {
    let is_ready = matches!(status.state.as_str(), "serving" | "connected");
    let summary = match problem_count(problems) {
        Some(count) => Tone::Bad.paint(&count),
        None if !is_ready => Tone::Warning.paint("not ready"),
        None if is_complete => Tone::Good.paint("ok"),
        None => Tone::Warning.paint("incomplete"),
    };
    let duration = match status.state_seconds {
        Some(seconds) => format!("for {}", span(seconds)),
        None => format!("started {} ago", span(status.uptime_seconds)),
    };
    format!(
        "{summary}: {} {} of {} is {}, {duration}, version {}\n",
        status.role, status.name, status.cluster, status.state, status.version
    )
}

fn details(status: &Status) -> String {
    let mut text = String::new();
    if let Some(certificate) = status.certificates.get("node") {
        let _ = writeln!(text, "certificate until {}", certificate.expires);
        if let Some(due) = &certificate.next_renewal {
            let _ = writeln!(text, "next renewal at {due}, if a signer runs");
        }
    }
    if let Some(digest) = &status.config_digest {
        let _ = writeln!(text, "config digest {digest}");
    }
    if let Some(proxy) = &status.proxy {
        let _ = writeln!(
            text,
            "group {} generation {} epoch {}\nagents {} in {} sessions, peers {} of {} connected, streams {}",
            proxy.group,
            proxy.generation,
            proxy.epoch,
            proxy.agents,
            proxy.sessions,
            proxy.peers_connected,
            proxy.peers_known,
            proxy.streams
        );
        if proxy.agents_expected > 0 {
            let connected = proxy.agents_expected.saturating_sub(proxy.agents_missing);
            let _ = writeln!(
                text,
                "{connected} of {} expected agents are connected to the mesh",
                proxy.agents_expected
            );
        }
        for ingress in proxy.ingresses.iter().take(INGRESS_LINES_MAX) {
            let _ = writeln!(text, "users on {ingress}");
        }
        if let more @ 1.. = proxy.ingresses.len().saturating_sub(INGRESS_LINES_MAX) {
            let _ = writeln!(text, "users on {more} more addresses, which --json lists");
        }
        if let Some(store) = &proxy.store {
            let counts: Vec<String> = proxy
                .tunnels
                .iter()
                .filter(|(_, count)| **count > 0)
                .map(|(state, count)| format!("{count} {state}"))
                .collect();
            let counts = match counts.is_empty() {
                true => "none".to_owned(),
                false => counts.join(", "),
            };
            let _ = writeln!(text, "tunnels: {counts}, stored in {}", store.url);
        }
    }
    if let Some(agent) = &status.agent {
        let _ = writeln!(
            text,
            "connected to {} of {} proxies, {} connections, {} dials in progress, streams {}",
            agent.connected, agent.desired, agent.held, agent.dialling, agent.streams
        );
        if agent.websocket_connections > 0 {
            let why = if agent.udp_blocked {
                ", no answer over UDP"
            } else {
                ""
            };
            let _ = writeln!(
                text,
                "transport: websocket for {} of {} connections{why}",
                agent.websocket_connections,
                agent.proxies.len()
            );
        }
        for proxy in &agent.proxies {
            let _ = writeln!(
                text,
                "proxy {} at {} {} for {}, rtt {}",
                proxy.name,
                proxy.remote,
                proxy.state,
                span(proxy.age_seconds),
                millis(proxy.rtt_seconds)
            );
        }
        if !agent.intercepts.is_empty() {
            text += &intercepts_text(&agent.intercepts);
        }
    }
    text
}

fn intercepts_text(intercepts: &[InterceptReport]) -> String {
    let rows = intercepts.iter().map(|intercept| {
        let activity = intercept.activity.as_ref();
        [
            intercept.id.to_string(),
            intercept.who.clone(),
            intercept.service.clone(),
            or_dash(activity.map(|activity| &activity.state)),
            or_dash(i64::try_from(intercept.since).ok().map(certs::format_utc)),
            or_dash(activity.map(|activity| activity.developer)),
            intercept.describe(),
        ]
    });
    table(
        [
            "INTERCEPT",
            "WHO",
            "SERVICE",
            "STATE",
            "SINCE",
            "SERVED",
            "GETS",
        ],
        rows,
    )
}

fn peers_text(peers: &[Peer]) -> String {
    if peers.is_empty() {
        return "no other proxy is known; proxy.peers names those to join\n".to_owned();
    }
    let rows = peers.iter().map(|peer| {
        let connection = peer.connection.as_ref();
        let error = peer.last_error.as_ref();
        let row = [
            peer.name.clone(),
            peer.state.clone(),
            span(peer.state_seconds),
            peer.group.clone(),
            peer.generation.to_string(),
            peer.epoch.to_string(),
            or_dash(connection.map(|connection| &connection.remote)),
            or_dash(connection.map(|connection| span(connection.age_seconds))),
            or_dash(connection.map(|connection| millis(connection.rtt_seconds))),
            or_dash(peer.routes),
            or_dash(error.map(|error| format!("{} ({} ago)", error.what, span(error.ago_seconds)))),
        ];
        (Tone::from_state(&peer.state), row)
    });
    let mut text = toned_table(
        [
            "NAME",
            "STATE",
            "FOR",
            "GROUP",
            "GEN",
            "EPOCH",
            "CONNECTED",
            "AGE",
            "RTT",
            "AGENTS",
            "LAST ERROR",
        ],
        rows,
    );
    // Not a column, because scripts count on the position of the last one, which has spaces.
    for peer in peers {
        let transport = peer.connection.as_ref().map(|link| link.transport.as_str());
        if transport == Some(PacketTransport::WebSocket.as_str()) {
            let _ = writeln!(text, "connected to {} over WebSocket", peer.name);
        }
        if !peer.config_differs.is_empty() {
            let (name, parts) = (&peer.name, peer.config_differs.join(" and "));
            let _ = writeln!(
                text,
                "the {parts} of {name} differ from this proxy's: compare `{PROGRAM} config show --config FILE` on both"
            );
        }
    }
    text
}

fn route_text(route: &Route) -> String {
    let rows = route.holders.iter().map(|holder| {
        [
            holder.proxy.clone(),
            match (holder.here, holder.reachable) {
                (true, _) => "here",
                (false, true) => "one hop",
                (false, false) => "not connected",
            }
            .to_owned(),
            or_dash(holder.sessions.first().map(|connection| {
                let (age, rtt) = (span(connection.age_seconds), millis(connection.rtt_seconds));
                format!("{} for {age}, rtt {rtt}", connection.remote)
            })),
            holder.instances.join(" "),
        ]
    });
    table(["PROXY", "PATH", "NEWEST SESSION", "PROCESSES"], rows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn peers_keep_their_columns_and_name_websockets_below() {
        let peers = [("p1", "udp"), ("p2", "websocket")].map(|(name, transport)| {
            let connection = json!({
                "remote": "127.0.0.1:7443", "transport": transport, "age_seconds": 1, "rtt_seconds": 0.001, "streams": 0,
            });
            let peer = json!({
                "name": name, "group": "default", "generation": 0, "epoch": 1, "state": "alive", "state_seconds": 1,
                "addresses": [], "connection": connection,
            });
            serde_json::from_value(peer).unwrap()
        });
        let text = peers_text(&peers);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            Vec::from_iter(lines[0].split_whitespace()).join(" "),
            "NAME STATE FOR GROUP GEN EPOCH CONNECTED AGE RTT AGENTS LAST ERROR"
        );
        assert_eq!(lines[3..], ["connected to p2 over WebSocket"]);
    }
}
