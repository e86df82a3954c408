//! Config files for simulated nodes.

use certs::Kind;
use node::config::{Settings, Sources, load};

use super::World;
use crate::Result;

/// Loads the text of a config file, with a new certificate of the world's authority.
pub fn settings(world: &World, kind: Kind, config: &str) -> Result<Settings> {
    let dir = tempfile::tempdir()?;
    world.pki().write(dir.path(), kind, "n")?;
    let file = dir.path().join("node.toml");
    std::fs::write(
        &file,
        format!("{config}\n[tls]\nca = 'ca.pem'\ncert = 'n.pem'\nkey = 'n.key'\n"),
    )?;
    Ok(load(&Sources {
        file: Some(file),
        ..Sources::default()
    })?
    .into_settings())
}
