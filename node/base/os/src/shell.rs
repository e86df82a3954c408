//! Commands as text: for a user to paste into a shell, and for ssh to run.

use std::env::consts::EXE_SUFFIX;
use std::path::Path;

use crate::fs::canonicalize;

mod windows;

/// The syntax of commands. The functions of this type work on every system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shell {
    /// sh and its relatives.
    Posix,
    /// Windows PowerShell 5.1 and PowerShell 7.
    PowerShell,
}

impl Shell {
    /// The shell of this system's users.
    pub const LOCAL: Self = if cfg!(windows) {
        Self::PowerShell
    } else {
        Self::Posix
    };

    /// Quotes an argument if this shell requires it.
    #[must_use]
    pub fn word(self, text: &str) -> String {
        match self {
            Self::Posix => shlex::try_quote(text).unwrap_or_default().into_owned(),
            Self::PowerShell => windows::word(text),
        }
    }

    /// Quotes the path of a program for the start of a command.
    #[must_use]
    pub fn program(self, path: &str) -> String {
        let word = self.word(path);
        // PowerShell would only print a string.
        if self == Self::PowerShell && word != path {
            format!("& {word}")
        } else {
            word
        }
    }

    /// Splits a command that a variable holds. On Windows, only double quotes join words, and a backslash is an ordinary
    /// character. Returns `None` if a quote is not closed.
    #[must_use]
    pub fn split(self, command: &str) -> Option<Vec<String>> {
        match self {
            Self::Posix => shlex::split(command),
            Self::PowerShell => windows::split(command),
        }
    }

    /// Quotes a word for the `ProxyCommand` of each ssh client that the users of this shell have. It does not escape `%`.
    /// Returns `None` if that is impossible.
    #[must_use]
    pub fn ssh_word(self, text: &str) -> Option<String> {
        match self {
            Self::Posix => shlex::try_quote(text).ok().map(Into::into),
            Self::PowerShell => windows::ssh_word(text),
        }
    }

    /// Removes the quotes from the start of an argument that a `ProxyCommand` has as `'%h'…`. They remain if ssh runs no
    /// shell, like that of Windows.
    #[must_use]
    pub fn without_ssh_quotes(self, argument: &str) -> String {
        let quoted = argument.strip_prefix('\'');
        match quoted.and_then(|rest| rest.split_once('\'')) {
            Some((host, rest)) if self == Self::PowerShell => format!("{host}{rest}"),
            Some(_) | None => argument.to_owned(),
        }
    }

    /// Returns whether `>` stores the bytes that a program writes. PowerShell decodes them in a legacy code page, and
    /// version 5.1 stores UTF-16.
    #[must_use]
    pub const fn redirects_bytes(self) -> bool {
        matches!(self, Self::Posix)
    }
}

/// Quotes an argument for the shell of this system, if that requires it.
#[must_use]
pub fn word(text: &str) -> String {
    Shell::LOCAL.word(text)
}

/// Returns the name of a program's file without the suffix of programs, which is `.exe` on Windows.
#[must_use]
pub fn program_name(file_name: &str) -> &str {
    let end = file_name.len().saturating_sub(EXE_SUFFIX.len());
    match file_name.split_at_checked(end) {
        Some((name, suffix)) if suffix.eq_ignore_ascii_case(EXE_SUFFIX) => name,
        Some(_) | None => file_name,
    }
}

/// The inverse of [`program_name`].
#[must_use]
pub fn program_file(name: &str) -> String {
    format!("{name}{EXE_SUFFIX}")
}

/// Returns how a suggested command starts this program, whose [`program_name`] is `name`. On Unix that is the name. On
/// Windows, where users often run a program from the folder of its download, it is a path unless `PATH` leads to it.
#[must_use]
pub fn own_command(name: &str) -> String {
    match Shell::LOCAL {
        Shell::Posix => name.to_owned(),
        Shell::PowerShell => {
            let path = own_path(name);
            Shell::PowerShell.program(path.as_deref().unwrap_or(name))
        }
    }
}

/// Returns `None` if the name is enough.
fn own_path(name: &str) -> Option<String> {
    let running = canonicalize(&std::env::current_exe().ok()?).ok()?;
    let file_name = program_file(name);
    let is_running = |path: &Path| canonicalize(path).is_ok_and(|path| path == running);
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let first = std::env::split_paths(&search_path)
        .filter(|directory| directory.is_absolute())
        .map(|directory| directory.join(&file_name))
        .find(|path| path.is_file());
    if first.is_some_and(|path| is_running(&path)) {
        None
    } else if is_running(Path::new(&file_name)) {
        Some(format!(r".\{name}"))
    } else {
        Some(program_name(running.to_str()?).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_program_is_called() {
        assert_eq!(Shell::PowerShell.program(r".\mesh"), r".\mesh");
        assert_eq!(Shell::PowerShell.program(r"C:\a b\c"), r"& 'C:\a b\c'");
        assert_eq!(Shell::Posix.program("/a b/c"), "'/a b/c'");
    }

    #[test]
    fn only_the_quotes_of_a_host_are_removed() {
        let unquoted = |text| Shell::PowerShell.without_ssh_quotes(text);
        assert_eq!(unquoted("'a1'/unix:/it's"), "a1/unix:/it's");
        assert_eq!(unquoted("a1/unix:/'a'"), "a1/unix:/'a'");
        assert_eq!(unquoted("'a1"), "'a1");
        assert_eq!(Shell::Posix.without_ssh_quotes("'a1'/b:1"), "'a1'/b:1");
    }
}
