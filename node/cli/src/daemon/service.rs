//! The names and places of an agent that is a service of Windows.

use std::path::{Path, PathBuf};

use mesh_os::dirs;
use mesh_proto::name::NodeName;

use super::run::service::default_log;
use crate::terminal::error::{CliError, failed};

/// The name of a service is this and the name of its agent.
pub(crate) const PREFIX: &str = "mesh-";

/// The service of one agent. It need not exist.
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) node: NodeName,
    pub(crate) program: PathBuf,
    /// The parent of the directories of all services.
    pub(crate) root: PathBuf,
}

impl Service {
    pub(crate) fn of(node: &NodeName) -> Result<Self, CliError> {
        let (program, root) = places()?;
        Ok(Self {
            name: format!("{PREFIX}{node}"),
            node: node.clone(),
            program,
            root,
        })
    }

    /// Returns the service that has this config, if there is one.
    pub(crate) fn with_config(config: &Path) -> Option<Self> {
        let node = config.file_stem()?.to_str()?.to_lowercase().parse().ok()?;
        let service = Self::of(&node).ok()?;
        let id = |path: &Path| mesh_os::fs::id(path).ok();
        (id(&service.config())? == id(config)?).then_some(service)
    }

    pub(crate) fn account(&self) -> String {
        format!(r"NT SERVICE\{}", self.name)
    }

    /// The places besides the config that determine what the service does.
    pub(crate) fn trusted_paths(&self) -> [PathBuf; 3] {
        let mut program_dir = self.program.clone();
        program_dir.pop();
        [self.state_dir(), self.program.clone(), program_dir]
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.root.join(self.node.as_str())
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.dir().join(mesh_config::setup_layout::STATE_SUBDIR)
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.dir().join(format!("{}.toml", self.node))
    }

    pub(crate) fn log(&self) -> PathBuf {
        default_log(&self.config())
    }
}

/// Returns the path of the installed program, and the parent of the services' directories.
pub(crate) fn places() -> Result<(PathBuf, PathBuf), CliError> {
    let programs = dirs::program_files().map_err(failed)?;
    let data = dirs::program_data().map_err(failed)?;
    Ok((programs.join("mesh").join("mesh.exe"), data.join("mesh")))
}
