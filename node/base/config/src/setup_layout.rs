//! Where `mesh setup` keeps the CA and the join files. No key of the config names these places.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};

use certs::{AUTHORITY_KEY_FILE, Identity, Kind};
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;

use super::last_read::access;

/// The directory of the CA, and the parent of the nodes' state directories, on a host with the package.
pub const SIGNER_DIR: &str = "/var/lib/mesh-signer";
pub const STATE_ROOT: &str = "/var/lib/mesh";

/// The directory of the nodes' configs, on a host with the package.
pub const CONFIG_DIR: &str = "/etc/mesh";

/// The parent of the nodes' runtime directories, on a host with the package.
pub const RUNTIME_ROOT: &str = "/run/mesh";

/// The admin listener in a runtime directory.
pub const ADMIN_SOCKET: &str = "admin.sock";

/// [`SIGNER_DIR`] and [`STATE_ROOT`] within the directory of `--dir`.
pub const SIGNER_SUBDIR: &str = "signer";
pub const STATE_SUBDIR: &str = "state";

/// The deny list in the directory of the signer, and in that of a proxy's state.
pub const DENY_FILE: &str = "denied.txt";

/// Also `true` for a broken link, and for a file in a directory that this user may not search.
pub fn may_exist(path: &Path) -> bool {
    !path
        .symlink_metadata()
        .is_err_and(|error| matches!(error.kind(), NotFound | NotADirectory))
}

/// Whether a node has this directory for its state: under a packaged unit, with `--dir`, or as a service of Windows.
pub(super) fn is_state_dir(directory: &Path, node: &NodeName) -> bool {
    let (state, name) = (Path::new(STATE_SUBDIR), Path::new(node.as_str()));
    directory.parent() == Some(Path::new(STATE_ROOT))
        || directory == Path::new(SIGNER_DIR)
        || directory.ends_with(state.join(name))
        || directory.ends_with(name.join(state))
}

/// Returns the state directory of the packaged unit that reads this config, whose path is absolute.
pub(super) fn packaged_state_dir(config: &Path) -> Option<PathBuf> {
    let unit = config.file_stem()?;
    (config.parent()? == Path::new(CONFIG_DIR)).then(|| Path::new(STATE_ROOT).join(unit))
}

/// Returns the command `mesh setup renew`, if it would renew this join file. Blocks.
pub(super) fn renew_command(join: &Path, identity: &Identity) -> Option<Remedy> {
    let (join, name) = (std::path::absolute(join).ok()?, &identity.name);
    let (packaged, subdir, file) = match identity.kind {
        Kind::Proxy => (STATE_ROOT, STATE_SUBDIR, format!("{name}/{name}.join")),
        Kind::Agent | Kind::User => (SIGNER_DIR, SIGNER_SUBDIR, "signer.join".to_owned()),
    };
    let (signer_dir, command) = if join == Path::new(packaged).join(&file) {
        // These are the paths of a package, which installs the program as `mesh`.
        (SIGNER_DIR.into(), "`sudo mesh setup renew`".into())
    } else {
        let dir = join
            .ancestors()
            .find(|dir| dir.join(subdir).join(&file) == join)?;
        (
            dir.join(SIGNER_SUBDIR),
            Remedy::default().command_with("setup renew --dir", &[&dir.display()]),
        )
    };
    access(&signer_dir.join(AUTHORITY_KEY_FILE), may_exist)?.then_some(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_configs_of_the_packaged_unit_have_its_state_directory() {
        for (config, expected) in [
            ("/etc/mesh/edge.toml", Some("/var/lib/mesh/edge")),
            ("/etc/mesh/shared/edge.toml", None),
            ("/home/alice/edge.toml", None),
        ] {
            let expected = expected.map(PathBuf::from);
            assert_eq!(packaged_state_dir(Path::new(config)), expected, "{config}");
        }
    }

    #[test]
    fn only_the_places_of_setup_are_state_directories() {
        for (directory, expected) in [
            ("/var/lib/mesh/agent", true),
            ("/var/lib/mesh-signer", true),
            ("/srv/mesh-setup/state/a1", true),
            ("C:/ProgramData/mesh/a1/state", true),
            ("/srv/mesh-setup/state/a2", false),
            ("/etc/mesh", false),
            ("/home/a1", false),
            ("", false),
        ] {
            assert_eq!(
                is_state_dir(Path::new(directory), &"a1".parse().unwrap()),
                expected,
                "{directory}"
            );
        }
    }
}
