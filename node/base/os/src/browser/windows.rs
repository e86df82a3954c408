use std::os::windows::process::CommandExt as _;
use std::process::Command;

pub(super) const SEPARATOR: char = ';';

const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

/// `start` would need cmd.exe, which interprets the `&` and `%` of an address.
pub(super) fn default_command(url: &str) -> Vec<String> {
    let directory = winsafe::GetSystemDirectory().map(|directory| directory + r"\");
    vec![
        directory.unwrap_or_default() + "rundll32.exe",
        "url.dll,FileProtocolHandler".to_owned(),
        // Windows inserts the address into the browser's command line, where a quote would end it.
        url.replace('"', "%22"),
    ]
}

pub(super) fn use_own_group(command: &mut Command) {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP);
}
