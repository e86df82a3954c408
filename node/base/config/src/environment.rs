//! Misspelt environment variables, which would otherwise be ignored.

use super::errors::{ConfigError, ERRORS_MAX, Place};
use super::key::Shape;
use super::sections::ROOT;

/// The prefix of environment variables that set config keys. Variables with a single underscore
/// (`MESH_ADMIN` and the like) belong to the verbs of the command line.
pub(super) const ENV_PREFIX: &str = "MESH__";

/// Returns an error for each variable that is ignored because of its spelling; the remedy names the
/// correct one.
pub(super) fn misspelt(variables: &[(String, String)]) -> Vec<ConfigError> {
    let misspelt = variables.iter().filter_map(|(name, _)| {
        let meant = meant(name).filter(|_| !name.starts_with(ENV_PREFIX))?;
        Some(ConfigError {
            place: Place::Env(name.clone()),
            key: String::new(),
            what: "is not read".into(),
            remedy: format!("the variable of this key is {meant}").into(),
        })
    });
    misspelt.take(ERRORS_MAX).collect()
}

/// Returns the correct variable for a name that differs in its underscores or letter case.
pub(super) fn meant(name: &str) -> Option<String> {
    let name = name.to_ascii_uppercase();
    let rest = name.strip_prefix("MESH_")?;
    let is_separated = rest.contains("__");
    let rest = rest.trim_start_matches('_');
    ROOT.keys().iter().find_map(|section| {
        let prefix = section.name.to_ascii_uppercase();
        let key = rest
            .strip_prefix(&prefix)?
            .strip_prefix('_')?
            .trim_start_matches('_');
        let is_key = matches!(&section.shape, Shape::Table(keys)
            if keys.iter().any(|known| known.name.eq_ignore_ascii_case(key)));
        (is_key || is_separated).then(|| format!("{ENV_PREFIX}{prefix}__{key}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelt_variables_are_recognised() {
        for (name, expected) in [
            ("MESH_AGENT__PROXIES", Some("MESH__AGENT__PROXIES")),
            ("MESH_AGENT_PROXIES", Some("MESH__AGENT__PROXIES")),
            ("MESH__AGENT_PROXIES", Some("MESH__AGENT__PROXIES")),
            (
                "mesh__quic__stream_window",
                Some("MESH__QUIC__STREAM_WINDOW"),
            ),
            ("MESH_QUIC_STREAM_WINDOW", Some("MESH__QUIC__STREAM_WINDOW")),
            ("MESH_INGRESS__0__LISTEN", Some("MESH__INGRESS__0__LISTEN")),
            // Variables of the verbs, of other programs, and those that Kubernetes sets for a service
            // named mesh.
            ("MESH_ADMIN", None),
            ("MESH_PROXY", None),
            ("MESH_TOKEN_FILE", None),
            ("MESH_PROXY_PORT", None),
            ("MESH_METRICS_SERVICE_HOST", None),
            ("AGENT__PROXIES", None),
        ] {
            assert_eq!(meant(name).as_deref(), expected, "{name}");
        }
    }
}
