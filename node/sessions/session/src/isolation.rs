//! Selects how a session is isolated from the rest of the machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use nix::unistd::{AccessFlags, Uid, User, access};
use serde::{Deserialize, Serialize};

use super::host_names::HostNames;
use super::hosts;
use super::namespace::{self, Namespaces};

/// Where the names and files of a session exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// In the session's own user, mount and network namespaces.
    Namespace,
    /// In the whole container.
    Container,
    /// On the whole machine, without files.
    Host,
}

impl Mode {
    pub fn description(self) -> &'static str {
        match self {
            Self::Namespace => {
                "network namespace; only commands of this session can use these names"
            }
            Self::Host => {
                "host; all your programs on this machine can use these names, and connect succeeds even if a service is down"
            }
            Self::Container => {
                "container; all your programs in this container can use these names, and connect succeeds even if a service is down"
            }
        }
    }
}

/// The [`Mode`] of a running session, with the processes that the mode needs.
pub enum Isolation {
    /// [`Mode::Namespace`], until the start of the session has created the namespaces.
    PendingNamespace,
    Namespace(Box<Namespaces>),
    Container,
    Host(Box<HostNames>),
}

impl Isolation {
    /// Selects [`Mode::Host`] if its root process runs, and otherwise the mode that this machine supports.
    pub async fn select(host_names: Option<HostNames>) -> Result<Self> {
        Ok(match host_names {
            Some(names) => Self::Host(Box::new(names)),
            None if Support::check().await.mode()? == Mode::Namespace => Self::PendingNamespace,
            None => Self::Container,
        })
    }

    pub(super) fn mode(&self) -> Mode {
        match self {
            Self::PendingNamespace | Self::Namespace(_) => Mode::Namespace,
            Self::Container => Mode::Container,
            Self::Host(_) => Mode::Host,
        }
    }

    pub(super) fn namespaces(&mut self) -> Option<&mut Namespaces> {
        match self {
            Self::Namespace(namespaces) => Some(namespaces),
            Self::PendingNamespace | Self::Container | Self::Host(_) => None,
        }
    }

    /// Completes when one of the processes has exited.
    pub(super) async fn failure(&mut self) -> anyhow::Error {
        match self {
            Self::Namespace(namespaces) => namespaces.failure().await,
            Self::Host(names) => names.failure().await,
            Self::PendingNamespace | Self::Container => std::future::pending().await,
        }
    }

    /// Ends the processes of the session `id`.
    pub(super) async fn end(self, id: &str) -> Result<()> {
        match self {
            Self::Namespace(namespaces) => namespaces.end().await,
            Self::Host(names) => names.end(id).await?,
            Self::PendingNamespace | Self::Container => {}
        }
        Ok(())
    }
}

/// A requirement of the mode [`Mode::Namespace`], or of an optional feature.
#[derive(Debug, Serialize)]
pub struct Requirement {
    pub name: &'static str,
    /// The problem and its remedy, if the requirement is not met.
    pub problem: Option<String>,
}

/// What this machine supports.
#[derive(Debug, Serialize)]
pub struct Support {
    pub requirements: Vec<Requirement>,
    /// Sessions start without these features.
    pub optional: Vec<Requirement>,
    /// The first mode whose requirements are met.
    pub isolation: Option<Mode>,
}

impl Support {
    pub async fn check() -> Self {
        let requirements = [
            ("pasta", missing_program("pasta", "passt")),
            ("nft", missing_program("nft", "nftables")),
            ("/dev/net/tun", tun_problem()),
            (
                "user namespaces",
                (!namespace::are_permitted().await).then(namespaces_problem),
            ),
        ];
        let isolation = if requirements.iter().all(|(_, problem)| problem.is_none()) {
            Some(Mode::Namespace)
        } else {
            (is_container() && Uid::effective().is_root()).then_some(Mode::Container)
        };
        Self {
            requirements: requirements
                .map(|(name, problem)| Requirement { name, problem })
                .into(),
            optional: [
                ("volumes", super::volume::problem()),
                ("--names", super::host_names::problem()),
            ]
            .map(|(name, problem)| Requirement { name, problem })
            .into(),
            isolation,
        }
    }

    /// Returns the mode, or an error with all remedies.
    pub fn mode(&self) -> Result<Mode> {
        if let Some(mode) = self.isolation {
            return Ok(mode);
        }
        if is_container() {
            bail!("in this container a session needs root: start it with \"sudo -E\"");
        }
        let problems: Vec<_> = self
            .requirements
            .iter()
            .filter_map(|requirement| requirement.problem.as_deref())
            .collect();
        bail!(problems.join("\nerror: "))
    }
}

/// Returns the user who has started this process with `sudo`.
pub fn sudo_user() -> Option<u32> {
    std::env::var("SUDO_UID")
        .ok()
        .filter(|_| Uid::effective().is_root())?
        .parse()
        .ok()
}

/// Returns the developer's home directory, also if `sudo` has set `HOME` to root's.
pub fn home() -> Option<PathBuf> {
    let home_of = |uid: u32| Some(User::from_uid(uid.into()).ok()??.dir);
    let home = std::env::home_dir();
    let caller = std::env::var("SUDO_UID")
        .ok()
        .filter(|_| home == home_of(0));
    caller.and_then(|uid| home_of(uid.parse().ok()?)).or(home)
}

/// Finds a program, also in the directories that only root has in its `PATH`.
pub(super) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .map(|directory| directory.join(name))
        .find(|program| {
            program.is_absolute() && program.is_file() && access(program, AccessFlags::X_OK).is_ok()
        })
}

/// Container runtimes mount the hosts file. On a host, it is an ordinary file.
fn is_container() -> bool {
    let mounts = procfs::process::Process::myself().and_then(|process| process.mountinfo());
    mounts.is_ok_and(|mounts| {
        mounts
            .iter()
            .any(|mount| mount.mount_point == Path::new(hosts::PATH))
    })
}

pub(super) fn missing_program(program: &str, package: &str) -> Option<String> {
    if find_program(program).is_some() {
        return None;
    }
    let managers = [
        ("apt", "install"),
        ("dnf", "install"),
        ("zypper", "install"),
        ("pacman", "-S"),
        ("apk", "add"),
    ];
    let (manager, verb) = managers
        .into_iter()
        .find(|(manager, _)| find_program(manager).is_some())
        .unwrap_or(managers[0]);
    Some(format!(
        "{program} is not installed: run \"sudo {manager} {verb} {package}\""
    ))
}

fn tun_problem() -> Option<String> {
    let error = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")
        .err()?;
    let command = if error.kind() == std::io::ErrorKind::PermissionDenied {
        "chmod 666 /dev/net/tun"
    } else {
        "modprobe tun"
    };
    Some(format!(
        "cannot open /dev/net/tun ({error}): run \"sudo {command}\""
    ))
}

fn namespaces_problem() -> String {
    let is_set = |key: &str, value: &str| {
        fs::read_to_string(Path::new("/proc/sys").join(key)).is_ok_and(|text| text.trim() == value)
    };
    let remedy = if is_set("user/max_user_namespaces", "0") {
        "run \"sudo sysctl user.max_user_namespaces=15000\""
    } else if is_set("kernel/unprivileged_userns_clone", "0") {
        "run \"sudo sysctl kernel.unprivileged_userns_clone=1\""
    } else if is_set("kernel/apparmor_restrict_unprivileged_userns", "1") {
        "with this program installed, or at /usr/local/bin/mesh, run \"mesh session doctor \
         --apparmor-profile | sudo tee /etc/apparmor.d/mesh\" and \"sudo apparmor_parser -r \
         /etc/apparmor.d/mesh\""
    } else {
        "a sandbox or a security policy blocks them; run the session outside it, or as root in a container"
    };
    format!("user namespaces are not permitted: {remedy}")
}
