//! Installs an agent as a service of Windows.

mod program;
pub(super) mod remove;

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_config::ConfigFiles;
use mesh_os::fs::{ServiceRights, create_service_dir};
use mesh_os::service::manager::{self, Definition, Started};
use mesh_os::shell::{self, Shell};
use mesh_proto::name::NodeName;

use self::program::Installed;
use crate::daemon::run::service::FLAG;
use crate::daemon::service::{PREFIX, Service, places};
use crate::terminal::error::{CliError, failed};
use crate::terminal::program::PROGRAM;

/// The time that a shutdown of the host grants beyond the drain.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(30);

/// The least time that a shutdown grants, so that it also covers a drain that is made longer after the setup.
const SHUTDOWN_TIMEOUT_MIN: Duration = Duration::from_secs(180);

/// How much of the log is shown after a failed start.
const SHOWN_BYTES_MAX: u64 = 4096;
const SHOWN_LINES_MAX: usize = 5;

impl Service {
    /// Returns the agents that have a service or its directory. Someone may have deleted either.
    pub(super) fn installed() -> Result<Vec<NodeName>, CliError> {
        let mut agents = remove::agents(&places()?.1)?;
        let names = manager::names()
            .map_err(|error| failed(format!("cannot list the services: {error}")))?;
        for node in names
            .iter()
            .filter_map(|it| it.strip_prefix(PREFIX)?.parse().ok())
        {
            if !agents.contains(&node) && Self::of(&node)?.runs_own_config() {
                agents.push(node);
            }
        }
        Ok(agents)
    }

    fn runs_own_config(&self) -> bool {
        let command = manager::command_line(&self.name).ok().flatten();
        command.is_some_and(|it| it.contains(&*self.config().to_string_lossy()))
    }

    /// Each directory follows its parent.
    fn directories(&self) -> [(PathBuf, Option<ServiceRights>); 4] {
        let mut log_dir = self.log();
        log_dir.pop();
        [
            (self.root.clone(), None),
            (self.dir(), Some(ServiceRights::Read)),
            (self.state_dir(), Some(ServiceRights::Write)),
            (log_dir, Some(ServiceRights::Write)),
        ]
    }

    /// Refuses a service of another program, and junctions. Changes nothing.
    pub(super) fn check_places(&self) -> Result<(), CliError> {
        self.exists()?;
        self.directories()
            .iter()
            .try_for_each(|(path, _)| refuse_junction(path))
    }

    /// Creates the directories, or restores their access lists.
    pub(super) fn create_directories(&self) -> Result<(), CliError> {
        let account = self.account();
        self.directories().iter().try_for_each(|(path, rights)| {
            secure_directory(path, rights.map(|rights| (account.as_str(), rights)))
        })
    }

    /// Fails for a service of another program.
    fn exists(&self) -> Result<bool, CliError> {
        match manager::command_line(&self.name).map_err(|error| self.cannot("query", &error))? {
            Some(command) if !command.contains(FLAG) => Err(failed(format!(
                "the service {} is not from `{PROGRAM} setup`, so nothing was changed: it runs {command}",
                self.name
            ))),
            command => Ok(command.is_some()),
        }
    }

    /// What [`Self::start`] would do.
    pub(super) fn describe(&self) -> String {
        format!(
            "would copy this program to {}\nwould start the service {name}, as NT SERVICE\\{name}\n",
            self.program.display(),
            name = self.name
        )
    }

    /// Installs this program and the service, starts it, and returns the output. Restarts it unless its files and its
    /// program are current. If it does not start, the previous program returns.
    pub(super) fn start(&self, is_current: bool) -> Result<String, CliError> {
        let loaded = super::load(&super::sources(&self.config()), &ConfigFiles::Disk)?;
        let drain = loaded.settings.0.common().drain_deadline;
        let path = self.program.display();
        let installed = program::install(&self.program).map_err(|error| {
            failed(format!(
                "cannot copy this program to {path}: {error}; correct the cause and repeat this command"
            ))
        })?;
        let is_new = installed != Installed::Unchanged;
        // An older program that cannot be deleted still runs, perhaps in this service.
        let is_current = is_current && !is_new && program::delete_older(&self.program).is_empty();
        let started = self.define(drain).and_then(|warnings| {
            self.run(is_current)?;
            Ok(warnings)
        });
        let warnings = match (started, installed) {
            (Err(error), Installed::Upgrade(previous)) => {
                return Err(failed(format!("{error}\n{}", self.restore(&previous))));
            }
            (started, _) => started?,
        };
        program::delete_older_by_boot(&self.program);
        let wrote = is_new.then(|| format!("wrote {path}\n"));
        let program = Shell::PowerShell.program(&self.program.to_string_lossy());
        Ok(format!(
            "{wrote}{warnings}{name} is running, and starts at boot\n\
             log: Get-Content -Tail 20 -Wait -Encoding utf8 {log}\n\
             check: {program} doctor --config {config}\n\
             remove: {program} setup remove {node}\n",
            wrote = wrote.unwrap_or_default(),
            name = self.name,
            log = shell::word(&self.log().to_string_lossy()),
            config = shell::word(&self.config().to_string_lossy()),
            node = self.node,
        ))
    }

    /// Creates or updates the service, and returns the lines of its warnings.
    fn define(&self, drain: Duration) -> Result<String, CliError> {
        let name = &self.name;
        let definition = Definition {
            name: name.clone(),
            display_name: format!("mesh agent {}", self.node),
            description: "Connects the targets that its config allows to the proxies of a mesh."
                .into(),
            program: self.program.clone(),
            arguments: vec!["--config".into(), self.config().into(), FLAG.into()],
            shutdown_timeout: SHUTDOWN_TIMEOUT_MIN.max(drain + SHUTDOWN_MARGIN),
        };
        let refused =
            manager::install(&definition).map_err(|error| self.cannot("create", &error))?;
        let warning =
            |setting| format!("warning: this system has refused a setting of {name}: {setting}\n");
        Ok(refused.into_iter().map(warning).collect())
    }

    fn run(&self, is_current: bool) -> Result<(), CliError> {
        let name = &self.name;
        if !is_current {
            manager::stop(name).map_err(|error| self.cannot("stop", &error))?;
        }
        match manager::start(name).map_err(|error| self.cannot("start", &error))? {
            Started::Ready => Ok(()),
            Started::Ended => Err(failed(format!(
                "{name} has ended after its start; correct the cause and repeat this command\n{} ends with:\n{}",
                self.log().display(),
                last_lines(&self.log())
            ))),
        }
    }

    /// Returns to the previous program, because this service may be the only way to its host. Describes the result.
    fn restore(&self, previous: &Path) -> String {
        match program::restore(previous, &self.program) {
            Ok(()) if self.run(false).is_ok() => {
                format!("{} is running again, with the previous program", self.name)
            }
            Ok(()) => "the previous program is back in its place, but does not start either".into(),
            Err(error) => format!(
                "cannot restore the previous program, which is {}: {error}",
                previous.display()
            ),
        }
    }

    fn cannot(&self, action: &str, error: &io::Error) -> CliError {
        failed(format!(
            "cannot {action} the service {}: {error}; correct the cause and repeat this command",
            self.name
        ))
    }
}

/// Refuses a directory of another owner: every user may create one in ProgramData before an administrator does.
fn secure_directory(path: &Path, service: Option<(&str, ServiceRights)>) -> Result<(), CliError> {
    create_service_dir(path, service)
        .map_err(|error| failed(format!("cannot use {}: {error}", path.display())))
}

fn refuse_junction(path: &Path) -> Result<(), CliError> {
    if !path.is_symlink() {
        return Ok(());
    }
    Err(failed(format!(
        "{} is a junction or a link, so nothing was changed: remove it and repeat this command",
        path.display()
    )))
}

fn last_lines(log: &Path) -> String {
    let text = read_end(log).unwrap_or_else(|error| format!("(it cannot be read: {error})"));
    let lines = Vec::from_iter(text.lines());
    lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n")
}

fn read_end(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(SHOWN_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(SHOWN_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
