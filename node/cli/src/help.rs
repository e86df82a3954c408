//! The layout of the help, and the errors of the argument parser.

mod examples;
#[cfg(all(test, target_os = "linux"))]
mod tests;

use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _};
use mesh_io::message;

use self::examples::{EXAMPLES, RUN_AGENT, RUN_PROXY};
use super::{Cli, program};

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

/// Returns the command line with all its help, for a program of this name.
pub(super) fn command(name: &str) -> Command {
    let command = Cli::command()
        .after_help(format!("{RUN_PROXY}\n\n{RUN_AGENT}"))
        .mut_subcommands(|verb| with_examples(verb, "mesh"));
    let command = program::named_as(command, name).mut_subcommands(with_unwrapped_examples);
    let template = overview(&command, name);
    command.display_name(name).help_template(template)
}

/// Corrects the advice in an error of the parser, and bounds the input that it quotes. `first` is the first argument.
pub(super) fn improve_error(error: clap::Error, first: &str, name: &str) -> clap::Error {
    // Other tools have such commands, and clap would suggest `agents` or `services`.
    let advice: &[&str] = match first {
        "proxy" | "server" => &[RUN_PROXY],
        "agent" | "client" => &[RUN_AGENT],
        "run" | "serve" | "start" => &[RUN_PROXY, RUN_AGENT],
        _ => &[],
    };
    if error.kind() == ErrorKind::InvalidSubcommand && !advice.is_empty() {
        let advice = advice.join("\n\n");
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
    command.mut_subcommands(|verb| with_examples(verb, &path))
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
    for (heading, verbs) in GROUPS {
        text += &format!("\n{header}{heading}:{header:#}\n");
        for verb in verbs
            .iter()
            .filter_map(|verb| command.find_subcommand(verb))
        {
            let about = verb.get_about().cloned().unwrap_or_default();
            text += &format!("  {literal}{:<12}{literal:#} {about}\n", verb.get_name());
        }
    }
    format!(
        "{text}\n`{name} help COMMAND` shows the options and examples of a command.\n\n\
         {header}Options for running a proxy or an agent:{header:#}\n{{options}}"
    )
}
