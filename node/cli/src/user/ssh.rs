//! `mesh ssh`: starts the system's ssh with the options of `mesh ssh-config`.

use std::ffi::OsString;
use std::process::Command;

use clap::Args;
use mesh_proto::name::NodeName;

use super::ssh_options::{SshOptionArgs, SshOptions};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program::PROGRAM;

/// The options of OpenSSH that take a value.
const WITH_VALUE: &str = "BDEFIJLOPQRSWbceilmopw";

/// Arguments of `mesh ssh`.
#[derive(Debug, Args)]
pub(crate) struct SshArgs {
    #[command(flatten)]
    options: SshOptionArgs,
    /// The arguments of ssh: its options, [ACCOUNT@]AGENT, and a command. They follow the options of this command.
    #[arg(
        value_name = "ARGUMENT",
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<OsString>,
}

pub(crate) fn run(args: &SshArgs) -> Result<(), CliError> {
    let options = SshOptions::new(&args.options, "ssh")?;
    let arguments = with_full_host(&args.arguments, options.cluster.as_str()).map_err(usage)?;
    let mut ssh = Command::new("ssh");
    for option in options.certificates.iter().chain([&options.proxy_command]) {
        ssh.args(["-o", option]);
    }
    let Err(error) = mesh_os::process::replace(ssh.args(arguments));
    Err(failed(format!(
        "cannot start ssh: {error}; install the OpenSSH client, and add it to PATH"
    )))
}

/// Adds the cluster to the agent's name, so that known hosts and the user's config apply as with `mesh ssh-config`.
fn with_full_host(arguments: &[OsString], cluster: &str) -> Result<Vec<OsString>, String> {
    const NO_AGENT: &str =
        "the destination is not an agent: write [ACCOUNT@]AGENT, as in deploy@a1";
    let mut arguments = arguments.to_vec();
    let mut rest = arguments.iter_mut();
    let destination = loop {
        let argument = rest.next().ok_or(NO_AGENT)?;
        let text = argument.to_string_lossy().into_owned();
        let Some(flags) = text.strip_prefix('-') else {
            break argument;
        };
        if flags.len() > 1 && flags.starts_with('-') {
            return Err(format!(
                "ssh has no long options: put those of `{PROGRAM} ssh --help` first"
            ));
        }
        if flags
            .find(|flag| WITH_VALUE.contains(flag))
            .is_some_and(|at| at + 1 == flags.len())
        {
            rest.next();
        }
    };
    let host = destination
        .to_str()
        .and_then(|text| text.rsplit('@').next());
    let host = host.ok_or(NO_AGENT)?.to_ascii_lowercase();
    // ssh puts the name into a shell command.
    if host
        .split('.')
        .any(|label| label.parse::<NodeName>().is_err())
    {
        return Err(NO_AGENT.into());
    }
    if !host.contains('.') {
        destination.push(format!(".{cluster}"));
    }
    Ok(arguments)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    ssh_arguments,
    ["-tp 22 -lé -- a@b@a1 ls -l"],
    |text: &str| {
        let given = Vec::from_iter(text.split(' ').map(OsString::from));
        if let Ok(passed) = with_full_host(&given, "a.test") {
            let changed = passed.iter().zip(&given).filter(|(new, old)| new != old);
            assert!(passed.len() == given.len() && changed.count() <= 1);
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_destination_gets_the_cluster() {
        let words = |line: &str| Vec::from_iter(line.split(' ').map(OsString::from));
        for line in [
            "a1+ a2",
            "-l b -tp 22 -oUser=c a1+ -v",
            "-v -- a.b@c@A1+ ls --all",
            "a1.b.test",
        ] {
            let passed = with_full_host(&words(&line.replace('+', "")), "a.test");
            assert_eq!(passed, Ok(words(&line.replace('+', ".a.test"))));
        }
        for line in ["-l a1", "a@", "'$(id)'", "a1/unix:/x", "-v --target b:1 a1"] {
            assert!(with_full_host(&words(line), "a.test").is_err(), "{line}");
        }
    }
}
