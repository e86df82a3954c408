//! `mesh access`: lists who can reach what.

use std::fmt::Write as _;

use clap::Args;
use mesh_api::admin_api::{AccessList, AccessListQuery, AccessRule};
use mesh_io::escape;

use super::scope::{missing_text, names};
use crate::client::admin::{self, AdminArgs, with_query};
use crate::terminal::error::CliError;
use crate::terminal::print::{print_while_read, render};
use crate::terminal::program::PROGRAM;
use crate::terminal::table::{Tone, or_dash, toned_table};

/// Arguments of `mesh access`.
#[derive(Debug, Args)]
pub(crate) struct AccessArgs {
    /// Only what this client can reach: user:bob, group:ops, token:ci, agent:a1, a pattern, a person's email address,
    /// or anyone. For a user who is not connected, add the groups, as in user:bob,group:ops.
    #[arg(value_name = "WHO", value_parser = parse_who)]
    who: Option<String>,
    /// Only who can reach this agent.
    #[arg(long, value_name = "NAME")]
    agent: Option<String>,
    /// Only who can use the sites of this host name, or this port, as in 5432 or udp:53.
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Print JSON, for programs.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Rejects a bare name, which could mean several things. The proxy checks the rest.
fn parse_who(text: &str) -> Result<String, &'static str> {
    match text == "anyone" || text.contains([':', '@']) {
        true => Ok(text.to_owned()),
        false => Err("write user:NAME, group:NAME, --agent NAME or --site NAME"),
    }
}

/// Fails if the node does not answer, is an agent, or rejects the request.
pub(crate) fn run(args: &AccessArgs) -> Result<(), CliError> {
    admin::with_client(&args.admin, async |client| {
        let query = AccessListQuery {
            who: match &args.who {
                Some(who) => Some(client.resolve_address(who).await?),
                None => None,
            },
            agent: args.agent.clone(),
            site: args.site.clone(),
        };
        let path = with_query("/api/v1/mesh/access-list", &query);
        let list: AccessList = client.get(&path).await?;
        print_while_read(&render(&list, args.json, text)?)?;
        Ok(())
    })
}

fn text(list: &AccessList) -> String {
    let cell = |text: &str| or_dash((!text.is_empty()).then(|| text.to_owned()));
    let rows = list.rows.iter().map(|row| {
        let (tone, differs) = match (&row.only_at, &row.not_at) {
            (_, lack) if lack.is_empty() => (Tone::Plain, String::new()),
            (have, lack) => {
                let [have, lack] = [have, lack].map(|it| names(it, &list.coverage));
                (Tone::Warning, format!("at {have}; not at {lack}"))
            }
        };
        let cells = [
            row.path.who.clone(),
            row.path.via.clone(),
            cell(&row.path.agent),
            row.path.target.clone(),
            cell(&row.path.needs.join(" and ")),
            Vec::from_iter(row.rules.iter().map(rule_text)).join(", "),
            differs,
        ];
        (tone, cells)
    });
    // An empty last column is not printed.
    let differs = match list.rows.iter().all(|row| row.not_at.is_empty()) {
        true => "",
        false => "DIFFERS",
    };
    let mut text = String::new();
    if let Some(agent) = &list.unknown_agent {
        let line = format!(
            "no agent {} is known: check the name with `{PROGRAM} agents`; this would apply to a new agent of that name:",
            escape::line(agent)
        );
        let _ = writeln!(text, "{}", Tone::Warning.paint(&line));
    }
    text += &match list.rows.is_empty() {
        true => format!(
            "no rule permits such access at {}\n",
            names(&list.coverage.answered, &list.coverage)
        ),
        false => toned_table(
            ["WHO", "VIA", "AGENT", "TARGET", "NEEDS", "RULE", differs],
            rows,
        ),
    };
    for note in &list.notes {
        let _ = writeln!(text, "note: {}", escape::line(&note.text));
    }
    text + &missing_text(&list.coverage)
}

fn rule_text(rule: &AccessRule) -> String {
    let name = rule.place.as_ref().unwrap_or(&rule.kind);
    match &rule.set {
        Some(set) => format!("{name} ({set})"),
        None => name.clone(),
    }
}
