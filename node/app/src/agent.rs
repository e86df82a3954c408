//! Assembles an agent: the tunnel's agent, the signer and developer sessions.

use mesh_agent::AgentAssembly;
#[cfg(not(feature = "proxy"))]
use mesh_config::Settings;
#[cfg(not(feature = "proxy"))]
use mesh_link::program::Error;
use prometheus::Registry;

use crate::Parts;

/// Returns the parts of an agent with all extensions. Its metrics go to `registry`.
pub fn agent_assembly(parts: Parts, registry: Registry) -> AgentAssembly {
    AgentAssembly {
        network: parts.network,
        registry,
        random: parts.random,
        clock: parts.clock,
        hooks: parts.hooks,
        shards: parts.runtimes.shards,
        listeners: parts.listeners,
        // The order of these calls is that of the services' precedence, and of the start of their tasks.
        #[cfg(feature = "proxy")]
        extend: |pool, extensions| {
            mesh_signer::register(pool, extensions);
            mesh_develop::register(pool, extensions);
        },
        #[cfg(not(feature = "proxy"))]
        extend: |_, _| {},
    }
}

/// Rejects the settings that a plain agent would ignore.
#[cfg(not(feature = "proxy"))]
pub(crate) fn check_plain(settings: &Settings) -> Result<(), Error> {
    let spec = &settings.0;
    let uses = [
        (spec.common().admin.is_some(), "admin.listen"),
        (!spec.sessions.workloads.is_empty(), "[[workload]]"),
        (spec.renewal.serves.is_some(), "Settings::serve_renewals"),
    ];
    match uses.into_iter().find(|(is_used, _)| *is_used) {
        Some((_, what)) => Err(needs_feature(what)),
        None => Ok(()),
    }
}

#[cfg(not(feature = "proxy"))]
pub(crate) fn needs_feature(what: &str) -> Error {
    Error::new(format!(
        "{what} needs the feature `proxy` of mesh-tunnel: enable it in Cargo.toml"
    ))
}
