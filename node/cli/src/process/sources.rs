//! The flags and variables from which a configuration comes.

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use mesh_config::{Role, Sources};
use mesh_proto::allow::AllowRule;

use crate::terminal::error::{CliError, usage};
use crate::terminal::print::remark;

/// The sources of a configuration, besides the environment (`MESH__SECTION__KEY`).
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct SourceArgs {
    /// The config file: TOML, or YAML or JSON if its name has such an ending.
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The role; overrides the file's.
    #[arg(long, value_enum)]
    role: Option<Role>,
    /// A destination that the agent may dial, as in `--allow 127.0.0.1:22`; may be repeated, or a list with commas.
    /// The same as the key agent.allow.
    #[arg(long, value_name = "RULE")]
    allow: Vec<String>,
    /// A file of `mesh certs bundle`: the identity of this node, and the proxies to dial. Replaces [tls] and
    /// agent.proxies.
    #[arg(long, value_name = "FILE")]
    join: Option<PathBuf>,
    /// The state directory of an agent, in place of the default one. An agent that enrols needs it to keep its identity.
    /// The same as the key agent.state_dir.
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Override a key of the configuration, as in `--set quic.listen=127.0.0.1:7443`.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    set: Vec<(String, String)>,
}

impl SourceArgs {
    /// The sources from these arguments and the environment of this process.
    #[must_use]
    pub(crate) fn sources(&self) -> Sources {
        let state_dir = self
            .state_dir
            .iter()
            .map(|path| ("agent.state_dir".into(), path.display().to_string()));
        Sources {
            role: self.role,
            file: self.config.clone(),
            optional_file: None,
            join: self.join.clone(),
            allow: allow_rules(&self.allow),
            env: variables(),
            set: self.set.iter().cloned().chain(state_dir).collect(),
        }
    }
}

/// Splits the values of `--allow` at commas.
pub(crate) fn allow_rules(values: &[String]) -> Vec<String> {
    let rules = values
        .iter()
        .flat_map(|value| mesh_config::split_list(value));
    rules.map(str::to_owned).collect()
}

/// Like [`allow_rules`], and parses each part.
pub(crate) fn parse_allow_rules<T>(values: &[String]) -> Result<Vec<T>, CliError>
where
    T: FromStr<Err: Display>,
{
    let rules = allow_rules(values).into_iter();
    rules.map(|rule| rule.parse().map_err(usage)).collect()
}

/// Writes the warning about a rule of `--allow` to standard error, for a command that does not load its config.
pub(crate) fn warn_of_allow_rule(rule: &AllowRule) {
    if let Some(warning) = mesh_config::allow_rule_warning(rule) {
        remark(&format!("warning: --allow: {warning}\n"));
    }
}

/// The environment of this process.
pub(crate) fn variables() -> Vec<(String, String)> {
    // Keys are ASCII and TOML is UTF-8, so other variables cannot be part of the configuration.
    mesh_os::host::variables()
        .filter_map(|(name, value)| {
            Some((
                name.into_string().ok()?,
                value.to_string_lossy().into_owned(),
            ))
        })
        .collect()
}

/// Whether one of the variables sets a key of the configuration.
pub(crate) fn sets_keys(variables: &[(String, String)]) -> bool {
    variables.iter().any(|(name, _)| name.starts_with("MESH__"))
}

fn key_and_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| "write KEY=VALUE, as in quic.listen=127.0.0.1:7443".to_owned())?;
    Ok((key.trim().to_owned(), value.to_owned()))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(allow_argument, ["a:1, [::1]:2,unix:/a,b"], |text: &str| {
    let rules = allow_rules(&[text.to_owned()]);
    assert!(
        rules
            .iter()
            .all(|rule| rule.contains("unix:/") || !rule.contains(','))
    );
    let visible = |text: &str| text.replace(char::is_whitespace, "");
    assert_eq!(visible(&rules.join(",")), visible(text));
});

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn commas_separate_rules_except_in_a_path() {
        let values = ["a:1,b:2, [::1]:3", "c:4,unix:/run/a,b", "d:5"].map(String::from);
        assert_eq!(
            allow_rules(&values),
            ["a:1", "b:2", "[::1]:3", "c:4", "unix:/run/a,b", "d:5"]
        );
        assert_eq!(
            allow_rules(&["unix:80,db=unix:/run/a,b".into()]),
            ["unix:80", "db=unix:/run/a,b"]
        );
    }

    #[test]
    fn a_value_may_hold_equals_signs() {
        assert_eq!(
            key_and_value("ingress=[{kind=\"http\"}]").unwrap(),
            ("ingress".to_owned(), "[{kind=\"http\"}]".to_owned())
        );
        assert_eq!(
            key_and_value("name=").unwrap(),
            ("name".to_owned(), String::new())
        );
        assert!(key_and_value("name").is_err());
    }
}
