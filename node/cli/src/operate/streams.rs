//! `mesh streams`: lists the open dials, or adds up the traffic.

use clap::Args;
use mesh_api::admin_api::{
    Coverage, MeshStreams, MeshTraffic, StreamOrder, Streams, StreamsQuery, TrafficGroup,
    TrafficQuery, TrafficTable,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::scope::{ScopeArgs, Scoped, missing_text, names};
use super::show::{OutputArgs, show_with};
use crate::client::admin::{AdminArgs, AdminClient, with_query};
use crate::terminal::error::CliError;
use crate::terminal::table::{bytes, or_dash, span, table};

/// Arguments of `mesh streams`.
#[derive(Debug, Args)]
pub(crate) struct StreamsArgs {
    /// Only dials to agents whose names match; a star matches any text, as in 'db-*'.
    #[arg(value_name = "AGENT")]
    agent: Option<String>,
    /// Only dials on behalf of principals that match: user:alice, 'user:*', group:ops, 'ingress:*'.
    #[arg(long, value_name = "PATTERN")]
    principal: Option<String>,
    /// Only dials to targets that contain this text: 10.0.0.7, :5432.
    #[arg(long, value_name = "TEXT")]
    target: Option<String>,
    /// The sort order.
    #[arg(long, value_enum, default_value_t)]
    sort: StreamOrder,
    /// Instead of open dials: the totals since each proxy started, the busiest first.
    #[arg(long, value_enum, value_name = "GROUP", conflicts_with_all = ["agent", "principal", "target", "sort"])]
    by: Option<TrafficGroup>,
    /// The maximum number of rows to show; up to 10,000 dials.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// `mesh streams`
///
/// # Errors
/// If the node does not answer, or is an agent.
pub(crate) fn run(args: &StreamsArgs) -> Result<(), CliError> {
    if let Some(by) = args.by {
        let limit = Some(args.limit);
        let path = with_query("traffic", &TrafficQuery { by, limit });
        return show(args, &path, |report: &Scoped<TrafficTable, MeshTraffic>| {
            report.text(
                |table| totals_text(by, table, None),
                |mesh| {
                    totals_text(by, &mesh.table, Some(&mesh.coverage))
                        + &missing_text(&mesh.coverage)
                },
            )
        });
    }
    let query = StreamsQuery {
        agent: args.agent.clone(),
        principal: args.principal.clone(),
        target: args.target.clone(),
        sort: Some(args.sort),
        limit: Some(args.limit),
    };
    let path = with_query("streams", &query);
    show(args, &path, |report: &Scoped<Streams, MeshStreams>| {
        report.text(
            |list| text(list, false),
            |mesh| {
                text(&mesh.list, !mesh.coverage.is_single_proxy()) + &missing_text(&mesh.coverage)
            },
        )
    })
}

/// `path` follows the prefix of the scope.
fn show<N: DeserializeOwned + Serialize, M: DeserializeOwned + Serialize>(
    args: &StreamsArgs,
    path: &str,
    text: impl FnMut(&Scoped<N, M>) -> String,
) -> Result<(), CliError> {
    let (node, mesh) = (format!("/api/v1/{path}"), format!("/api/v1/mesh/{path}"));
    let fetch = async |client: &AdminClient| {
        let (node, mesh) = (
            Box::pin(client.get::<N>(&node)),
            Box::pin(client.get::<M>(&mesh)),
        );
        args.scope.fetch(args.output.json, node, mesh).await
    };
    show_with(&args.admin, &args.output, fetch, text)
}

fn totals_text(by: TrafficGroup, totals: &TrafficTable, coverage: Option<&Coverage>) -> String {
    let coverage = coverage.filter(|it| !it.is_single_proxy());
    let name = match by {
        TrafficGroup::Agent => "AGENT",
        TrafficGroup::Site => "SITE",
        TrafficGroup::Ingress => "INGRESS",
        TrafficGroup::User => "PRINCIPAL",
    };
    let header = [
        name,
        "SENT/S",
        "RECEIVED/S",
        "SENT",
        "RECEIVED",
        "OPEN",
        "DIALS",
        "FAILURES",
        // An empty last column is not printed.
        coverage.map_or("", |_| "AT"),
    ];
    let rows = totals.rows.iter().map(|row| {
        [
            row.name.clone(),
            bytes(row.sent_bytes_per_second),
            bytes(row.received_bytes_per_second),
            bytes(row.sent_bytes),
            bytes(row.received_bytes),
            row.open.to_string(),
            row.dials.to_string(),
            row.failures.to_string(),
            coverage.map_or_else(String::new, |it| names(&row.proxies, it)),
        ]
    });
    let (table, shown, count) = (table(header, rows), totals.rows.len(), totals.count);
    let which = coverage.map_or("this", |_| "each");
    format!("{table}\n{shown} of {count} shown, since the start of {which} proxy\n")
}

fn text(streams: &Streams, has_proxies: bool) -> String {
    let mut text = String::new();
    if !streams.streams.is_empty() {
        let rows = streams.streams.iter().map(|stream| {
            [
                stream.id.to_string(),
                stream.principal.clone(),
                stream.agent.clone(),
                stream.target.clone(),
                stream.peer.clone().unwrap_or_else(|| "here".into()),
                span(stream.age_seconds),
                bytes(stream.sent_bytes),
                bytes(stream.received_bytes),
                stream.resumption.clone(),
                bytes(stream.sent_bytes_per_second),
                bytes(stream.received_bytes_per_second),
                or_dash(stream.client.as_ref()),
                stream
                    .proxy
                    .clone()
                    .filter(|_| has_proxies)
                    .unwrap_or_default(),
            ]
        });
        text += &table(
            [
                "ID",
                "PRINCIPAL",
                "AGENT",
                "TARGET",
                "THROUGH",
                "AGE",
                "SENT",
                "RECEIVED",
                "RESUMPTION",
                "SENT/S",
                "RECEIVED/S",
                "CLIENT",
                if has_proxies { "AT" } else { "" },
            ],
            rows,
        );
        text.push('\n');
    }
    let (shown, open) = (streams.streams.len(), streams.open);
    match streams.fitting {
        matching if matching > shown => format!("{text}{shown} of {matching} shown, {open} open\n"),
        _ => format!("{text}{shown} shown, {open} open\n"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_resumption_of_each_stream_is_shown() {
        let plain = json!({
            "id": 7, "principal": "user:alice", "claimed": null, "agent": "a1", "target": "127.0.0.1:22", "path": "local",
            "session": 1, "peer": null, "trace": "ab", "age_seconds": 1.5, "sent_bytes": 2, "received_bytes": 3,
            "resumption": "plain", "sent_bytes_per_second": 4, "received_bytes_per_second": 5,
        });
        let mut resumed = plain.clone();
        resumed["resumption"] = json!("resumed");
        let answer = json!({"open": 2, "fitting": 2, "streams": [plain, resumed]});
        let list: Streams = serde_json::from_str(&answer.to_string()).unwrap();
        let shown = text(&list, false);
        let column: Vec<_> = (shown.lines().skip(1).take(2))
            .filter_map(|line| line.split_whitespace().nth(8))
            .collect();
        assert_eq!(column, ["plain", "resumed"]);
        assert_eq!(serde_json::to_value(&list).unwrap(), answer);
    }
}
