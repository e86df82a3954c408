//! The jobs with which OpenRC and launchd start an agent at boot. `name` is that of a node, so it needs no quoting.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// An init system without a packaged unit, and the installed program.
#[derive(Debug, Clone, Copy)]
pub struct Init {
    kind: InitKind,
    program: &'static str,
}

#[derive(Debug, Clone, Copy)]
enum InitKind {
    OpenRc,
    Launchd,
}

impl Init {
    /// Returns the init system if this process is root, and the program is installed.
    #[must_use]
    pub fn detect() -> Option<Self> {
        #[cfg(unix)]
        if !nix::unistd::geteuid().is_root() || super::files::is_root_with_systemd() {
            return None;
        }
        let kind = if cfg!(target_os = "macos") {
            InitKind::Launchd
        } else if cfg!(unix) && Path::new("/run/openrc/softlevel").exists() {
            InitKind::OpenRc
        } else {
            return None;
        };
        let places = [
            "/usr/bin/mesh",
            "/usr/local/bin/mesh",
            "/opt/homebrew/bin/mesh",
        ];
        let own = std::env::current_exe().and_then(std::fs::canonicalize).ok();
        let installed = places.into_iter().filter(|it| Path::new(it).is_file());
        let program = installed.min_by_key(|it| std::fs::canonicalize(it).ok() != own)?;
        Some(Self { kind, program })
    }

    /// The account that runs the agent. Every Mac has `daemon`.
    #[must_use]
    pub fn account(self) -> &'static str {
        match self.kind {
            InitKind::OpenRc => "mesh",
            InitKind::Launchd => "daemon",
        }
    }

    /// Returns the path, the mode and the text of the job's file.
    #[must_use]
    pub fn file(self, name: &str) -> (PathBuf, u32, String) {
        let (mode, template) = match self.kind {
            InitKind::OpenRc => (0o755, include_str!("init/openrc")),
            InitKind::Launchd => (0o644, include_str!("init/launchd.plist")),
        };
        let text = template
            .replace("@NAME@", name)
            .replace("@PROGRAM@", self.program)
            .replace("@ACCOUNT@", self.account());
        (self.path(name).into(), mode, text)
    }

    fn path(self, name: &str) -> String {
        match self.kind {
            InitKind::OpenRc => format!("/etc/init.d/mesh.{name}"),
            // Since macOS 15, a user's launch agent cannot reach the local network.
            InitKind::Launchd => format!("/Library/LaunchDaemons/mesh.{name}.plist"),
        }
    }

    /// Returns the commands that enable the job and start it. They restart a running one unless it `is_current`.
    #[must_use]
    pub fn commands(self, name: &str, is_current: bool) -> [String; 2] {
        match self.kind {
            InitKind::OpenRc => {
                let action = if is_current { "start" } else { "restart" };
                [
                    format!("rc-update add mesh.{name} default"),
                    format!("rc-service mesh.{name} {action}"),
                ]
            }
            InitKind::Launchd => {
                let job = format!("system/mesh.{name}");
                let start = match run(&format!("launchctl print {job}")) {
                    Ok(()) if is_current => format!("launchctl kickstart {job}"),
                    Ok(()) => format!("launchctl kickstart -k {job}"),
                    Err(_) => format!("launchctl bootstrap system {}", self.path(name)),
                };
                [format!("launchctl enable {job}"), start]
            }
        }
    }

    /// Runs [`Self::commands`].
    ///
    /// # Errors
    /// Returns the command that has failed, with its output.
    pub fn start(self, name: &str, is_current: bool) -> io::Result<()> {
        self.commands(name, is_current).iter().try_for_each(|line| {
            run(line).map_err(|error| io::Error::other(format!("`{line}` failed: {error}")))
        })
    }
}

/// A restart can end the ssh session of this process. The command must still start the agent, so it shares no signal
/// and no pipe with this process.
fn run(line: &str) -> io::Result<()> {
    run_with_output(line, tempfile::tempfile().ok())
}

/// Without a file for the output, an error has only the exit status.
fn run_with_output(line: &str, output: Option<File>) -> io::Result<()> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).stdin(Stdio::null());
    match &output {
        Some(file) => command.stdout(file.try_clone()?).stderr(file.try_clone()?),
        None => command.stdout(Stdio::null()).stderr(Stdio::null()),
    };
    #[cfg(unix)]
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let status = command.status()?;
    if status.success() {
        return Ok(());
    }
    let mut text = String::new();
    if let Some(mut file) = output {
        file.rewind()?;
        file.read_to_string(&mut text)?;
    }
    if text.is_empty() {
        text = status.to_string();
    }
    Err(io::Error::other(text.trim()))
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_needs_no_temporary_file() {
        run_with_output("true", None).unwrap();
        let error = run_with_output("false", None).unwrap_err();
        assert_eq!(error.to_string(), "exit status: 1");
        let error = run("ls /absent-file").unwrap_err();
        assert!(error.to_string().contains("/absent-file"), "{error}");
    }
}
