//! `mesh config`: create, check or show a configuration.

mod init;

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Subcommand};
use mesh_core::config::{
    self, ConfigFiles, ReloadPlan, ReplacedCertificates, Resolved, Role, Sources,
};
use mesh_proto::allow::AllowRule;
use serde_json::json;

use super::print::{print, print_unrenamed, remark};
use super::{CliError, usage};

/// Arguments of `mesh config`.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Write a config file to start from, in which every key is explained.
    Init(init::InitArgs),
    /// List all errors of a configuration, each with its place and remedy.
    Check(CheckArgs),
    /// Print the effective configuration as TOML, with the origin of each value; secrets appear as the
    /// paths of their files.
    Show(ShowArgs),
    /// Print the JSON Schema of a config file, for editors and pipelines.
    Schema,
}

#[derive(Debug, Args)]
struct CheckArgs {
    /// A new config file that is not installed yet: check it in place of the file of --config, which need not exist,
    /// and print what it would change.
    #[arg(long, value_name = "FILE", requires = "config")]
    staged: Option<PathBuf>,
    /// The final place of the staged file, if the file of --config includes it; it need not exist.
    #[arg(long = "as", value_name = "FILE", requires = "staged")]
    place: Option<PathBuf>,
    /// Print the result for a valid configuration as a JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, Args)]
struct ShowArgs {
    /// Print a JSON object: the configuration as `config`, and the origins of its values as `origins`.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    source: SourceArgs,
}

/// The sources of a configuration, besides the environment (`MESH__SECTION__KEY`).
#[derive(Debug, Clone, Default, Args)]
pub struct SourceArgs {
    /// The config file, TOML.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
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
    /// A directory in which an agent saves its identity: after an enrolment, or if its files are read-only. The same
    /// as the key agent.state_dir.
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Override a key of the configuration, as in `--set quic.listen=127.0.0.1:7443`.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    set: Vec<(String, String)>,
}

impl SourceArgs {
    /// The sources from these arguments and the environment of this process.
    #[must_use]
    pub fn sources(&self) -> Sources {
        let state_dir = self
            .state_dir
            .iter()
            .map(|path| ("agent.state_dir".into(), path.display().to_string()));
        Sources {
            role: self.role,
            file: self.config.clone(),
            join: self.join.clone(),
            allow: allow_rules(&self.allow),
            env: variables(),
            set: self.set.iter().cloned().chain(state_dir).collect(),
        }
    }
}

/// Splits the values of `--allow` at commas.
pub(super) fn allow_rules(values: &[String]) -> Vec<String> {
    let rules = values.iter().flat_map(|value| config::split_list(value));
    rules.map(str::to_owned).collect()
}

/// Like [`allow_rules`], and parses each part.
pub(super) fn parse_allow_rules<T>(values: &[String]) -> Result<Vec<T>, CliError>
where
    T: FromStr<Err: Display>,
{
    let rules = allow_rules(values).into_iter();
    rules.map(|rule| rule.parse().map_err(usage)).collect()
}

/// Writes the warning about a rule of `--allow` to standard error, for a command that does not load its config.
pub(super) fn warn_of_allow_rule(rule: &AllowRule) {
    if let Some(warning) = config::allow_rule_warning(rule) {
        remark(&format!("warning: --allow: {warning}\n"));
    }
}

/// The environment of this process.
pub(super) fn variables() -> Vec<(String, String)> {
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
pub(super) fn sets_keys(variables: &[(String, String)]) -> bool {
    variables.iter().any(|(name, _)| name.starts_with("MESH__"))
}

/// Runs `mesh config`.
///
/// # Errors
/// [`CliError::Usage`] with all errors of the configuration, one per line.
pub fn run(args: ConfigArgs) -> Result<(), CliError> {
    let text = match args.verb {
        Verb::Init(args) => return print_unrenamed(&init::run(&args)?).map(drop),
        Verb::Check(args) => summary(&args, check(&args)?),
        Verb::Show(ShowArgs { json, source }) => {
            let loaded = loaded(&source, &ConfigFiles::Disk)?;
            let shown = if json {
                loaded
                    .effective
                    .to_json()
                    .map(|value| format!("{value:#}\n"))
            } else {
                loaded.effective.to_annotated_toml()
            };
            shown.map_err(|error| {
                CliError::Failed(format!("the configuration cannot be written: {error}"))
            })?
        }
        Verb::Schema => format!("{:#}\n", config::schema()),
    };
    print(&text)
}

/// Loads the configuration, with the staged file at its final place.
fn check(args: &CheckArgs) -> Result<Resolved, CliError> {
    let (Some(staged), Some(main)) = (&args.staged, &args.source.config) else {
        return loaded(&args.source, &ConfigFiles::Disk);
    };
    let place = args.place.as_ref().unwrap_or(main);
    if let Some(place) = args.place.as_ref().filter(|place| place.is_dir()) {
        return Err(CliError::Usage(format!(
            "--as {}: is a directory: give the final path of the file",
            place.display()
        )));
    }
    let files = ConfigFiles::staged(staged, place.clone()).map_err(|error| {
        let remedy = error.remedy.unwrap_or("check the path given with --staged");
        CliError::Usage(format!("{}: {}: {remedy}", staged.display(), error.what))
    })?;
    let loaded = loaded(&args.source, &files)?;
    if !loaded
        .texts
        .keys()
        .any(|file| config::is_same_place(file, place))
    {
        return Err(CliError::Usage(format!(
            "--as {}: {} does not include this file, so it was not checked: name it or its directory in `include`; in a directory, its name must end in .toml",
            place.display(),
            main.display()
        )));
    }
    Ok(loaded)
}

/// Loads the configuration and writes its warnings to standard error.
fn loaded(source: &SourceArgs, files: &ConfigFiles) -> Result<Resolved, CliError> {
    let loaded = config::load_from(&source.sources(), files, ReplacedCertificates::default())
        .map_err(|errors| {
            let count = errors.iter().count();
            let noun = if count == 1 { "error" } else { "errors" };
            CliError::Usage(format!("the configuration has {count} {noun}:\n{errors}"))
        })?;
    for warning in &loaded.warnings {
        remark(&format!("warning: {warning}\n"));
    }
    Ok(loaded)
}

/// The output of `check` for a valid configuration.
fn summary(args: &CheckArgs, loaded: Resolved) -> String {
    let identity = loaded.settings.credentials().identity().to_string();
    let mut text = format!("the configuration is good: {identity}\n");
    let warnings = Vec::from_iter(loaded.warnings.iter().map(|it| &it.text));
    let mut object = json!({ "identity": identity, "warnings": warnings });
    if args.staged.is_some() {
        let sources = args.source.sources();
        let is_absent = sources
            .file
            .as_ref()
            .is_some_and(|file| matches!(file.try_exists(), Ok(false)));
        let installed = config::load_from(
            &sources,
            &ConfigFiles::Disk,
            ReplacedCertificates::default(),
        );
        let plan = installed
            .ok()
            .map(|installed| ReloadPlan::new(installed.settings, loaded.settings));
        let state = match &plan {
            Some(_) => "valid",
            None if is_absent => "absent",
            None => "invalid",
        };
        text += &match &plan {
            Some(plan) => plan.to_string(),
            None => {
                format!("the changes are unknown, because the installed configuration is {state}\n")
            }
        };
        object["installed"] = json!(state);
        object["plan"] = json!(plan);
    }
    if args.json {
        format!("{object:#}\n")
    } else {
        text
    }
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
