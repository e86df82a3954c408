//! `--ssh`: the key of the ssh CA, and its line in the signer's config.

use std::path::Path;

use certs::ssh::SshKey;
use mesh_core::config::setup_layout::may_exist;
use mesh_io::message::shell_word;

use super::SsoArgs;
use crate::install::certs::serve::SSO_FILE;
use crate::install::certs::ssh_ca::SSH_CA_FILE;
use crate::install::setup::checksum;
use crate::install::setup::host::Host;
use crate::install::setup::node::find_config;
use crate::install::setup::plan::{Content, Plan, read};
use crate::terminal::error::{CliError, failed};

const KEY: &str = "ssh_ca_file";

/// Plans the key unless it exists: machines trust it, so no run replaces it.
pub(super) fn prepare(plan: &mut Plan, args: &SsoArgs, host: &Host) -> Result<(), CliError> {
    let path = host.signer_dir.join(SSH_CA_FILE);
    let (exists, shown) = (may_exist(&path), path.display());
    let is_enabled = read(&host.signer_dir.join(SSO_FILE)).is_ok_and(|text| has_key(&text));
    if (args.ssh || exists) && find_config(host, args.name.as_ref(), "proxy")?.is_some() {
        plan.notices.push(format!(
            "the key of the ssh CA, {shown}, is on the host of a proxy: an intruder on this public host gets a shell on \
             every machine that trusts it; move the signer to a host of its own"
        ));
    }
    if !args.ssh {
        if is_enabled {
            let notice = "new logins get no ssh certificate any more: add --ssh to keep them";
            plan.notices.push(notice.into());
        }
        return Ok(());
    }
    if !exists {
        if is_enabled {
            plan.notices.push(format!(
                "{shown} is missing, and no machine trusts a new ssh CA: restore the key from a backup, or repeat \
                 `mesh setup ssh` with --replace on each machine"
            ));
        }
        let key = SshKey::generate().and_then(|key| key.to_text());
        plan.file(
            path,
            &key.map_err(failed)?,
            Content::Opaque,
            host.signer_owner,
        );
    }
    plan.next += &format!(
        "For ssh, save the output of `mesh certs ssh-ca --dir {}` as ssh-ca.pub, copy it to each machine, and run \
         `mesh setup ssh ssh-ca.pub --account ACCOUNT=group:NAME` there.\n",
        shell_word(&host.signer_dir)
    );
    Ok(())
}

/// Adds the key to the `wanted` config. If the file at `path` has all other lines of that, it gains only this one, and
/// keeps the operator's additions.
pub(super) fn config(args: &SsoArgs, path: &Path, wanted: String) -> (String, Content) {
    if !args.ssh {
        return (wanted, Content::Beginning);
    }
    let table = format!("\n[sso]\n{KEY} = \"{SSH_CA_FILE}\"\n");
    let with_key = |text: &str| text.replacen("\n[sso]\n", &table, 1);
    let existing = read(path).unwrap_or_default();
    // With the key, the file is compared as in every other run.
    if !has_key(&existing) && checksum::strip(&existing).starts_with(&wanted) {
        (with_key(&existing), Content::Changed)
    } else {
        (with_key(&wanted), Content::Beginning)
    }
}

fn has_key(config: &str) -> bool {
    config
        .lines()
        .any(|line| line.trim_start().starts_with(KEY))
}
