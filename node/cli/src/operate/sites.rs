//! `mesh sites`: lists the sites and ports of the proxies.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use clap::Args;
use mesh_api::admin_api::{
    AccessLevel, MeshSites, SiteAccess, SiteEntry, SiteList, SiteMistake, SiteState, SiteTls,
    SiteTlsState, SitesQuery,
};
use mesh_io::escape;

use super::scope::{ScopeArgs, Scoped, missing_text, names};
use super::show::{OutputArgs, show_with};
use crate::client::admin::{AdminArgs, AdminClient, with_query};
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;
use crate::terminal::table::{Tone, or_dash, span, toned_table};

/// The most mistakes, and the most errors of failed orders, that follow the table, because one cause can affect every site.
const ERRORS_MAX: usize = 8;

/// Arguments of `mesh sites`.
#[derive(Debug, Args)]
pub(crate) struct SitesArgs {
    /// Only the sites that serve this host name, or this port, as in 5432 or udp:53.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Fails if the node does not answer or is an agent, or if the text has no row for the requested name.
pub(crate) fn run(args: &SitesArgs) -> Result<(), CliError> {
    let query = SitesQuery {
        name: args.name.clone(),
    };
    let [node, mesh] = ["/api/v1/sites", "/api/v1/mesh/sites"].map(|it| with_query(it, &query));
    let fetch = async |client: &AdminClient| {
        let node = Box::pin(client.get::<SiteList>(&node));
        let mesh = Box::pin(client.get::<MeshSites>(&mesh));
        args.scope.fetch(args.output.json, node, mesh).await
    };
    let mut empty = None;
    show_with(
        &args.admin,
        &args.output,
        fetch,
        |report: &Scoped<SiteList, MeshSites>| {
            let (owner, entries) = entries(report);
            empty = entries.is_empty().then(|| escape::line(owner).into_owned());
            let table = match (&empty, &args.name) {
                (None, _) => text(&entries),
                (Some(_), Some(_)) => String::new(),
                (Some(owner), None) => {
                    let host = if owner.contains(' ') {
                        "a proxy's"
                    } else {
                        "its"
                    };
                    format!(
                        "{owner} has no sites and no ports; `{PROGRAM} setup site` and `{PROGRAM} setup port` on {host} host add them\n"
                    )
                }
            };
            report.text(
                |_| table.clone(),
                |mesh| table.clone() + &missing_text(&mesh.coverage),
            )
        },
    )?;
    match (empty, &args.name) {
        (Some(owner), Some(name)) => Err(CliError::Failed(format!(
            "{owner} has no site or port {name:?}: `{PROGRAM} sites` lists all"
        ))),
        _ => Ok(()),
    }
}

/// Returns what the report describes, and its entries for [`text`].
fn entries(report: &Scoped<SiteList, MeshSites>) -> (&str, Vec<(&SiteEntry, String)>) {
    let mesh = match report {
        Scoped::Node(list) => {
            let entries = list.sites.iter().chain(&list.ports);
            return (&list.proxy, entries.map(|it| (it, String::new())).collect());
        }
        Scoped::Mesh(mesh) => mesh,
    };
    let (coverage, is_single) = (&mesh.coverage, mesh.coverage.is_single_proxy());
    let entries = mesh
        .sites
        .iter()
        .chain(&mesh.ports)
        .map(|it| match is_single {
            true => (&it.entry, String::new()),
            false => (&it.entry, names(&it.proxies, coverage)),
        });
    let owner = match (is_single, coverage.complete) {
        (true, _) => mesh.proxy.as_str(),
        (false, true) => "the mesh",
        (false, false) => "the part of the mesh that has answered",
    };
    (owner, entries.collect())
}

/// Each entry has the names of its proxies, which are empty for a single proxy.
fn text(entries: &[(&SiteEntry, String)]) -> String {
    let rows = entries.iter().map(|(entry, proxies)| {
        let (tone, state) = match entry.state {
            SiteState::Unavailable => (Tone::Bad, "unavailable"),
            SiteState::Closed => (Tone::Bad, "closed"),
            SiteState::Failing => (Tone::Bad, "failing"),
            SiteState::NoCertificate => (Tone::Bad, "no certificate"),
            SiteState::Degraded => (Tone::Warning, "degraded"),
            SiteState::Ok => (Tone::Plain, "ok"),
            SiteState::Unknown => (Tone::Plain, "unknown"),
        };
        let target = match (&entry.redirect_to, &entry.http_target) {
            (Some(url), _) => format!("redirect to {url}"),
            (None, Some(plain)) => format!("{} (http: {plain})", entry.target),
            (None, None) => entry.target.clone(),
        };
        let row = [
            label(entry),
            state.to_owned(),
            or_dash(entry.redirect_to.is_none().then(|| agents_text(entry))),
            target,
            or_dash(entry.certificate.as_ref().map(certificate_text)),
            access_text(&entry.access),
            proxies.clone(),
        ];
        (tone, row)
    });
    // An empty last column is not printed.
    let at = match entries.iter().all(|(_, proxies)| proxies.is_empty()) {
        true => "",
        false => "AT",
    };
    let headings = [
        "NAME",
        "STATE",
        "AGENT",
        "TARGET",
        "CERTIFICATE",
        "ACCESS",
        at,
    ];
    let entries = entries.iter().map(|(entry, _)| *entry);
    toned_table(headings, rows) + &mistakes(entries.clone()) + &failed_orders(entries)
}

/// Returns a text such as `web-* (near; standby: spare, in use)`.
fn agents_text(entry: &SiteEntry) -> String {
    let standby = entry
        .standby
        .as_ref()
        .map(|standby| match &entry.standby_state {
            Some(state) => format!("standby: {standby}, {}", state.replace('_', " ")),
            None => format!("standby: {standby}"),
        });
    let notes = Vec::from_iter(entry.prefer.clone().into_iter().chain(standby));
    if notes.is_empty() {
        return entry.agent.clone();
    }
    format!("{} ({})", entry.agent, notes.join("; "))
}

fn label(entry: &SiteEntry) -> String {
    match entry.path.as_deref() {
        Some("/") => entry.name.clone(),
        Some(path) => format!("{}{path}", entry.name),
        None if entry.name.starts_with("udp:") => entry.name.clone(),
        None => format!("tcp:{}", entry.name),
    }
}

fn certificate_text(tls: &SiteTls) -> String {
    if let Some(count) = tls.on_demand {
        return format!("{count} on demand");
    }
    let state = match (tls.state, &tls.expiry) {
        (SiteTlsState::Valid, Some(expiry)) => {
            return format!("{} left", span(expiry.left_seconds));
        }
        (SiteTlsState::Valid, None) => "the proxy's",
        (SiteTlsState::Passthrough, _) => "the target's",
        (SiteTlsState::Missing, _) => "missing",
        (SiteTlsState::Failed, _) => "order failed",
        (SiteTlsState::Expired, _) => "expired",
        (SiteTlsState::Pending, _) => "pending",
    };
    state.to_owned()
}

fn access_text(access: &SiteAccess) -> String {
    let level = match access.level {
        AccessLevel::Public => "public",
        AccessLevel::Protected => "protected",
        AccessLevel::Local => "local",
        AccessLevel::Closed => "closed",
    };
    match &access.detail {
        Some(detail) => format!("{level}: {detail}"),
        None => level.to_owned(),
    }
}

fn mistakes<'a>(entries: impl Iterator<Item = &'a SiteEntry>) -> String {
    // An entry can have a row for each proxy.
    let lines: BTreeSet<String> = entries
        .filter_map(|entry| {
            let SiteMistake { what, remedy } = entry.mistake.as_ref()?;
            Some(format!("{}: {what}; {remedy}", label(entry)))
        })
        .collect();
    let mut text = String::new();
    for line in lines.iter().take(ERRORS_MAX) {
        let _ = writeln!(text, "{}", escape::line(line));
    }
    if let more @ 1.. = lines.len().saturating_sub(ERRORS_MAX) {
        let _ = writeln!(text, "{more} more have such a mistake, which --json lists");
    }
    text
}

fn failed_orders<'a>(sites: impl Iterator<Item = &'a SiteEntry>) -> String {
    let failed = sites.filter_map(|site| {
        let tls = site.certificate.as_ref()?;
        Some((&site.name, tls.error.as_ref()?, tls.next_order.as_ref()?))
    });
    // The paths of a name share its certificate.
    let mut failed = Vec::from_iter(failed);
    failed.dedup();
    let mut text = String::new();
    for (name, error, next) in failed.iter().take(ERRORS_MAX) {
        let line = format!(
            "the order for {name} failed: {error}; the next one is at {next}, or when you run `{PROGRAM} certs retry`"
        );
        let _ = writeln!(text, "{}", escape::line(&line));
    }
    if let more @ 1.. = failed.len().saturating_sub(ERRORS_MAX) {
        let _ = writeln!(text, "{more} more orders failed, which --json lists");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_orders_are_named_once_and_bounded() {
        let sites = (0..20).map(|number| {
            json!({
                "name": format!("s{}.test", number / 2), "path": format!("/{number}"), "state": "no_certificate",
                "agent": "a1", "target": "service:web", "access": { "level": "public", "protected_by": [] },
                "certificate": { "state": "failed", "acme": true, "error": "no\u{1b}[2J\nDNS", "next_order": "noon" },
            })
        });
        let sites: Vec<SiteEntry> = serde_json::from_value(sites.collect()).unwrap();
        let text = failed_orders(sites.iter());
        assert_eq!(text.lines().count(), ERRORS_MAX + 1, "{text}");
        assert!(text.contains("s7.test failed") && !text.contains('\u{1b}'));
        assert!(text.ends_with("2 more orders failed, which --json lists\n"));
    }
}
