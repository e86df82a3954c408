//! The layout of the help, and the errors of the argument parser.

pub(crate) mod completions;
mod examples;
pub(crate) mod manual;
mod system;
#[cfg(test)]
mod tests;

use clap::builder::{Resettable, StyledStr};
use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _};
use mesh_io::message;
use mesh_os::Feature;

use self::examples::{EXAMPLES, RUN_AGENT, RUN_PROXY};
use self::system::System;
use crate::Cli;
use crate::terminal::program;

/// The headings of the top-level help, and their commands.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "Commands for administrators who set up a mesh",
        &["demo", "setup", "certs", "config", "tunnel"],
    ),
    (
        "Commands for users and developers",
        &[
            "login",
            "logout",
            "ssh",
            "ssh-config",
            "forward",
            "share",
            "kube",
            "session",
        ],
    ),
    (
        "Commands for operators of running nodes",
        &[
            "status",
            "agents",
            "services",
            "sites",
            "access",
            "peers",
            "routes",
            "streams",
            "explain",
            "doctor",
            "log-level",
            "drain",
            "debug",
        ],
    ),
    ("Commands for your shell", &["completions", "manual"]),
];

/// Returns the command line of this system with all its help, for a program of this name.
pub(super) fn command(name: &str) -> Command {
    command_for(name, System::LOCAL)
}

/// Fails if the arguments after the program name a command that this system lacks.
pub(super) fn check_supported(arguments: &[String]) -> Result<(), clap::Error> {
    System::LOCAL.check(arguments).map_err(|why| {
        let text = format!("{why}\n");
        clap::Error::raw(ErrorKind::InvalidSubcommand, text)
    })
}

/// Corrects the advice in an error of the parser, and bounds the input that it quotes. `first` is the first argument.
pub(super) fn improve_error(error: clap::Error, first: &str, name: &str) -> clap::Error {
    error_for(error, first, name, System::LOCAL)
}

fn command_for(name: &str, system: System) -> Command {
    let command = system
        .restrict(Cli::command())
        .version(env!("CARGO_PKG_VERSION"))
        .after_help(how_to_run(system))
        .mut_subcommands(|subcommand| with_examples(subcommand, "mesh"));
    let rewrite = |text: &str| program::renamed_help(&system.adapt(text), name);
    let command = with_texts(command, &rewrite).mut_subcommands(with_unwrapped_examples);
    let template = system.adapt(&overview(&command, name));
    command.display_name(name).help_template(template)
}

fn how_to_run(system: System) -> String {
    if (system.has)(Feature::Proxy) {
        format!("{RUN_PROXY}\n\n{RUN_AGENT}")
    } else {
        RUN_AGENT.to_owned()
    }
}

fn error_for(error: clap::Error, first: &str, name: &str, system: System) -> clap::Error {
    // Other tools have such commands, and clap would suggest `agents` or `services`.
    let advice = match first {
        "proxy" | "server" => RUN_PROXY.to_owned(),
        "agent" | "client" => RUN_AGENT.to_owned(),
        "run" | "serve" | "start" => how_to_run(system),
        _ => String::new(),
    };
    if error.kind() == ErrorKind::InvalidSubcommand && !advice.is_empty() {
        let text = format!(
            "'{first}' is not a command\n\n{advice}\n\n`mesh --help` lists the commands.\n"
        );
        return clap::Error::raw(error.kind(), program::renamed_help(&text, name));
    }
    let text = error.to_string();
    // The help and the version have no such prefix.
    if let Some(text) = text.strip_prefix("error: ") {
        let bounded = message::bounded(text);
        if bounded != text {
            return clap::Error::raw(error.kind(), bounded);
        }
    }
    error
}

fn with_examples(mut command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    if let Some((_, lines)) = EXAMPLES.iter().find(|(of, _)| *of == path) {
        command = command.after_help(format!("Examples:\n  {}", lines.join("\n  ")));
    }
    command.mut_subcommands(|subcommand| with_examples(subcommand, &path))
}

/// Rewrites all texts of the command line.
fn with_texts(command: Command, rewrite: &dyn Fn(&str) -> String) -> Command {
    let rewritten = |text: Option<&StyledStr>| {
        let text = text.map(|text| rewrite(&text.to_string()));
        Resettable::from(text.map(StyledStr::from))
    };
    let command = command
        .mut_subcommands(|subcommand| with_texts(subcommand, rewrite))
        .mut_args(|argument| {
            let help = rewritten(argument.get_help());
            let long_help = rewritten(argument.get_long_help());
            // A variable can contain a key.
            let has_variable = argument.get_env().is_some();
            argument
                .help(help)
                .long_help(long_help)
                .hide_env_values(has_variable)
        });
    let about = rewritten(command.get_about());
    let long_about = rewritten(command.get_long_about());
    let examples = rewritten(command.get_after_help());
    command
        .about(about)
        .long_about(long_about)
        .after_help(examples)
}

/// clap wraps `{after-help}` at the width of the terminal, and a wrapped command cannot be pasted.
fn with_unwrapped_examples(mut command: Command) -> Command {
    if let Some(examples) = command.get_after_help() {
        let template = format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{all-args}}\n\n{examples}"
        );
        command = command.help_template(template);
    }
    command.mut_subcommands(with_unwrapped_examples)
}

/// Returns the template of the top-level help. clap itself lists all subcommands under one heading.
fn overview(command: &Command, name: &str) -> String {
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let start = command.get_after_help().cloned().unwrap_or_default();
    let mut text = format!("{{about-with-newline}}\n{start}\n\n{{usage-heading}} {{usage}}\n");
    for (heading, names) in GROUPS {
        text += &format!("\n{header}{heading}:{header:#}\n");
        for subcommand in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let about = subcommand.get_about().cloned().unwrap_or_default();
            text += &format!(
                "  {literal}{:<12}{literal:#} {about}\n",
                subcommand.get_name()
            );
        }
    }
    format!(
        "{text}\n`{name} help COMMAND` shows the options and examples of a command.\n\n\
         {header}Options for running a proxy or an agent:{header:#}\n{{options}}"
    )
}
