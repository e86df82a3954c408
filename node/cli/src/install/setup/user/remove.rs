//! `mesh setup user --remove`: revokes the user's certificates, and deletes the grant.

use std::time::Duration;

use certs::format_utc;
use mesh_config::DenyEntry;
use mesh_io::clock::WallClock;
use mesh_proto::name::NodeName;

use super::other_rights;
use crate::client::admin;
use crate::install::certs::deny::{Delivery, deny_at};
use crate::install::setup::HostArgs;
use crate::install::setup::execute::execute;
use crate::install::setup::host::Host;
use crate::install::setup::node::{Proxy, stage};
use crate::install::setup::plan::{Content, Plan};
use crate::install::setup::verify::Running;
use crate::operate::checks::Finding;
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::print;
use crate::terminal::program::PROGRAM;

/// A removal that fails before its first step must not look like a revocation.
pub(super) fn with_revocation(mut error: CliError, user: &NodeName) -> CliError {
    let (CliError::Usage(text) | CliError::Failed(text)) = &mut error;
    *text += &format!(
        "\n{user} is not revoked yet: `{PROGRAM} certs deny user:{user}` does that at once"
    );
    error
}

/// The revocation comes first, because it ends open connections also at a proxy that has not been upgraded. A later join file for the name works again.
pub(super) fn remove(
    user: &NodeName,
    host: &Host,
    options: &HostArgs,
    proxy: &Proxy,
    mut plan: Plan,
) -> Result<(), CliError> {
    plan.remove(proxy.file.clone(), Content::Config);
    plan.mark_as_removal(&format!("the grant of {user}"));
    let checked = stage(&mut plan, &proxy.file, "").and_then(|_| plan.changes(false));
    checked.map_err(|error| with_revocation(error, user))?;
    plan.warnings.extend(other_rights(proxy, user));
    let until = WallClock::system().unix_time() + 1;
    let entry = format!("user:{user} issued-before {}", format_utc(until));
    let denied = (!options.dry_run).then(|| block_on(deny(proxy, &entry)));
    if !proxy.file.exists() && !matches!(&denied, Some(Ok((_, true)))) {
        plan.warnings.push(Finding::warning(
            "user",
            format!("{user} has no grant from `{PROGRAM} setup user`, and no known connection"),
            "check the name; its certificates are denied all the same",
        ));
    }
    let mut errors = match denied {
        None => print(&format!("would deny {entry}\n")).map(|()| Vec::new())?,
        Some(Ok((delivery, _))) => unfinished(user, &delivery)?,
        Some(Err(error)) => vec![format!(
            "the certificates of {user} are not revoked: {error}; correct the cause and repeat this command"
        )],
    };
    let executed = execute(plan, host, options);
    if errors.is_empty() {
        return executed;
    }
    errors.extend(executed.err().map(|error| error.to_string()));
    admin::join_errors(&errors).map_err(failed)
}

/// Also returns whether the entry has closed a connection.
async fn deny(proxy: &Proxy, line: &str) -> Result<(Delivery, bool), CliError> {
    let entry = DenyEntry::parse(line, &proxy.spec.common.cluster).map_err(usage)?;
    let node = Running::of(&proxy.spec.common).await;
    let client = node.map_err(|finding| failed(finding.found))?.client;
    print(&format!("denying {line}\n"))?;
    let (delivery, found) = deny_at(&client, &entry).await?;
    // The entry also covers a certificate that is issued in this second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let has_matched = found.is_some_and(|found| !found.connected.is_empty());
    Ok((delivery, has_matched))
}

/// Prints which proxies have the entry, and returns the errors for the running ones that lack it.
fn unfinished(user: &NodeName, delivery: &Delivery) -> Result<Vec<String>, CliError> {
    delivery.print()?;
    let mut errors = delivery.failures();
    if !errors.is_empty() {
        errors.push(format!(
            "the removal of {user} is not complete until every proxy has saved the entry"
        ));
    }
    Ok(errors)
}
