//! The name of this program in its texts. It can be started as `node` or under any other name;
//! commands in the texts must then have that name.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use clap::Command;
use clap::builder::{Resettable, StyledStr};

/// The default name, which all texts of the source use.
const DEFAULT_NAME: &str = "mesh";

/// The forms in which texts quote a command: with arguments and alone.
const QUOTED: [&str; 2] = ["`mesh ", "`mesh`"];

/// The start of example lines.
const EXAMPLE: &str = "\n  mesh ";

/// The name with which this program was started.
pub(super) fn name() -> &'static str {
    static NAME: OnceLock<String> = OnceLock::new();
    NAME.get_or_init(|| {
        std::env::args_os()
            .next()
            .and_then(|path| Some(Path::new(&path).file_name()?.to_str()?.to_owned()))
            .unwrap_or_else(|| DEFAULT_NAME.to_owned())
    })
}

/// Replaces the default name in the commands that `text` quotes.
#[must_use]
pub fn as_typed(text: &str) -> Cow<'_, str> {
    renamed(text, name())
}

fn renamed<'t>(text: &'t str, name: &str) -> Cow<'t, str> {
    if name == DEFAULT_NAME {
        return Cow::Borrowed(text);
    }
    let mut renamed = Cow::Borrowed(text);
    for quoted in QUOTED {
        if renamed.contains(quoted) {
            renamed = Cow::Owned(renamed.replace(quoted, &quoted.replace(DEFAULT_NAME, name)));
        }
    }
    renamed
}

/// Replaces the name in the quoted commands and the example lines of a help text.
pub(super) fn renamed_help(text: &str, name: &str) -> String {
    renamed(text, name).replace(EXAMPLE, &EXAMPLE.replace(DEFAULT_NAME, name))
}

/// Replaces the name in all texts of the command line.
pub(super) fn named_as(command: Command, name: &str) -> Command {
    let rename = |text: Option<&StyledStr>| {
        let text = text.map(|text| renamed_help(&text.to_string(), name));
        Resettable::from(text.map(StyledStr::from))
    };
    let command = command
        .mut_subcommands(|verb| named_as(verb, name))
        .mut_args(|argument| {
            let help = rename(argument.get_help());
            let long_help = rename(argument.get_long_help());
            argument.help(help).long_help(long_help)
        });
    let about = rename(command.get_about());
    let long_about = rename(command.get_long_about());
    let examples = rename(command.get_after_help());
    command
        .about(about)
        .long_about(long_about)
        .after_help(examples)
}

/// The absolute path of this program. Prefers the entry in `PATH`, and then the path with which it was started, because
/// package managers keep a link whose target changes with each version.
pub(super) fn path() -> std::io::Result<PathBuf> {
    let running = std::env::current_exe()?.canonicalize()?;
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let listed = std::env::split_paths(&search_path)
        .map(|directory| directory.join(name()))
        .chain(started_path())
        .find(|path| path.is_absolute() && path.canonicalize().is_ok_and(|path| path == running));
    Ok(listed.unwrap_or(running))
}

/// Resolves links only up to the last `..`, so that the result does not depend on the working directory.
fn started_path() -> Option<PathBuf> {
    let path = std::path::absolute(std::env::args_os().next()?).ok()?;
    let Some(base) = path.ancestors().find(|base| base.ends_with("..")) else {
        return Some(path);
    };
    let rest = path.strip_prefix(base).ok()?;
    Some(base.canonicalize().ok()?.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_commands_use_the_program_name() {
        let text = "the mesh lacks a1; see `mesh routes a1` and `mesh peers`, or start `mesh`";
        assert_eq!(renamed(text, "mesh"), text);
        assert_eq!(
            renamed(text, "node"),
            "the mesh lacks a1; see `node routes a1` and `node peers`, or start `node`"
        );
    }

    /// Every text of every verb and argument is covered.
    #[test]
    fn help_uses_the_program_name() {
        fn check(command: &mut Command, examples: &mut usize) {
            let help = command.render_long_help().to_string() + &command.render_help().to_string();
            for default in ["`mesh", "\n  mesh "] {
                assert!(!help.contains(default), "{default} in {help}");
            }
            *examples += help.matches("\n  node ").count();
            for verb in command.get_subcommands_mut() {
                check(verb, examples);
            }
        }
        let mut examples = 0;
        let command = crate::help::command("node");
        check(&mut command.bin_name("node"), &mut examples);
        assert!(examples >= 10, "{examples}");
    }
}
