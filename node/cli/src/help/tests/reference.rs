//! Generates `docs/reference/commands.md`. With `BLESS=1` in the environment, the test rewrites the page.

use std::collections::BTreeMap;
use std::fs;

use clap::{Arg, Command};

use super::{GROUPS, commands, examples};

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/commands.md"
);

const INTRODUCTION: &str = "\
# Commands

<!-- This page comes from the help in node/cli/src: `BLESS=1 cargo test -p mesh-cli help::` rewrites it. -->

Without a command, [`mesh`](#mesh) runs a proxy or an agent. `mesh help COMMAND` and the man pages have the same
information as this page. Unless noted otherwise, a command exits with 0 on success, with 1 if it fails, and with 2 if
its arguments or its configuration are invalid.
";

#[test]
fn the_command_reference_is_current() {
    let page = page();
    if std::env::var_os("BLESS").is_some() {
        fs::write(PAGE, &page).unwrap();
    }
    assert!(
        fs::read_to_string(PAGE).is_ok_and(|stored| stored == page),
        "docs/reference/commands.md is out of date: run `BLESS=1 cargo test -p mesh-cli help::`"
    );
}

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut commands = commands();
    for (heading, names) in GROUPS {
        page += &format!("\n| {heading} | Purpose |\n|---|---|\n");
        for name in names {
            let about = commands[0]
                .find_subcommand(name)
                .unwrap()
                .get_about()
                .unwrap();
            page += &format!("| {} | {about} |\n", link(&format!("mesh {name}")));
        }
    }
    let mut described = BTreeMap::new();
    for command in &mut commands {
        page += &section(command, &mut described);
    }
    page
}

/// `described` maps the description of each option to the first command that has it.
fn section(command: &mut Command, described: &mut BTreeMap<String, String>) -> String {
    let usage = command.render_usage().to_string();
    let path = command.get_bin_name().unwrap();
    let level = "#".repeat(path.split(' ').count().max(2));
    let about = command.get_long_about().or(command.get_about()).unwrap();
    let mut text = format!(
        "\n{level} {path}\n\n{}\n\n```text\n{usage}\n```\n",
        prose(&about.to_string())
    );
    let mut list = String::new();
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for argument in command
        .get_arguments()
        .filter(|it| !it.is_hide_set() && it.get_id() != "help")
    {
        let item = list_item(argument);
        let first = described
            .entry(item.clone())
            .or_insert_with(|| path.to_owned());
        match argument.get_long().filter(|_| first != path) {
            Some(long) => shared
                .entry(link(first))
                .or_default()
                .push(format!("`--{long}`")),
            None => list += &item,
        }
    }
    for (first, options) in shared {
        list += &format!("- {}: as for {first}.\n", options.join(", "));
    }
    if !list.is_empty() {
        text += &format!("\n{list}");
    }
    let examples = examples(command);
    if !examples.is_empty() {
        text += &format!("\n```sh\n{}\n```\n", examples.join("\n"));
    }
    text
}

fn list_item(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help()).unwrap();
    let short = argument
        .get_short()
        .map(|short| format!("`-{short}`, "))
        .unwrap_or_default();
    let mut item = format!(
        "- {short}`{argument}`: {}",
        prose(&help.to_string()).replace("\n\n", " ")
    );
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let names: Vec<_> = values
            .iter()
            .filter(|it| !it.is_hide_set())
            .map(|it| it.get_name())
            .collect();
        if !names.is_empty() {
            item += &format!(" Values: `{}`.", names.join("`, `"));
        }
        for default in argument.get_default_values() {
            item += &format!(" Default: `{}`.", default.display());
        }
    }
    if let Some(variable) = argument.get_env() {
        item += &format!(" Variable: `{}`.", variable.display());
    }
    item + "\n"
}

fn link(path: &str) -> String {
    format!("[`{path}`](#{})", path.replace(' ', "-"))
}

/// Escapes Markdown outside code spans, and restores the full stop that clap removes.
fn prose(help: &str) -> String {
    let (mut text, mut is_code) = (String::new(), false);
    for character in help.trim_end_matches('.').chars() {
        is_code ^= character == '`';
        if !is_code && matches!(character, '*' | '<') {
            text.push('\\');
        }
        text.push(character);
    }
    text + "."
}
