//! The name of this program in its texts. It can be started as `node`, as `.\mesh` or under any other name.
//!
//! A message of the command line writes [`PROGRAM`] where it names a command, and a remedy is rendered for
//! [`invocation`]. Finished output is never rewritten, because it contains users' values. Texts of other processes,
//! logs and files say `mesh`, which every package installs, and which cargo builds beside `node`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use mesh_os::fs::canonicalize;
use mesh_os::shell;
use mesh_proto::remedy::Invocation;

/// The name of a program that was started without one.
const DEFAULT_NAME: &str = Invocation::DEFAULT.program;

/// Writes [`name`] in a format string.
pub(crate) const PROGRAM: ProgramName = ProgramName;

/// The type of [`PROGRAM`].
pub(crate) struct ProgramName;

impl fmt::Display for ProgramName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(name())
    }
}

/// The name with which this program was started, without a directory or `.exe`.
pub(crate) fn bare_name() -> &'static str {
    static NAME: OnceLock<String> = OnceLock::new();
    NAME.get_or_init(|| {
        let path = std::env::args_os().next().unwrap_or_default();
        let file_name = Path::new(&path).file_name().and_then(|name| name.to_str());
        shell::program_name(file_name.unwrap_or(DEFAULT_NAME)).to_owned()
    })
}

/// The start of a command that runs this program on this host, such as `.\mesh` in PowerShell.
pub(crate) fn name() -> &'static str {
    static COMMAND: OnceLock<String> = OnceLock::new();
    COMMAND.get_or_init(|| shell::own_command(bare_name()))
}

/// How the user of this process runs the commands of a remedy.
pub(crate) fn invocation() -> Invocation<'static> {
    Invocation {
        program: name(),
        quote: shell::word,
    }
}

/// Fills in the name in the quoted commands and the example lines of a help text. Doc comments cannot have placeholders,
/// and the help contains no value of a user.
pub(crate) fn renamed_help(text: &str, name: &str) -> String {
    text.replace("`mesh ", &format!("`{name} "))
        .replace("`mesh`", &format!("`{name}`"))
        .replace("\n  mesh ", &format!("\n  {name} "))
}

/// The absolute path of this program. Prefers the entry in `PATH`, and then the path with which it was started, because
/// package managers keep a link whose target changes with each version.
pub(crate) fn path() -> std::io::Result<PathBuf> {
    let running = canonicalize(&std::env::current_exe()?)?;
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let listed = std::env::split_paths(&search_path)
        .map(|directory| directory.join(shell::program_file(bare_name())))
        .chain(started_path())
        .find(|path| path.is_absolute() && canonicalize(path).is_ok_and(|path| path == running));
    Ok(listed.unwrap_or(running))
}

/// Resolves links only up to the last `..`, so that the result does not depend on the working directory.
fn started_path() -> Option<PathBuf> {
    let path = std::path::absolute(std::env::args_os().next()?).ok()?;
    let Some(base) = path.ancestors().find(|base| base.ends_with("..")) else {
        return Some(path);
    };
    let rest = path.strip_prefix(base).ok()?;
    Some(canonicalize(base).ok()?.join(rest))
}

#[cfg(test)]
mod tests {
    use clap::Command;

    use super::*;

    #[test]
    fn quoted_commands_use_the_program_name() {
        let text = "the mesh lacks a1; see `mesh routes a1` and `mesh peers`, or start `mesh`";
        assert_eq!(renamed_help(text, "mesh"), text);
        assert_eq!(
            renamed_help(text, "node"),
            "the mesh lacks a1; see `node routes a1` and `node peers`, or start `node`"
        );
    }

    /// Every text of every subcommand and argument is covered.
    #[test]
    fn help_uses_the_program_name() {
        fn check(command: &mut Command, examples: &mut usize) {
            let help = command.render_long_help().to_string() + &command.render_help().to_string();
            for default in ["`mesh", "\n  mesh "] {
                assert!(!help.contains(default), "{default} in {help}");
            }
            *examples += help.matches("\n  node ").count();
            for subcommand in command.get_subcommands_mut() {
                check(subcommand, examples);
            }
        }
        let mut examples = 0;
        let command = crate::help::command("node");
        check(&mut command.bin_name("node"), &mut examples);
        assert!(examples >= 10, "{examples}");
    }
}
