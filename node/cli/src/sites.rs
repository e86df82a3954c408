//! `mesh sites`: lists the sites and ports of a proxy.

use std::fmt::Write as _;

use clap::Args;
use mesh_core::api::admin_api::{
    AccessLevel, SiteAccess, SiteEntry, SiteList, SiteState, SiteTls, SiteTlsState, SitesQuery,
};
use mesh_io::escape;

use super::CliError;
use super::client::{AdminArgs, AdminClient, ClientError, with_query};
use super::status::{OutputArgs, show_with};
use super::table::{Tone, or_dash, span, toned_table};

/// The most failed orders whose errors follow the table, because one cause can affect every site.
const ERRORS_MAX: usize = 8;

/// Arguments of `mesh sites`.
#[derive(Debug, Args)]
pub(super) struct SitesArgs {
    /// Only the sites that serve this host name, or this port, as in 5432 or udp:53.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Fails if the node does not answer or is an agent, or if the text has no row for the requested name.
pub(super) fn run(args: &SitesArgs) -> Result<(), CliError> {
    let name = args.name.clone();
    let path = with_query("/api/v1/sites", &SitesQuery { name });
    let fetch = async |client: &AdminClient| client.get(&path).await.map_err(name_old_node);
    let mut empty_proxy = None;
    show_with(&args.admin, &args.output, fetch, |list: &SiteList| {
        let is_empty = list.sites.is_empty() && list.ports.is_empty();
        empty_proxy = is_empty.then(|| escape::line(&list.proxy).into_owned());
        match (&empty_proxy, &args.name) {
            (None, _) => text(list),
            (Some(_), Some(_)) => String::new(),
            (Some(proxy), None) => format!(
                "{proxy} has no sites and no ports; `mesh setup site` and `mesh setup port` on its host add them\n"
            ),
        }
    })?;
    match (empty_proxy, &args.name) {
        (Some(proxy), Some(name)) => Err(CliError::Failed(format!(
            "{proxy} has no site or port {name:?}: `mesh sites` lists all"
        ))),
        _ => Ok(()),
    }
}

fn name_old_node(mut error: ClientError) -> ClientError {
    if let ClientError::Refused {
        reason,
        is_unknown_route: true,
        ..
    } = &mut error
    {
        "it is too old to list its sites: upgrade it, or run `mesh config show` on the proxy's host"
            .clone_into(reason);
    }
    error
}

fn text(list: &SiteList) -> String {
    let rows = list.sites.iter().chain(&list.ports).map(|entry| {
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
            or_dash(entry.redirect_to.is_none().then(|| entry.agent.clone())),
            target,
            or_dash(entry.certificate.as_ref().map(certificate_text)),
            access_text(&entry.access),
        ];
        (tone, row)
    });
    let headings = ["NAME", "STATE", "AGENT", "TARGET", "CERTIFICATE", "ACCESS"];
    toned_table(headings, rows) + &failed_orders(&list.sites)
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

fn failed_orders(sites: &[SiteEntry]) -> String {
    let failed = sites.iter().filter_map(|site| {
        let tls = site.certificate.as_ref()?;
        Some((&site.name, tls.error.as_ref()?, tls.next_order.as_ref()?))
    });
    // The paths of a name share its certificate.
    let mut failed = Vec::from_iter(failed);
    failed.dedup();
    let mut text = String::new();
    for (name, error, next) in failed.iter().take(ERRORS_MAX) {
        let line = format!(
            "the order for {name} failed: {error}; the next one is at {next}, or when you run `mesh certs retry`"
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
        let text = failed_orders(&sites);
        assert_eq!(text.lines().count(), ERRORS_MAX + 1, "{text}");
        assert!(text.contains("s7.test failed") && !text.contains('\u{1b}'));
        assert!(text.ends_with("2 more orders failed, which --json lists\n"));
    }

    #[test]
    fn a_node_without_the_route_is_called_too_old() {
        let [old, refusing] = [true, false].map(|is_unknown_route| {
            let error = ClientError::Refused {
                url: "http://127.0.0.1:7480".into(),
                reason: "no".into(),
                status: http::StatusCode::NOT_FOUND,
                is_unknown_route,
            };
            name_old_node(error).to_string()
        });
        assert!(old.contains("too old") && !refusing.contains("too old"));
    }
}
