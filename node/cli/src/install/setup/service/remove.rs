//! `mesh setup remove`: undoes `mesh setup agent` on Windows.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use clap::Args;
use mesh_os::service::{self, manager};
use mesh_proto::name::NodeName;

use super::{program, refuse_junction, secure_directory};
use crate::daemon::service::{Service, places};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::print;
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(in crate::install::setup) struct RemoveArgs {
    /// The agent, if this host has several. With an enrolment file, it is the prefix of that.
    name: Option<NodeName>,
}

pub(in crate::install::setup) fn run(args: &RemoveArgs) -> Result<(), CliError> {
    if !service::is_available() {
        return Err(usage(format!(
            "`{PROGRAM} setup remove` removes a service of Windows: on this system, stop the node, as with \
             `systemctl disable --now mesh@NAME` or its counterpart for OpenRC or launchd, and \
             delete its config and its state directory; to remove a site, \
             a port or a user, add --remove to the command that has made it"
        )));
    }
    if !manager::may_install() {
        return Err(failed(
            "only an administrator can remove a service: open PowerShell with \"Run as administrator\", and repeat \
             this command there",
        ));
    }
    let (installed, root) = places()?;
    refuse_junction(&root)?;
    if root.exists() {
        secure_directory(&root, None)?;
    }
    let names = Service::installed()?;
    match (&args.name, &names[..]) {
        (Some(name), _) | (None, [name]) => remove(&Service::of(name)?, &names)?,
        // An earlier run has ended before this step.
        (None, []) if installed.exists() => {}
        (None, []) => {
            return Err(failed(format!(
                "this host has no service from `{PROGRAM} setup agent`"
            )));
        }
        (None, names) => {
            return Err(usage(format!(
                "this host has several agents: name one of {}",
                list(names)
            )));
        }
    }
    // Windows lists a deleted service until all programs have closed it, so the list is not read again.
    let removed = args.name.as_ref().or(names.first());
    if names.iter().any(|name| Some(name) != removed) {
        return Ok(());
    }
    // It stays if it has other files.
    let _ = fs::remove_dir(&root);
    let is_deleted =
        program::uninstall(&installed).map_err(|error| cannot_delete(&installed, &error))?;
    print(&format!("removed {}\n", installed.display()))?;
    if !is_deleted {
        print("It still runs, so Windows deletes its renamed file at the next boot.\n")?;
    }
    Ok(())
}

fn remove(service: &Service, known: &[NodeName]) -> Result<(), CliError> {
    let (name, dir) = (&service.name, service.dir());
    refuse_junction(&dir)?;
    if service.exists()? {
        print(&format!(
            "stopping {name}, which first drains its connections\n"
        ))?;
        manager::delete(name).map_err(|error| service.cannot("remove", &error))?;
        print(&format!("removed the service {name}\n"))?;
    } else if !known.contains(&service.node) {
        let others = match known {
            [] => String::new(),
            known => format!(": name one of {}", list(known)),
        };
        return Err(failed(format!("this host has no service {name}{others}")));
    }
    // This deletes a junction itself, and not its target.
    match fs::remove_dir_all(&dir) {
        Ok(()) => print(&format!(
            "removed {}, with the agent's key\n",
            dir.display()
        )),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(cannot_delete(&dir, &error)),
    }
}

/// Returns the agents that have a directory. It is the first thing that a setup creates, and the last that is removed.
pub(super) fn agents(root: &Path) -> Result<Vec<NodeName>, CliError> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.map_err(|error| failed(format!("cannot read {}: {error}", root.display())))?,
    };
    let is_agent = |dir: &Path| {
        let config = Path::new(dir.file_name().unwrap_or_default()).with_extension("toml");
        dir.join(config).exists() || dir.join("state").exists() || dir.join("log").exists()
    };
    let is_empty = |dir: &Path| fs::read_dir(dir).is_ok_and(|mut files| files.next().is_none());
    Ok(entries
        .flatten()
        .filter(|entry| is_agent(&entry.path()) || is_empty(&entry.path()))
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect())
}

fn list(names: &[NodeName]) -> String {
    Vec::from_iter(names.iter().map(NodeName::as_str)).join(", ")
}

fn cannot_delete(path: &Path, error: &io::Error) -> CliError {
    failed(format!(
        "cannot delete {}: {error}; close the programs that use it, and repeat this command",
        path.display()
    ))
}
