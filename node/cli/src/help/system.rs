//! What the command line offers on a system that lacks features, or that has another shell.

use clap::Command;
use mesh_os::shell::Shell;
use mesh_os::{Feature, Unsupported};

/// The commands that need a feature. Without it they are refused, and no help, completion or suggestion has them.
const COMMANDS_BY_FEATURE: &[(&[&str], Feature)] = &[
    (&["demo"], Feature::Demo),
    (&["setup", "cluster"], Feature::Proxy),
    (&["setup", "proxy"], Feature::Proxy),
    (&["setup", "source"], Feature::Proxy),
    (&["setup", "follow"], Feature::Proxy),
    (&["setup", "site"], Feature::Proxy),
    (&["setup", "password"], Feature::Proxy),
    (&["setup", "port"], Feature::Proxy),
    (&["setup", "user"], Feature::Proxy),
    (&["setup", "sso"], Feature::Proxy),
    (&["setup", "ssh"], Feature::SshAccounts),
    (&["setup", "renew"], Feature::Proxy),
    (&["config", "recover"], Feature::Proxy),
    (&["certs", "serve"], Feature::Signer),
    (&["session"], Feature::Sessions),
    (&["manual"], Feature::ManPages),
    (&["tap"], Feature::Tap),
    // Other tools have these commands.
    (&["proxy"], Feature::Proxy),
    (&["server"], Feature::Proxy),
];

/// Parts of the help that need a feature, and their replacements.
#[rustfmt::skip]
const FEATURE_TEXTS: &[(Feature, &str, &str)] = &[
    (Feature::Proxy, "Set up this host as a proxy or an agent, or publish a site", "Set up this host as an agent"),
    (Feature::Proxy, "running a proxy or an agent", "running an agent"),
    (Feature::Proxy, "\n  mesh config init proxy --join proxy-1.join --output proxy.toml", ""),
    (Feature::Proxy, "\n  mesh config init proxy --production --name p1 --include conf.d --output /etc/mesh/p1.toml", ""),
    (Feature::Proxy, "--config /etc/mesh/proxy-1.toml", "--config agent.toml"),
    (Feature::Proxy, " Without a CA in the default, that in /var/lib/mesh-signer is used, and the working directory gets the output.", ""),
    (Feature::Proxy, " Without a CA in the default, that in /var/lib/mesh-signer is used.", ""),
    (Feature::Proxy, "--config proxy.toml", "--config agent.toml"),
    (Feature::UnixSockets, "\n  mesh forward unix:/tmp/db.sock:db-1/unix:/run/postgresql/.s.PGSQL.5432", ""),
    (Feature::UnixSockets, ", unix:/path or ", " or "),
    (Feature::UnixSockets, ", unix:PATH or ", " or "),
    (Feature::UnixSockets, ", or `unix:PATH`", ""),
    (Feature::UnixSockets, ", or else the socket of this host's node", ""),
    (Feature::UnixSockets, "BIND or unix:/path", "BIND"),
];

/// Parts of the help for a POSIX shell, and their forms for PowerShell.
#[rustfmt::skip]
const POWERSHELL_TEXTS: &[(&str, &str)] = &[
    ("completions bash > mesh.bash  # then: source mesh.bash", "completions powershell | Out-String | Invoke-Expression"),
    // In version 5.1, `curl` is another command, and a comma separates arguments.
    ("then: curl ", "then: curl.exe "),
    ("10.0.0.4:7443,10.0.0.5:7443", "'10.0.0.4:7443,10.0.0.5:7443'"),
    (", as SIGTERM does", ""),
];

/// The properties of a system that change its command line.
#[derive(Debug, Clone, Copy)]
pub(super) struct System {
    pub(super) has: fn(Feature) -> bool,
    pub(super) has_services: bool,
    pub(super) shell: Shell,
}

impl System {
    pub(super) const LOCAL: Self = Self {
        has: Feature::is_supported,
        has_services: mesh_os::service::is_available(),
        shell: Shell::LOCAL,
    };

    /// Fails if the arguments after the program call a command that this system lacks, or request its help.
    pub(super) fn check(self, arguments: &[String]) -> Result<(), Unsupported> {
        let words = arguments.iter().map(String::as_str);
        let words: Vec<_> = words.filter(|word| *word != "help").collect();
        let called = COMMANDS_BY_FEATURE
            .iter()
            .find(|(path, _)| words.starts_with(path));
        match called {
            Some((_, feature)) if !(self.has)(*feature) => Err(Unsupported(*feature)),
            Some(_) | None => Ok(()),
        }
    }

    /// Removes the commands that this system lacks, and the role `proxy` from the help of `--role`.
    pub(super) fn restrict(self, mut root: Command) -> Command {
        let lacking = COMMANDS_BY_FEATURE
            .iter()
            .filter(|(_, feature)| !(self.has)(*feature));
        for (path, _) in lacking {
            root = without_subcommand(root, "mesh", path);
        }
        // Without services, `setup remove` only explains what to do instead.
        root = root.mut_subcommands(|subcommand| {
            if subcommand.get_name() == "setup" {
                subcommand
                    .mut_subcommand("remove", |subcommand| subcommand.hide(!self.has_services))
            } else {
                subcommand
            }
        });
        if (self.has)(Feature::Proxy) {
            root
        } else {
            with_role_agent(root)
        }
    }

    /// Rewrites a text of the help for this system.
    pub(super) fn adapt(self, text: &str) -> String {
        let lacking = FEATURE_TEXTS.iter().filter(|row| !(self.has)(row.0));
        let for_shell = POWERSHELL_TEXTS
            .iter()
            .filter(|_| self.shell == Shell::PowerShell);
        lacking
            .map(|(_, from, to)| (*from, *to))
            .chain(for_shell.copied())
            .fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    }
}

/// clap completes and suggests a hidden subcommand, and cannot remove one. This therefore copies its parent, whose name
/// is `name`.
fn without_subcommand(parent: Command, name: &'static str, path: &[&'static str]) -> Command {
    let Some((first, rest)) = path.split_first() else {
        return parent;
    };
    if !rest.is_empty() {
        return parent.mut_subcommands(|subcommand| {
            if subcommand.get_name() == *first {
                without_subcommand(subcommand, first, rest)
            } else {
                subcommand
            }
        });
    }
    let others = parent.get_subcommands();
    let others = others.filter(|subcommand| subcommand.get_name() != *first);
    let mut copy = Command::new(name)
        .display_order(parent.get_display_order())
        .subcommand_required(parent.is_subcommand_required_set())
        .arg_required_else_help(parent.is_arg_required_else_help_set())
        .args_conflicts_with_subcommands(parent.is_args_conflicts_with_subcommands_set())
        .args(parent.get_arguments().cloned())
        .groups(parent.get_groups().cloned())
        .subcommands(others.cloned());
    if let Some(about) = parent.get_about() {
        copy = copy.about(about.clone());
    }
    if let Some(about) = parent.get_long_about() {
        copy = copy.long_about(about.clone());
    }
    copy
}

/// The parser still accepts `proxy`, so that the config can explain why it is refused.
fn with_role_agent(command: Command) -> Command {
    command
        .mut_subcommands(with_role_agent)
        .mut_args(|argument| {
            if argument.get_long() == Some("role") {
                argument
                    .hide_possible_values(true)
                    .help("The role, which is `agent` on this system")
            } else {
                argument
            }
        })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{COMPLETE, commands_of, examples};
    use super::super::{command_for, error_for};
    use super::*;

    const WINDOWS: System = System {
        has: |_| false,
        has_services: true,
        shell: Shell::PowerShell,
    };

    const MACOS: System = System {
        has: |feature| !matches!(feature, Feature::Sessions | Feature::Tap | Feature::Shards),
        has_services: false,
        shell: Shell::Posix,
    };

    fn whole_help(system: System) -> String {
        let commands = commands_of(system).into_iter();
        let help = |command: Command| command.term_width(0).render_long_help().to_string();
        commands.map(help).collect()
    }

    fn paths(system: System) -> Vec<String> {
        let commands = commands_of(system).into_iter();
        commands
            .map(|command| command.get_bin_name().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn each_replaced_text_is_in_the_help() {
        let help = whole_help(COMPLETE);
        let of_features = FEATURE_TEXTS.iter().map(|row| row.1);
        for text in of_features.chain(POWERSHELL_TEXTS.iter().map(|row| row.0)) {
            assert!(help.contains(text), "{text}");
        }
    }

    #[test]
    fn windows_offers_only_what_it_has() {
        let help = whole_help(WINDOWS);
        for text in ["unix:", "--role proxy", "/etc/", ">>", "&&", "SIG", "curl "] {
            assert!(!help.contains(text), "{text}");
        }
        let mut script = Vec::new();
        let mut root = command_for("mesh", WINDOWS);
        clap_complete::generate(
            clap_complete::Shell::PowerShell,
            &mut root,
            "mesh",
            &mut script,
        );
        let script = String::from_utf8(script).unwrap();
        assert!(script.contains("'mesh;setup;remove'"));
        for (path, _) in COMMANDS_BY_FEATURE {
            assert!(
                !help.contains(&format!("mesh {}", path.join(" "))),
                "{path:?}"
            );
            assert!(
                !script.contains(&format!("'mesh;{}'", path.join(";"))),
                "{path:?}"
            );
        }
        for line in commands_of(WINDOWS).iter().flat_map(examples) {
            let words = shlex::split(&line).unwrap().into_iter();
            let words = words.take_while(|word| !word.starts_with(['|', '>']));
            assert!(root.try_get_matches_from_mut(words).is_ok(), "{line}");
        }
    }

    #[test]
    fn macos_lacks_only_sessions() {
        let mut expected = paths(COMPLETE);
        expected.retain(|path| !path.contains(" session") && !path.ends_with(" setup remove"));
        assert_eq!(paths(MACOS), expected);
    }

    #[test]
    fn lacking_commands_are_refused_with_any_arguments() {
        let check = |system: System, line: &str| system.check(&shlex::split(line).unwrap());
        for (line, feature) in [
            ("demo", Feature::Demo),
            ("help demo", Feature::Demo),
            ("session exec --unknown", Feature::Sessions),
            ("setup help site", Feature::Proxy),
            ("certs serve --help", Feature::Signer),
        ] {
            assert_eq!(check(WINDOWS, line), Err(Unsupported(feature)), "{line}");
            assert_eq!(check(COMPLETE, line), Ok(()), "{line}");
        }
        for line in ["", "setup", "setup agent demo", "certs issue proxy a"] {
            assert_eq!(check(WINDOWS, line), Ok(()), "{line}");
        }
    }

    #[test]
    fn lacking_commands_are_not_suggested() {
        for (typed, advice) in [("sesion", "'session'"), ("run", "--role proxy")] {
            let error = |system| {
                let matches = command_for("mesh", system).try_get_matches_from(["mesh", typed]);
                error_for(matches.unwrap_err(), typed, "mesh", system).to_string()
            };
            assert!(error(COMPLETE).contains(advice), "{typed}");
            assert!(!error(WINDOWS).contains(advice), "{typed}");
        }
    }
}
