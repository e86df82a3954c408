//! Where the files of this host go, who owns them, and how its nodes start.

use std::path::{Path, PathBuf};
use std::process::Command;

use mesh_config::setup_layout::{
    ADMIN_SOCKET, DENY_FILE, RUNTIME_ROOT, SIGNER_DIR, SIGNER_SUBDIR, STATE_ROOT, STATE_SUBDIR,
};
use mesh_io::message::shell_word;
pub(super) use mesh_os::service::files::Ownership;
use mesh_os::service::init::Init;
use mesh_os::service::{files, manager};
use mesh_proto::name::NodeName;

use super::node::configs;
use crate::daemon::service::Service;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program;

const DEFAULT_DIR: &str = "mesh-setup";

/// Within the directory of the main configs.
pub(super) const SHARED_DIR: &str = "shared";

fn private_to(account: &str) -> Result<Ownership, CliError> {
    files::private_to(account).ok_or_else(|| {
        failed(format!(
            "the account {account} does not exist: install the package, or choose a directory with --dir"
        ))
    })
}

/// A packaged unit, and the command that does the same without systemd.
pub(super) struct Unit {
    pub(super) name: String,
    pub(super) command: String,
}

impl Unit {
    fn node(&self) -> &str {
        self.name.trim_start_matches("mesh@")
    }
}

/// What starts the nodes of a host.
enum Starter {
    /// The user, with the printed commands.
    User,
    Systemd,
    /// OpenRC or launchd, which start only agents.
    Init(Init),
    Service(Service),
}

/// The places of the package, those of a service of Windows, or their counterparts in one directory.
pub(super) struct Host {
    starter: Starter,
    pub(super) config_dir: PathBuf,
    state_root: PathBuf,
    pub(super) signer_dir: PathBuf,
    /// For the join files of users.
    output_dir: PathBuf,
    pub(super) config_owner: Ownership,
    pub(super) state_owner: Ownership,
    pub(super) signer_owner: Ownership,
}

impl Host {
    pub(super) fn detect(dir: Option<&Path>) -> Result<Self, CliError> {
        if dir.is_some() || !files::is_root_with_systemd() {
            let dir = std::path::absolute(dir.unwrap_or(Path::new(DEFAULT_DIR))).map_err(failed)?;
            if dir.to_str().is_none() {
                return Err(usage(
                    "a config cannot name a path that is not UTF-8: choose another --dir",
                ));
            }
            return Ok(Self::in_directory(&dir));
        }
        let host = Self::installed(Starter::Systemd, private_to("mesh")?)?;
        Ok(Self {
            signer_owner: private_to("mesh-signer")?,
            ..host
        })
    }

    fn with_init(dir: Option<&Path>) -> Option<Result<Self, CliError>> {
        let init = Init::detect().filter(|_| dir.is_none())?;
        Some(Self::installed(
            Starter::Init(init),
            files::private_to(init.account())?,
        ))
    }

    fn installed(starter: Starter, node: Ownership) -> Result<Self, CliError> {
        Ok(Self {
            starter,
            config_dir: mesh_config::setup_layout::CONFIG_DIR.into(),
            state_root: STATE_ROOT.into(),
            signer_dir: SIGNER_DIR.into(),
            output_dir: std::env::current_dir().map_err(failed)?,
            config_owner: Ownership {
                user: None,
                mode: 0o640,
                ..node
            },
            state_owner: node,
            signer_owner: Ownership::PRIVATE,
        })
    }

    /// Like [`Self::detect`], but also for OpenRC, launchd and the services of Windows.
    pub(super) fn for_agent(dir: Option<&Path>, name: &NodeName) -> Result<Self, CliError> {
        if dir.is_some() || !manager::may_install() {
            return Self::with_init(dir).unwrap_or_else(|| Self::detect(dir));
        }
        let service = Service::of(name)?;
        service.check_places()?;
        let places = Self::in_directory(&service.dir());
        Ok(Self {
            starter: Starter::Service(service),
            ..places
        })
    }

    /// Like [`Self::for_agent`], for an agent that exists. The only one needs no name.
    pub(super) fn of_installed_agent(
        dir: Option<&Path>,
        name: Option<&NodeName>,
    ) -> Result<Self, CliError> {
        if dir.is_some() || !manager::may_install() {
            // An agent that was set up without a job stays in its directory.
            let has_agent = |host: &Self| match name {
                Some(name) => host.config(name).exists(),
                None => !configs(host, "agent").is_empty(),
            };
            let host = Self::with_init(dir).transpose()?.filter(has_agent);
            return host.map_or_else(|| Self::detect(dir), Ok);
        }
        match (name, &Service::installed()?[..]) {
            (Some(name), _) | (None, [name]) => Self::for_agent(dir, name),
            (None, []) => Self::detect(dir),
            (None, [..]) => Err(usage(
                "this host has several agents: choose one with --name",
            )),
        }
    }

    pub(super) fn in_directory(dir: &Path) -> Self {
        Self {
            starter: Starter::User,
            config_dir: dir.to_owned(),
            state_root: dir.join(STATE_SUBDIR),
            signer_dir: dir.join(SIGNER_SUBDIR),
            output_dir: dir.to_owned(),
            config_owner: Ownership::PRIVATE,
            state_owner: Ownership::PRIVATE,
            signer_owner: Ownership::PRIVATE,
        }
    }

    pub(super) fn uses_systemd(&self) -> bool {
        matches!(self.starter, Starter::Systemd)
    }

    pub(super) fn starts_at_boot(&self) -> bool {
        !matches!(self.starter, Starter::User)
    }

    pub(super) fn init(&self) -> Option<Init> {
        match self.starter {
            Starter::Init(init) => Some(init),
            Starter::User | Starter::Systemd | Starter::Service(_) => None,
        }
    }

    pub(super) fn service(&self) -> Option<&Service> {
        match &self.starter {
            Starter::Service(service) => Some(service),
            Starter::User | Starter::Systemd | Starter::Init(_) => None,
        }
    }

    pub(super) fn config(&self, node: &NodeName) -> PathBuf {
        self.config_dir.join(format!("{node}.toml"))
    }

    /// The directory of the config files that are the same on every proxy.
    pub(super) fn shared_dir(&self) -> PathBuf {
        self.config_dir.join(SHARED_DIR)
    }

    pub(super) fn state_dir(&self, node: &NodeName) -> PathBuf {
        match self.service() {
            Some(service) => service.state_dir(),
            None => self.state_root.join(node.as_str()),
        }
    }

    /// Only a unit has a runtime directory.
    pub(super) fn admin_socket(&self, node: &NodeName) -> PathBuf {
        let dir = if self.uses_systemd() {
            Path::new(RUNTIME_ROOT).join(node.as_str())
        } else {
            self.state_dir(node)
        };
        dir.join(ADMIN_SOCKET)
    }

    /// The directories in which a run can write keys or passwords.
    pub(super) fn directories(&self) -> Vec<PathBuf> {
        let states = std::fs::read_dir(&self.state_root).into_iter().flatten();
        let mut dirs = Vec::from_iter(states.flatten().map(|entry| entry.path()));
        dirs.extend(self.service().map(Service::state_dir));
        dirs.extend([&self.config_dir, &self.signer_dir, &self.output_dir].map(PathBuf::clone));
        dirs.push(self.shared_dir());
        dirs
    }

    pub(super) fn join_file(&self, node: &NodeName) -> PathBuf {
        self.state_dir(node).join(format!("{node}.join"))
    }

    pub(super) fn login_file(&self, user: &NodeName) -> PathBuf {
        self.output_dir.join(format!("{user}.join"))
    }

    /// The drop-in that lets a unit listen on ports below 1024.
    pub(super) fn low_ports_file(&self, node: &NodeName) -> PathBuf {
        format!("/etc/systemd/system/mesh@{node}.service.d/ports.conf").into()
    }

    pub(super) fn deny_list(&self, node: &NodeName) -> PathBuf {
        self.state_dir(node).join(DENY_FILE)
    }

    /// The signer's join file and its deny list.
    pub(super) fn signer_files(&self) -> [PathBuf; 2] {
        ["signer.join", DENY_FILE].map(|file| self.signer_dir.join(file))
    }

    pub(super) fn unit(&self, node: &NodeName) -> Unit {
        Unit {
            name: format!("mesh@{node}"),
            command: format!(
                "{} --config {}",
                program::name(),
                shell_word(self.config(node))
            ),
        }
    }

    pub(super) fn signer_unit(&self) -> Unit {
        let [join, deny] = self.signer_files().map(shell_word);
        Unit {
            name: "mesh-signer".to_owned(),
            command: format!(
                "{} certs serve --dir {} --join {join} --deny {deny}",
                program::name(),
                shell_word(&self.signer_dir),
            ),
        }
    }

    /// Whether a drop-in gives the unit an option that the packaged one lacks.
    pub(super) fn unit_has_option(&self, unit: &Unit, option: &str) -> bool {
        let mut show = Command::new("systemctl");
        show.args(["show", "--property", "ExecStart", &unit.name]);
        self.uses_systemd()
            && show
                .output()
                .is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(option))
    }

    pub(super) fn start_commands(&self, units: &[Unit]) -> String {
        let line = match &self.starter {
            _ if units.is_empty() => return String::new(),
            Starter::Service(service) => return service.describe(),
            Starter::Init(init) => {
                let commands = units.iter().flat_map(|it| init.commands(it.node(), true));
                return commands.map(|it| format!("start: {it}\n")).collect();
            }
            Starter::Systemd => |it: &Unit| format!("start: systemctl enable --now {}\n", it.name),
            Starter::User => |it: &Unit| format!("start: {}\n", it.command),
        };
        units.iter().map(line).collect()
    }

    /// Starts the units, if this host uses them, and returns the output. Restarts them unless they are current.
    pub(super) fn start(&self, units: &[Unit], is_current: bool) -> Result<String, CliError> {
        let start = |Unit { name, .. }: &Unit| {
            // This also makes systemd read new drop-ins.
            systemctl("enable", name)?;
            systemctl(if is_current { "start" } else { "restart" }, name)?;
            Ok(format!("{name} is running\n"))
        };
        match &self.starter {
            _ if units.is_empty() => Ok(String::new()),
            Starter::Service(service) => service.start(is_current),
            Starter::Systemd => units.iter().map(start).collect(),
            Starter::Init(init) => {
                let start = |node| match init.start(node, is_current) {
                    Ok(()) => Ok(format!(
                        "the service mesh.{node} is enabled, and starts at boot\n"
                    )),
                    Err(error) => Err(failed(format!(
                        "{error}\ncorrect the cause and repeat this command"
                    ))),
                };
                units.iter().map(Unit::node).map(start).collect()
            }
            Starter::User => Ok(self.start_commands(units)),
        }
    }
}

fn systemctl(action: &str, unit: &str) -> Result<(), CliError> {
    let output = Command::new("systemctl")
        .args(["--no-ask-password", action, unit])
        .output()
        .map_err(|error| failed(format!("cannot run systemctl: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(format!(
        "cannot {action} {unit}: {}\n`journalctl --unit {unit}` shows its log; correct the cause and repeat this command",
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}
