use std::os::unix::process::CommandExt as _;
use std::process::Command;

pub(super) const SEPARATOR: char = ':';

const OPENER: &str = if cfg!(target_os = "macos") {
    "open"
} else {
    "xdg-open"
};

pub(super) fn default_command(url: &str) -> Vec<String> {
    vec![OPENER.to_owned(), url.to_owned()]
}

pub(super) fn use_own_group(command: &mut Command) {
    command.process_group(0);
}
