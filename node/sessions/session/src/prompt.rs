//! Puts the workload before the prompt of an interactive shell.
//!
//! The shell gets a startup file in the session's directory, which runs the user's own files and then adds the prefix.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use super::files;

/// Passes the user's value of `ENV` or `ZDOTDIR` to the startup file, which restores it.
const OWN_STARTUP: &str = "MESH_SESSION_OWN_STARTUP";

/// The additions to the command of a shell.
#[derive(Default)]
pub struct Prompt {
    /// These precede the user's arguments.
    pub arguments: Vec<OsString>,
    pub variables: BTreeMap<String, String>,
}

impl Prompt {
    /// Returns no additions for other programs, and for a shell whose arguments select its startup files or a script.
    /// `variable` returns the value that the shell would get.
    pub fn prepare(
        program: &OsStr,
        arguments: &[OsString],
        workload: &str,
        directory: &Path,
        variable: impl Fn(&str) -> Option<String>,
    ) -> io::Result<Self> {
        let is_login = |word: &OsString| ["-l", "--login", "-il", "-li"].iter().any(|l| word == l);
        let mut prompt = Self::default();
        if !arguments.iter().all(|word| word == "-i" || is_login(word)) {
            return Ok(prompt);
        }
        let script = |template: &str| template.replace("@PREFIX@", &prefix(workload));
        let file = |name, template| write(directory, name, &script(template));
        let mut redirect = |name: &str, path: &Path| {
            // Shells expand the value of ENV.
            if let Some(path) = path
                .to_str()
                .filter(|path| !path.contains(['$', '`', '\\']))
            {
                let own = variable(name).map(|value| (OWN_STARTUP.into(), value));
                prompt.variables.extend(own);
                prompt.variables.insert(name.into(), path.into());
            }
        };
        match Path::new(program).file_name().and_then(OsStr::to_str) {
            Some("bash") => {
                // A login shell ignores --rcfile. Its profile may replace the variable.
                if arguments.iter().any(is_login) {
                    let own = variable("PROMPT_COMMAND").unwrap_or_default();
                    let hook = script("[[ $PS1 == *'@PREFIX@'* ]] || PS1='@PREFIX@'$PS1");
                    prompt.variables = [("PROMPT_COMMAND".into(), format!("{own}\n{hook}"))].into();
                } else {
                    let path = file("bashrc", include_str!("prompt/bashrc"))?;
                    prompt.arguments = vec!["--rcfile".into(), path.into()];
                }
            }
            Some("zsh") => {
                file(".zshenv", include_str!("prompt/zshenv"))?;
                redirect("ZDOTDIR", directory);
            }
            Some("fish") => {
                let commands = script(include_str!("prompt/init.fish"));
                prompt.arguments = vec!["--init-command".into(), commands.into()];
            }
            Some("sh" | "ash" | "dash") => {
                redirect("ENV", &file("shrc", include_str!("prompt/shrc"))?);
            }
            _ => {}
        }
        Ok(prompt)
    }
}

/// The result has no character with a meaning in a prompt, or between single quotes.
fn prefix(workload: &str) -> String {
    let name = workload.replace(
        |letter: char| !letter.is_ascii_alphanumeric() && !"-_./".contains(letter),
        "_",
    );
    format!("({name}) ")
}

/// Replaces the file in one step, because the shell of another terminal may be reading it.
fn write(directory: &Path, name: &str, text: &str) -> io::Result<PathBuf> {
    let path = directory.join(name);
    files::replace_private(&path, text)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_never_code() {
        assert_eq!(prefix("a-1/web.v2"), "(a-1/web.v2) ");
        assert_eq!(prefix("a/'$(x)`%\\!\n"), "(a/___x______) ");
    }
}
