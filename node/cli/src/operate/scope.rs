//! Whether a command shows one node or the whole mesh, and the lines that mark a partial answer.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::{Args, ValueEnum};
use futures_util::future::LocalBoxFuture;
use http::StatusCode;
use mesh_api::admin_api::Coverage;
use mesh_io::escape;
use mesh_io::message::list_first;
use serde::Serialize;

use crate::client::admin::ClientError;
use crate::terminal::table::Tone;

/// The most proxies that a cell or a problem names.
const NAMES_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scope {
    /// All proxies of the cluster.
    Mesh,
    /// Only the queried node.
    Node,
}

#[derive(Debug, Args)]
pub(super) struct ScopeArgs {
    /// What to show. The default is the whole mesh, but only the queried node for scripts: with --json or --check.
    #[arg(long, value_enum)]
    scope: Option<Scope>,
}

/// A report of either scope.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Scoped<N, M> {
    Node(N),
    Mesh(M),
}

type Request<'a, T> = LocalBoxFuture<'a, Result<T, ClientError>>;

impl ScopeArgs {
    /// Sends one of the requests. Without `--scope`, an agent answers for itself.
    pub(super) async fn fetch<N, M>(
        &self,
        is_for_script: bool,
        node: Request<'_, N>,
        mesh: Request<'_, M>,
    ) -> Result<Scoped<N, M>, ClientError> {
        if self.scope.map_or(is_for_script, |it| it == Scope::Node) {
            return node.await.map(Scoped::Node);
        }
        match mesh.await {
            Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND,
                ..
            }) if self.scope.is_none() => node.await.map(Scoped::Node),
            answer => answer.map(Scoped::Mesh),
        }
    }
}

impl<N, M> Scoped<N, M> {
    pub(super) fn text(
        &self,
        node: impl FnOnce(&N) -> String,
        mesh: impl FnOnce(&M) -> String,
    ) -> String {
        match self {
            Self::Node(report) => node(report),
            Self::Mesh(report) => mesh(report),
        }
    }
}

/// Names the proxies of a row or a problem.
pub(super) fn names(proxies: &[String], coverage: &Coverage) -> String {
    let count = proxies.len();
    let names = match count {
        0 => "-".to_owned(),
        _ if count > NAMES_MAX && count == coverage.answered.len() && coverage.complete => {
            format!("all {count} proxies")
        }
        _ => list_first(proxies, NAMES_MAX),
    };
    escape::line(&names).into_owned()
}

/// Returns a line for each reason for which proxies are missing.
pub(super) fn missing_text(coverage: &Coverage) -> String {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for missing in &coverage.missing {
        let proxies = by_reason.entry(&missing.why).or_default();
        proxies.push(&missing.proxy);
    }
    let mut text = String::new();
    for (why, proxies) in by_reason {
        let line = match &proxies[..] {
            [proxy] => format!("incomplete: {proxy} is missing, because {why}"),
            _ => format!(
                "incomplete: each of {} is missing, because {why}",
                proxies.join(", ")
            ),
        };
        let _ = writeln!(text, "{}", Tone::Warning.paint(&escape::line(&line)));
    }
    text
}

/// Escapes the text of another node, and indents its further lines so that they cannot pass for this program's.
pub(super) fn indented(text: &str, width: usize) -> String {
    let lines = Vec::from_iter(text.lines().map(escape::line));
    lines.join(&format!("\n{:width$}", ""))
}

#[cfg(test)]
mod tests {
    use mesh_api::admin_api::MissingProxy;

    use super::*;

    #[test]
    fn a_partial_answer_never_speaks_of_all_proxies() {
        let proxies = Vec::from_iter((1..=6).map(|number| format!("p{number}")));
        let mut coverage = Coverage {
            complete: true,
            answered: proxies.clone(),
            missing: Vec::new(),
        };
        assert_eq!(names(&proxies, &coverage), "all 6 proxies");
        assert_eq!(missing_text(&coverage), "");
        for proxy in ["p8", "p7"] {
            coverage.add_missing(MissingProxy {
                proxy: proxy.into(),
                reason: "refused".into(),
                why: "no\nok: \x1b[32m".into(),
            });
        }
        assert_eq!(names(&proxies, &coverage), "p1, p2, p3, p4 and 2 more");
        let text = missing_text(&coverage);
        assert!(text.contains("p7, p8 is missing, because no\\nok: \\u001b[32m"));
        assert_eq!(indented("a\nok: \x1b[32m", 2), "a\n  ok: \\u001b[32m");
    }
}
