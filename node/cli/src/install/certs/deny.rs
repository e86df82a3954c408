//! `mesh certs deny`: adds an entry to `tls.deny` at every proxy and at the signer.

mod delivery;
mod matches;

use certs::{Kind, format_utc};
use clap::Args;
use mesh_config::api::admin_api::DenyMatches;
use mesh_config::{DenyEntry, DenyList};
use mesh_io::clock::WallClock;
use mesh_user::UserConfig;

pub(crate) use self::delivery::{Denial, how_to_retire};
use crate::client::admin::{self, AdminArgs};
use crate::terminal::error::CliError;
use crate::terminal::print::remark;
use crate::terminal::program;

/// The time to enter a suggested entry and to deliver it to all proxies.
const DELIVERY_MARGIN_SECS: i64 = 60;

#[derive(Debug, Args)]
pub(super) struct DenyArgs {
    /// `agent:a1`, `agent:a1 issued-before 2026-12-20T10:00:00Z`, or `serial NUMBER`; also with `user:` and `proxy:`.
    /// The email address of a person with single sign-on can replace `user:NAME`.
    #[arg(required = true)]
    entry: Vec<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn run(args: &DenyArgs) -> Result<(), CliError> {
    admin::with_client(&args.admin, async |client| {
        let text = client.resolve_address(&args.entry.join(" ")).await?;
        let user = client.user_config();
        let entry = check_entry(&text, user)?;
        let denial = Denial::send(client, user, &text).await?;
        if let Some(why) = &denial.signer_error {
            remark(&format!("warning: {why}\n"));
        } else if denial.signer == Some(false) {
            remark(
                "note: no signer is connected: if the cluster has one, repeat the command when it is back\n",
            );
        }
        for line in denial.missed() {
            remark(&format!("warning: {line}\n"));
        }
        for name in &denial.absent_followers {
            remark(&format!(
                "warning: not denied at {name} yet: it is stopped or cut off, and gets the entry when it reaches its source\n"
            ));
        }
        let reports = Vec::from_iter(denial.reports());
        for line in matches::describe(&entry, &reports, denial.signer.is_some()) {
            remark(&format!("{line}\n"));
        }
        if !is_of_other_cluster(&entry, user)
            && let Some(lines) = step_at_agents(&entry, &text, &reports)
        {
            remark(&lines);
        }
        // The clock is read last, because a thief can renew until every proxy has the entry.
        if let Some(note) = next_step(
            &entry,
            denial.signer.is_some(),
            WallClock::system().unix_time(),
        ) {
            remark(&format!("note: {note}\n"));
        }
        admin::join_errors(&denial.failures()).map_err(CliError::Failed)
    })
}

fn check_entry(text: &str, user: Option<&UserConfig>) -> Result<DenyEntry, CliError> {
    // Without an identity, only the syntax matters here.
    let cluster = match user {
        Some(user) => user.credentials.identity().cluster.clone(),
        None => "example.com".parse().map_err(super::usage)?,
    };
    let entry = DenyEntry::parse(text, &cluster).map_err(|remedy| {
        CliError::Usage(format!("{text:?} is not an entry of tls.deny: {remedy}"))
    })?;
    let list = DenyList::of(entry.clone());
    if user.is_some_and(|user| list.denies(&user.credentials)) {
        return Err(CliError::Usage(
            "the entry denies the certificate of --identity, so no proxy could confirm it: use another certificate with the right `admin`".into(),
        ));
    }
    Ok(entry)
}

/// Without an identity, the own cluster is unknown.
fn is_of_other_cluster(entry: &DenyEntry, user: Option<&UserConfig>) -> bool {
    let (DenyEntry::Identity(who) | DenyEntry::IssuedBefore(who, _)) = entry else {
        return false;
    };
    user.is_some_and(|user| user.credentials.identity().cluster != who.cluster)
}

/// Returns what remains to do if the entry may revoke a proxy. Agents dial that proxy themselves, so no other proxy can
/// keep it from their services.
fn step_at_agents(
    entry: &DenyEntry,
    text: &str,
    reports: &[Option<&DenyMatches>],
) -> Option<String> {
    let matched = || {
        reports
            .iter()
            .flatten()
            .flat_map(|report| &report.connected)
    };
    let proxy_prefix = format!("{}:", Kind::Proxy);
    let is_serial = matches!(entry, DenyEntry::Serial(_));
    let beginning = if entry.names_proxy() || matched().any(|who| who.starts_with(&proxy_prefix)) {
        "warning: the revoked proxy"
    } else if is_serial && matched().next().is_none() {
        // Only a connection shows whose certificate has the number.
        "note: if this is the certificate of a proxy, it"
    } else {
        return None;
    };
    // A valid entry has no character that a shell would interpret.
    let words: Vec<&str> = text.split_whitespace().collect();
    Some(format!(
        "{beginning} still reaches the services of all agents that lack the entry: add it to the file of tls.deny at each \
         agent, or run this on the host of each agent from `mesh setup`\nnext: {} setup deny {}\n",
        program::name(),
        words.join(" ")
    ))
}

/// Returns advice if the entry misses a certificate that was just renewed, or covers a replacement that is issued now.
fn next_step(entry: &DenyEntry, may_renew: bool, now: i64) -> Option<String> {
    let (who, hint) = match entry {
        DenyEntry::Identity(_) | DenyEntry::EnrolledBy(_) => return None,
        DenyEntry::IssuedBefore(_, time) if *time > now => {
            return Some(format!(
                "issue the replacement after {}, because an earlier one is denied too",
                format_utc(*time)
            ));
        }
        DenyEntry::IssuedBefore(who, _) => (format!("{}:{}", who.kind, who.name), ""),
        DenyEntry::Serial(_) => (
            "KIND:NAME".into(),
            ", with the kind and name of the certificate",
        ),
    };
    let time = format_utc(now + DELIVERY_MARGIN_SECS);
    may_renew.then(|| {
        format!("with a signer, the thief may have a renewed certificate that this entry does not cover: \
            also deny \"{who} issued-before {time}\"{hint}")
    })
}
