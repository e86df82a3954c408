//! The grant with which the builders start a proxy, for the tests whose subject is not access.

use mesh_proto::grant::{Grant, Permission};

use crate::Result;

/// Lets all users, tokens and clients of ingresses dial everything, and lets users read.
pub const EVERYONE: &str =
    "[[grant]]\nwho = [\"user:*\", \"token:*\", \"ingress:*\"]\nmay = [\"read\", \"dial\"]\n";

/// Returns [`EVERYONE`] for a config struct.
///
/// # Errors
/// If a pattern is invalid.
pub fn everyone() -> Result<Grant> {
    Ok(Grant {
        who: vec!["user:*".parse()?, "token:*".parse()?, "ingress:*".parse()?],
        may: [Permission::Read, Permission::Dial].into(),
        agents: None,
        targets: None,
    })
}

/// Returns [`EVERYONE`], or nothing if the text of a proxy's config decides access itself.
///
/// It does so with grants, with `dial_needs_grant`, or with the shared files of a source.
#[must_use]
pub fn unless_decided(config: &str) -> &'static str {
    let keys = ["[[grant]]", "grant =", "serve_config =", "follow ="];
    if keys.iter().any(|key| config.contains(key)) {
        ""
    } else {
        EVERYONE
    }
}
