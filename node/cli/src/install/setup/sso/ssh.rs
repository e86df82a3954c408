//! `--ssh`: the key of the ssh CA.

use certs::ssh::SshKey;
use mesh_core::config::setup_layout::may_exist;
use mesh_io::message::shell_word;

use super::SsoArgs;
use crate::install::certs::serve::SSO_FILE;
use crate::install::certs::ssh_ca::SSH_CA_FILE;
use crate::install::setup::host::Host;
use crate::install::setup::node::{find_config, values_in};
use crate::install::setup::plan::{Content, Plan};
use crate::terminal::error::{CliError, failed};

pub(super) const KEY: &str = "ssh_ca_file";

/// Plans the key unless it exists: machines trust it, so no run replaces it.
pub(super) fn prepare(plan: &mut Plan, args: &SsoArgs, host: &Host) -> Result<(), CliError> {
    let path = host.signer_dir.join(SSH_CA_FILE);
    let (exists, shown) = (may_exist(&path), path.display());
    let is_enabled =
        values_in(&host.signer_dir.join(SSO_FILE)).is_ok_and(|old| !old["sso"][KEY].is_null());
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
         `mesh setup ssh ssh-ca.pub --account ACCOUNT=group:ops` there, with your account and group.\n",
        shell_word(&host.signer_dir)
    );
    Ok(())
}
