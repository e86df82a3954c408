//! The text of `mesh status` for several proxies.

use std::fmt::Write as _;

use mesh_api::admin_api::MeshStatus;

use super::{details, headline, problem_count};
use crate::operate::scope::{indented, missing_text, names};
use crate::terminal::table::{Tone, bytes, or_dash, span, toned_table};

/// The most problems that the text lists.
const PROBLEMS_MAX: usize = 50;

/// Returns why `--check` fails.
pub(super) fn failure(mesh: &MeshStatus) -> Option<String> {
    match problem_count(mesh.problems.len()) {
        Some(count) => Some(format!("the mesh reports {count}")),
        None if mesh.coverage.complete => None,
        None => Some("not all proxies have answered".to_owned()),
    }
}

pub(super) fn text(mesh: &MeshStatus, has_only_problems: bool) -> String {
    let coverage = &mesh.coverage;
    let mut text = headline(&mesh.node, mesh.problems.len(), coverage.complete);
    for entry in mesh.problems.iter().take(PROBLEMS_MAX) {
        let _ = writeln!(
            text,
            "  at {}: {}\n    -> {}",
            names(&entry.proxies, coverage),
            indented(&entry.problem.what, 4),
            indented(&entry.problem.remedy.to_string(), 7)
        );
    }
    if let more @ 1.. = mesh.problems.len().saturating_sub(PROBLEMS_MAX) {
        let _ = writeln!(
            text,
            "  {more} more problems, which --json --scope mesh lists"
        );
    }
    text += &missing_text(coverage);
    if has_only_problems {
        return text;
    }
    format!("{text}{}\n{}", details(&mesh.node), proxies_text(mesh))
}

fn proxies_text(mesh: &MeshStatus) -> String {
    let answered = mesh.proxies.iter().map(|proxy| {
        let tone = match proxy.problems {
            0 => Tone::from_state(&proxy.state),
            _ => Tone::Bad,
        };
        let row = [
            proxy.name.clone(),
            proxy.state.clone(),
            or_dash(proxy.state_seconds.map(span)),
            proxy.version.clone(),
            or_dash(proxy.config_digest.as_ref()),
            proxy.problems.to_string(),
            proxy.agents.to_string(),
            proxy.streams.to_string(),
            bytes(proxy.sent_bytes_per_second),
            bytes(proxy.received_bytes_per_second),
        ];
        (tone, row)
    });
    let missing = mesh.coverage.missing.iter().map(|missing| {
        let mut row = ["-"; 10];
        (row[0], row[1]) = (missing.proxy.as_str(), "missing");
        (Tone::Warning, row.map(str::to_owned))
    });
    let headings = [
        "PROXY",
        "STATE",
        "FOR",
        "VERSION",
        "CONFIG",
        "PROBLEMS",
        "AGENTS",
        "STREAMS",
        "SENT/S",
        "RECEIVED/S",
    ];
    toned_table(headings, answered.chain(missing))
}
