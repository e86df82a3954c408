//! `mesh agents`: the agents of the cluster, connected or not.

use clap::{Args, Subcommand};
use http::Method;
use mesh_api::admin_api::{
    Agent, AgentState, Agents, AgentsQuery, Expiry, KickRequest, Kicked, MeshAgents,
};
use mesh_api::agent_problems::description;
use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::AgentProblem;

use super::forget;
use super::scope::{ScopeArgs, Scoped, missing_text};
use super::show::{OutputArgs, show_with};
use crate::client::admin::{self, AdminArgs, AdminClient, ClientError, json, with_query};
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::table::{Tone, millis, or_dash, span, table, toned_table};

/// Arguments of `mesh agents`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AgentsArgs {
    #[command(subcommand)]
    command: Option<AgentsCommand>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Debug, Subcommand)]
enum AgentsCommand {
    /// Close the connections of agents to this proxy; the agents may reconnect.
    Kick(KickArgs),
    /// Remove agents in the state `gone` from the list of this host's proxy, or else of all proxies of the login.
    Forget(forget::ForgetArgs),
}

#[derive(Debug, Args)]
struct KickArgs {
    /// The agents.
    #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
    names: Vec<NodeName>,
    /// The reason, which both sides log.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Only agents whose names match; a star matches any text, as in 'db-*'.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Only agents in this state.
    #[arg(long, value_enum)]
    state: Option<AgentState>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// `mesh agents`
///
/// # Errors
/// If the node does not answer, is an agent, or does not know the agent.
pub(crate) fn run(args: &AgentsArgs) -> Result<(), CliError> {
    match &args.command {
        None => list(&args.list),
        Some(AgentsCommand::Kick(args)) => kick(args),
        Some(AgentsCommand::Forget(args)) => forget::run(args, forget::AGENTS),
    }
}

fn kick(args: &KickArgs) -> Result<(), CliError> {
    let request = KickRequest {
        reason: args.reason.clone(),
    };
    admin::with_node_client(&args.admin, async |client| {
        client.require_single_node()?;
        let kick = async |name: &NodeName| {
            let path = format!("/api/v1/agents/{name}/kick");
            let kicked: Kicked = client.call(Method::POST, &path, json(&request)).await?;
            Ok::<_, ClientError>(match kicked.sessions {
                1 => format!("closed the connection of {name} to {}\n", kicked.proxy),
                count => format!("closed {count} connections of {name} to {}\n", kicked.proxy),
            })
        };
        admin::for_each(&args.names, kick, |text: String| print(&text)).await
    })
}

fn list(args: &ListArgs) -> Result<(), CliError> {
    let fetch = async |client: &AdminClient| {
        let node = all_pages(args, async |query| {
            client.get(&with_query("/api/v1/agents", &query)).await
        });
        let (node, mesh) = (Box::pin(node), Box::pin(mesh_pages(client, args)));
        args.scope.fetch(args.output.json, node, mesh).await
    };
    let render: fn(&Agents) -> String = match args.name {
        Some(_) => |agents| text(agents) + &links_text(agents),
        None => text,
    };
    show_with(
        &args.admin,
        &args.output,
        fetch,
        |report: &Scoped<Agents, MeshAgents>| {
            report.text(render, |mesh| {
                render(&mesh.list) + &missing_text(&mesh.coverage)
            })
        },
    )
}

/// Like [`all_pages`], for the whole mesh. A proxy is missing if any page lacks it.
async fn mesh_pages(client: &AdminClient, args: &ListArgs) -> Result<MeshAgents, ClientError> {
    let mut all = MeshAgents::default();
    let list = all_pages(args, async |query| {
        let page: MeshAgents = client
            .get(&with_query("/api/v1/mesh/agents", &query))
            .await?;
        for missing in std::mem::replace(&mut all.coverage, page.coverage).missing {
            all.coverage.add_missing(missing);
        }
        Ok(page.list)
    })
    .await?;
    Ok(MeshAgents { list, ..all })
}

/// Requests all pages of the agents that match.
async fn all_pages(
    args: &ListArgs,
    mut request: impl AsyncFnMut(AgentsQuery) -> Result<Agents, ClientError>,
) -> Result<Agents, ClientError> {
    let mut query = AgentsQuery {
        name: args.name.clone(),
        state: args.state,
        ..AgentsQuery::default()
    };
    let mut all = Agents::default();
    loop {
        let page = request(query.clone()).await?;
        all.agents.extend(page.agents);
        match page.next {
            // Require progress, so that a wrong answer cannot cause an endless loop.
            Some(next) if query.after.as_ref().is_none_or(|after| next > *after) => {
                query.after = Some(next);
            }
            Some(_) | None => return Ok(all),
        }
    }
}

fn text(Agents { agents, .. }: &Agents) -> String {
    if agents.is_empty() {
        return "no matching agent is known\n".to_owned();
    }
    let (connected, absent): (Vec<&Agent>, Vec<&Agent>) = agents
        .iter()
        .partition(|agent| matches!(agent.state, AgentState::Connected | AgentState::Leaving));
    let mut sections = Vec::new();
    if !connected.is_empty() {
        sections.push(connected_text(&connected));
    }
    if !absent.is_empty() {
        sections.push(absent_text(&absent));
    }
    sections.extend(problems_text(agents));
    let count = |state| agents.iter().filter(|agent| agent.state == state).count();
    let counts: Vec<String> = [
        (AgentState::Connected, "connected"),
        (AgentState::Leaving, "leaving"),
        (AgentState::Gone, "gone"),
        (AgentState::Missing, "missing"),
    ]
    .into_iter()
    .filter(|(state, _)| count(*state) > 0)
    .map(|(state, word)| format!("{} {word}", count(state)))
    .collect();
    sections.push(counts.join(", ") + "\n");
    sections.join("\n")
}

fn connected_text(agents: &[&Agent]) -> String {
    let rows = agents.iter().map(|agent| {
        let open_connections = || agent.holders.iter().flat_map(|holder| &holder.sessions);
        let newest = open_connections().min_by_key(|connection| connection.leaving);
        let streams: usize = open_connections()
            .map(|connection| connection.streams)
            .sum();
        let proxies: Vec<&str> = agent
            .holders
            .iter()
            .map(|holder| holder.proxy.as_str())
            .collect();
        let services: Vec<String> = agent
            .services
            .iter()
            .map(|service| match service.protocol.as_str() {
                "udp" => format!("{}/udp", service.name),
                _ => service.name.clone(),
            })
            .collect();
        let connections = match (agent.connected, agent.desired) {
            (Some(connected), Some(desired)) => format!("{connected} of {desired}"),
            _ => agent.holders.len().to_string(),
        };
        let certificate = newest.and_then(|connection| connection.certificate.as_ref());
        let expired = certificate.is_some_and(|certificate| certificate.left_seconds < 0.0);
        let (tone, state) = match (agent.state, expired) {
            (AgentState::Leaving, _) => (Tone::Warning, "leaving"),
            (_, true) => (Tone::Bad, "connected"),
            _ if agent.connected < agent.desired || !agent.problems.is_empty() => {
                (Tone::Warning, "connected")
            }
            _ => (Tone::Plain, "connected"),
        };
        let row = [
            agent.name.clone(),
            state.to_owned(),
            connections,
            proxies.join(","),
            or_dash(newest.map(|connection| span(connection.age_seconds))),
            or_dash(newest.map(|connection| connection.remote.clone())),
            or_dash(newest.map(|connection| millis(connection.rtt_seconds))),
            or_dash(newest.map(|_| streams.to_string())),
            or_dash(newest.map(|connection| connection.version.clone())),
            or_dash(agent.config_digest.as_ref()),
            or_dash((!services.is_empty()).then(|| services.join(","))),
            or_dash(certificate.map(time_left)),
            or_dash(newest.map(|connection| &connection.transport)),
            agent.host.clone().unwrap_or_default(),
        ];
        (tone, row)
    });
    toned_table(
        [
            "NAME",
            "STATE",
            "PROXIES",
            "AT",
            "FOR",
            "REMOTE",
            "RTT",
            "STREAMS",
            "VERSION",
            "CONFIG",
            "SERVICES",
            "EXPIRES",
            "TRANSPORT",
            host_heading(agents),
        ],
        rows,
    )
}

fn host_heading(agents: &[&Agent]) -> &'static str {
    // An empty last column is not printed.
    if agents.iter().any(|agent| agent.host.is_some()) {
        "HOST (UNVERIFIED)"
    } else {
        ""
    }
}

fn time_left(certificate: &Expiry) -> String {
    match certificate.left_seconds {
        ..0.0 => "expired".to_owned(),
        left => span(left),
    }
}

/// Returns a table of the reported problems, if there are any.
fn problems_text(agents: &[Agent]) -> Option<String> {
    let mut rows = Vec::new();
    for agent in agents {
        for kind in &agent.problems {
            let text = AgentProblem::named(kind).map_or(kind.as_str(), |kind| description(kind));
            rows.push((Tone::Warning, [agent.name.clone(), text.to_owned()]));
        }
    }
    (!rows.is_empty()).then(|| toned_table(["NAME", "LAST REPORTED PROBLEM"], rows))
}

/// Shows both directions of each connection.
fn links_text(Agents { agents, .. }: &Agents) -> String {
    let mut rows = Vec::new();
    for agent in agents {
        for holder in &agent.holders {
            let (agent, proxy) = (&agent.name, &holder.proxy);
            for link in &holder.sessions {
                for (from, to, loss, rate) in [
                    (
                        agent,
                        proxy,
                        link.agent_loss_ratio,
                        link.agent_rate_bytes_per_second,
                    ),
                    (proxy, agent, link.loss_ratio, link.rate_bytes_per_second),
                ] {
                    rows.push([
                        from.clone(),
                        to.clone(),
                        millis(link.rtt_seconds),
                        or_dash(loss.map(|ratio| format!("{:.1}%", ratio * 100.0))),
                        or_dash(rate.map(|rate| format!("{:.2} Mbit/s", rate as f64 * 8e-6))),
                    ]);
                }
            }
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    format!(
        "\n{}loss is known after recent traffic over UDP, and the rate after a transfer has filled the link\n",
        table(["FROM", "TO", "RTT", "LOSS", "RATE"], rows)
    )
}

fn absent_text(agents: &[&Agent]) -> String {
    let rows = agents.iter().map(|agent| {
        let end = agent.end.as_ref();
        let (state, tone) = match (agent.state, agent.expected) {
            (AgentState::Missing, _) => ("missing", Tone::Bad),
            (_, true) => ("gone", Tone::Bad),
            (_, false) => ("gone", Tone::Warning),
        };
        let row = [
            agent.name.clone(),
            state.to_owned(),
            if agent.expected { "yes" } else { "no" }.to_owned(),
            or_dash(end.map(|end| span(end.ago_seconds))),
            or_dash(end.map(|end| end.proxy.clone())),
            or_dash(end.and_then(|end| end.remote.clone())),
            end.map_or_else(
                || "no connection is on record".to_owned(),
                |end| end.why.clone(),
            ),
            or_dash(agent.last_seen.as_ref()),
            or_dash(agent.last_certificate.as_ref().map(time_left)),
            agent.host.clone().unwrap_or_default(),
        ];
        (tone, row)
    });
    toned_table(
        [
            "NAME",
            "STATE",
            "EXPECTED",
            "SINCE",
            "LAST AT",
            "REMOTE",
            "REASON",
            "LAST SEEN",
            "EXPIRES",
            host_heading(agents),
        ],
        rows,
    )
}
