//! The key of the ssh CA. A run without `--ssh` keeps it, because people's shells depend on it.

use certs::ssh::SshKey;
use mesh_config::setup_layout::may_exist;
use mesh_io::message::shell_word;
use serde_json::Value;

use super::SsoArgs;
use crate::install::certs::ssh_ca::SSH_CA_FILE;
use crate::install::setup::host::Host;
use crate::install::setup::node::find_config;
use crate::install::setup::plan::{Content, Plan};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program::PROGRAM;

pub(super) const KEY: &str = "ssh_ca_file";

/// Returns the value of [`KEY`], and plans the key unless it exists: machines trust it, so no run replaces it. `old` is
/// the installed table `[sso]`.
pub(super) fn prepare<'a>(
    plan: &mut Plan,
    args: &SsoArgs,
    host: &Host,
    old: &'a Value,
) -> Result<Option<&'a str>, CliError> {
    let path = host.signer_dir.join(SSH_CA_FILE);
    let exists = may_exist(&path);
    let shown = path.display();
    let configured = old[KEY].as_str();
    if (args.ssh || exists) && find_config(host, args.name.as_ref(), "proxy")?.is_some() {
        plan.notices.push(format!(
            "the key of the ssh CA, {shown}, is on the host of a proxy: an intruder on this public host gets a shell on \
             every machine that trusts it; move the signer to a host of its own"
        ));
    }
    if args.no_ssh {
        if configured.is_some() {
            let notice = "new logins get no ssh certificate any more, and existing ones work until their login ends";
            plan.notices.push(notice.into());
        }
        return Ok(None);
    }
    if !args.ssh {
        return configured.map(|file| keep(plan, host, file)).transpose();
    }
    if !exists {
        if configured.is_some() {
            plan.notices.push(format!(
                "{shown} is missing, and no machine trusts a new ssh CA: restore the key from a backup, or repeat \
                 `{PROGRAM} setup ssh` with --replace on each machine"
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
        "For ssh, save the output of `{PROGRAM} certs ssh-ca --dir {}` as ssh-ca.pub, copy it to each machine, and run \
         `{PROGRAM} setup ssh ssh-ca.pub --account ACCOUNT=group:ops` there, with your account and group.\n",
        shell_word(&host.signer_dir)
    );
    Ok(Some(SSH_CA_FILE))
}

fn keep<'a>(plan: &mut Plan, host: &Host, file: &'a str) -> Result<&'a str, CliError> {
    let path = host.signer_dir.join(file);
    if !may_exist(&path) {
        return Err(usage(format!(
            "the key of the ssh CA, {}, is missing, so nothing was changed: restore it from a backup, add --ssh for a \
             new one, or turn ssh certificates off with --no-ssh --replace",
            path.display()
        )));
    }
    plan.next += "Logins keep their ssh certificates. To turn them off, add --no-ssh --replace.\n";
    Ok(file)
}
