//! The help is complete, and its examples are valid.

#![allow(clippy::unwrap_used, clippy::panic)]

mod reference;
mod remedies;

use clap::Command;
use mesh_os::shell::Shell;

use super::{EXAMPLES, GROUPS, System, command, command_for};

/// A system that has all commands.
pub(super) const COMPLETE: System = System {
    has: |_| true,
    has_services: true,
    shell: Shell::Posix,
};

fn commands() -> Vec<Command> {
    commands_of(COMPLETE)
}

/// Returns every visible command in the order of the help. Its `bin_name` is its whole path.
pub(super) fn commands_of(system: System) -> Vec<Command> {
    fn add(command: &Command, all: &mut Vec<Command>) {
        all.push(command.clone());
        for subcommand in command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
        {
            add(subcommand, all);
        }
    }
    let mut root = command_for("mesh", system)
        .bin_name("mesh")
        .version("0")
        .disable_help_subcommand(true);
    root.build();
    let mut all = vec![root.clone()];
    for name in GROUPS.iter().flat_map(|(_, names)| *names) {
        if let Some(subcommand) = root.find_subcommand(name) {
            add(subcommand, &mut all);
        }
    }
    all
}

pub(super) fn examples(command: &Command) -> Vec<String> {
    let text = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.strip_prefix("  "));
    lines.map(str::to_owned).collect()
}

/// Parses a line for a shell, up to its first pipe or redirection.
fn parse(line: &str) -> Result<(), clap::Error> {
    let words = shlex::split(line).unwrap().into_iter();
    let words = words.take_while(|word| !word.starts_with(['|', '>']));
    command_for("mesh", COMPLETE)
        .try_get_matches_from(words)
        .map(drop)
}

#[test]
fn the_overview_begins_with_the_roles_and_lists_each_command_once() {
    let mut root = command("mesh").disable_help_subcommand(true);
    let help = root.render_help().to_string();
    let (start, rest) = help.split_once("Usage:").unwrap();
    assert!(start.contains("--role proxy") && start.contains("--role agent"));
    for subcommand in root
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
    {
        let entry = format!("  {} ", subcommand.get_name());
        let lines: Vec<_> = rest
            .lines()
            .filter(|line| line.starts_with(&entry))
            .collect();
        assert_eq!(lines.len(), 1, "list{entry}once in GROUPS");
        assert!(lines[0].len() <= 80, "shorten the summary of{entry}");
    }
}

#[test]
fn each_command_with_arguments_has_an_example() {
    let commands = commands();
    for command in &commands {
        let path = command.get_bin_name().unwrap();
        let has_arguments = command.get_arguments().any(|it| it.get_id() != "help");
        let has_example = examples(command).iter().any(|line| line.starts_with(path));
        assert!(has_example || !has_arguments, "add `{path}` to EXAMPLES");
    }
    for (path, _) in EXAMPLES {
        assert!(
            commands.iter().any(|it| it.get_bin_name() == Some(*path)),
            "`{path}` is not a command"
        );
    }
}

#[test]
fn examples_parse_and_are_not_wrapped() {
    for command in commands() {
        let lines = examples(&command);
        let help = command.term_width(40).render_help().to_string();
        for line in lines.iter().filter(|line| line.starts_with("mesh ")) {
            parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert!(help.contains(line), "{line}: {help}");
        }
    }
}
