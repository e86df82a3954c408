//! `mesh setup ssh`: lets accounts of this host accept the ssh certificates of single sign-on. It changes one marked
//! line of their authorized keys, and never the config of sshd.
//!
//! | file | contents |
//! |---|---|
//! | `line.rs` | the line, and the arguments that it contains |
//! | `keys_file.rs` | reads and replaces a file of authorized keys |
//! | `sshd.rs` | the files that sshd reads, and the settings with which it would refuse a login |

mod keys_file;
mod line;
mod sshd;

use std::path::PathBuf;

use certs::ssh::SshPublicKey;
use clap::Args;
use mesh_os::account::Account;

use self::keys_file::KeysFile;
use self::line::AccountArg;
use self::sshd::SshdSettings;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::input::read_input;
use crate::terminal::print::{print, remark};
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct SshArgs {
    /// The public key that `mesh certs ssh-ca` prints on the signer's host, or - for standard input.
    #[arg(required_unless_present = "remove")]
    file: Option<PathBuf>,
    /// An existing account and who may use it, as in `deploy=group:ops,user:sso-bob`; may be repeated.
    #[arg(long, value_name = "ACCOUNT=WHO", required = true)]
    account: Vec<AccountArg>,
    /// The address or network from which the agent connects to sshd, if it runs on a bastion or in a container; may be
    /// repeated. Connections from there bypass grants and denials.
    #[arg(long, value_name = "IP[/BITS]", value_delimiter = ',', value_parser = line::network, default_value = "127.0.0.1,::1")]
    from: Vec<String>,
    /// The config of sshd, if it is not the default one. It is only read.
    #[arg(long, value_name = "FILE")]
    sshd_config: Option<PathBuf>,
    /// Replace the line of an earlier run, to change the CA, the people or the addresses.
    #[arg(long)]
    replace: bool,
    /// Remove the line of each account. --account then needs only the name.
    #[arg(long, conflicts_with = "replace")]
    remove: bool,
    /// Print only the line of each account, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// The change for one account.
struct AccountChange {
    account: Account,
    sshd: SshdSettings,
    /// Each file, with the marked line that it must have. That with a line comes first, so that a failure leaves one.
    files: Vec<(KeysFile, Option<String>)>,
}

pub(super) fn run(args: &SshArgs) -> Result<(), CliError> {
    let mut changes = Vec::new();
    for (name, line) in lines(args)? {
        if let Some(line) = line.as_ref().filter(|_| args.dry_run) {
            print(&format!("{line}\n"))?;
        }
        match AccountChange::plan(args, name, line) {
            Ok(change) => changes.push(change),
            // The line may be meant for another host.
            Err(why) if args.dry_run && !args.remove => {
                remark(&format!("warning: on this host, {why}\n"));
            }
            Err(why) => return Err(failed(format!("{why}\nnothing was changed"))),
        }
    }
    for change in &changes {
        if args.dry_run {
            change.preview(args.remove)?;
        } else {
            change.apply()?;
        }
        for warning in change.warnings() {
            remark(&format!("warning: {warning}\n"));
        }
    }
    match changes.first().filter(|_| !args.remove && !args.dry_run) {
        Some(AccountChange { account, .. }) => print(&format!(
            "next: on your own machine, run `{PROGRAM} login` and `{PROGRAM} ssh {}@AGENT`\n",
            account.name
        )),
        None => Ok(()),
    }
}

/// Returns each account once, with its line unless that is to be removed.
fn lines(args: &SshArgs) -> Result<Vec<(&str, Option<String>)>, CliError> {
    let mut authority = None;
    if let Some(file) = args.file.as_ref().filter(|_| !args.remove) {
        let (name, text) = read_input(file)?;
        authority = Some(text.parse::<SshPublicKey>().map_err(|why| {
            let name = name.display();
            usage(format!(
                "{name} {why}: use the output of `{PROGRAM} certs ssh-ca`"
            ))
        })?);
    }
    let mut lines: Vec<(&str, _)> = Vec::new();
    for AccountArg { name, principals } in &args.account {
        if principals.is_empty() && !args.remove {
            return Err(usage(format!(
                "--account {name} admits no one: add a group, as in {name}=group:ops"
            )));
        }
        if lines.iter().all(|(known, _)| known != name) {
            let all = args.principals(name);
            let line = authority
                .as_ref()
                .map(|key| line::new(key, &all, &args.from));
            lines.push((name, line));
        }
    }
    Ok(lines)
}

/// An operator who names a group with `--remove` does not expect that others lose their access too.
fn check_removal(files: &[KeysFile], named: &[String]) -> Result<(), String> {
    let mut lines = files.iter().flat_map(|file| line::marked(&file.content));
    match lines.find(|old| !named.is_empty() && line::admits_others(old, named)) {
        Some(old) => Err(format!(
            "this line also admits others:\n  {old}\nname those who stay and use --replace, or name only the account to remove all"
        )),
        None => Ok(()),
    }
}

impl SshArgs {
    /// Those of each `--account` with this name.
    fn principals(&self, name: &str) -> Vec<String> {
        let same = self.account.iter().filter(|account| account.name == name);
        same.flat_map(|account| account.principals.clone())
            .collect()
    }
}

impl AccountChange {
    fn plan(args: &SshArgs, name: &str, mut line: Option<String>) -> Result<Self, String> {
        let account = Account::find(name)
            .map_err(|error| format!("cannot look up the account {name}: {error}"))?
            .ok_or_else(|| format!("the account {name} does not exist: create it first"))?;
        let client = args.from.first().and_then(|from| from.split('/').next());
        let config = args.sshd_config.as_deref();
        let sshd = match SshdSettings::query(config, name, client.unwrap_or_default()) {
            Ok(sshd) => sshd,
            Err(why) if config.is_some() => return Err(why),
            Err(why) => {
                remark(&format!("warning: assuming the defaults of sshd: {why}\n"));
                SshdSettings::default()
            }
        };
        let mut files: Vec<KeysFile> = Vec::new();
        for path in sshd.keys_files(&account)? {
            let file = KeysFile::read(&account, &path)?;
            if files.iter().all(|known| known.path != file.path) {
                files.push(file);
            }
        }
        for file in files.iter().filter(|_| !args.replace && !args.remove) {
            if let Some(old) = line::marked(&file.content).find(|old| Some(old) != line.as_ref()) {
                return Err(format!(
                    "{} has another line of this command:\n  {old}\nname everyone who must keep access, and add --replace",
                    file.path.display()
                ));
            }
        }
        if args.remove {
            check_removal(&files, &args.principals(name))?;
        }
        let has_line = |file: &KeysFile| line::marked(&file.content).next().is_some();
        if let Some(index) = files.iter().position(has_line) {
            files.swap(0, index);
        } else if (args.remove || args.replace) && !sshd.is_known() {
            return Err(format!(
                "the default files of {name} have no line of this command, but sshd may read others: check its AuthorizedKeysFile"
            ));
        }
        Ok(Self {
            files: Vec::from_iter(files.into_iter().map(|file| (file, line.take()))),
            account,
            sshd,
        })
    }

    /// The files that change, with their new line and content.
    fn edits(&self) -> impl Iterator<Item = (&KeysFile, Option<&str>, Vec<u8>)> {
        self.files.iter().filter_map(|(file, line)| {
            let content = line::set(&file.content, line.as_deref());
            (content != file.content).then_some((file, line.as_deref(), content))
        })
    }

    fn preview(&self, is_removal: bool) -> Result<(), CliError> {
        for (file, ..) in self.edits() {
            for old in line::marked(&file.content).filter(|_| is_removal) {
                print(&format!("{old}\n"))?;
            }
            remark(&format!("note: would change {}\n", file.path.display()));
        }
        Ok(())
    }

    fn apply(&self) -> Result<(), CliError> {
        let name = &self.account.name;
        if self.edits().next().is_none() {
            return print(&format!("the keys of {name} need no change\n"));
        }
        for (file, line, content) in self.edits() {
            let shown = file.path.display();
            file.write(&self.account, &content).map_err(|error| {
                failed(format!(
                    "cannot change {shown} for {name}: {error}; its keys still work: correct the cause and repeat this \
                     command, or edit the file with the line that --dry-run prints"
                ))
            })?;
            let mut report = format!("changed {shown}\n");
            report.extend(line::marked(&file.content).map(|old| format!("  - {old}\n")));
            report.extend(line.map(|new| format!("  + {new}\n")));
            print(&report)?;
        }
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
        let others = self
            .files
            .iter()
            .map(|(file, _)| (file, line::other_keys(&file.content)));
        let others = Vec::from_iter(others.filter(|(_, keys)| !keys.is_empty()));
        let mut warnings = match self.files.first() {
            Some((file, Some(_))) => self.sshd.obstacles(&self.account, &file.path),
            _ => Vec::new(),
        };
        let loses_line = self
            .edits()
            .any(|(file, ..)| line::marked(&file.content).next().is_some());
        if loses_line && others.is_empty() {
            warnings.push(format!("{} has no other authorized key: check that you can still log in before you end this session", self.account.name));
        }
        for (file, keys) in others {
            if keys.iter().any(|key| key.contains("cert-authority")) {
                warnings.push(format!(
                    "{} also trusts a CA in a line that this command does not manage: remove it if it has an old key of the mesh",
                    file.path.display()
                ));
            }
        }
        warnings
    }
}
