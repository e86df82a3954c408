//! `mesh config`: create, check, show or recover a configuration.

mod init;
mod template;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use mesh_config::{
    ConfigErrors, ConfigFiles, PartialCheck, ReloadPlan, ReplacedCertificates, Resolved, Warning,
};
use serde_json::json;

use super::setup::recover;
use crate::process::sources::SourceArgs;
use crate::terminal::error::CliError;
use crate::terminal::print::{print, remark};
use crate::terminal::program::invocation;

/// Arguments of `mesh config`.
#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Print a config file to start from, in which every key is explained.
    Init(init::InitArgs),
    /// List all errors of a configuration, each with its place and remedy.
    Check(CheckArgs),
    /// Print the effective configuration as TOML, with the origin of each value; secrets appear as the
    /// paths of their files.
    Show(ShowArgs),
    /// Print the JSON Schema of a config file, for editors and pipelines.
    Schema,
    /// Bring back a source that is behind its followers, as after a restore from a backup. Run it on that proxy's host.
    Recover(recover::RecoverArgs),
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
    /// For CI: accept that keys and other files that the config names are missing, and list what was not checked.
    #[arg(long, conflicts_with = "staged")]
    skip_missing_files: bool,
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

/// Runs `mesh config`.
///
/// # Errors
/// [`CliError::Usage`] with all errors of the configuration, one per line.
pub(crate) fn run(args: ConfigArgs) -> Result<(), CliError> {
    let text = match args.command {
        ConfigCommand::Init(args) => return print(&init::run(&args)?),
        ConfigCommand::Check(args) if args.skip_missing_files => check_without_files(&args)?,
        ConfigCommand::Check(args) => summary(&args, check(&args)?),
        ConfigCommand::Show(ShowArgs { json, source }) => {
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
        ConfigCommand::Recover(args) => return recover::run(&args),
        ConfigCommand::Schema => format!("{:#}\n", mesh_config::schema()),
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
    let files = ConfigFiles::staged(staged, place).map_err(|error| {
        let remedy = error
            .remedy
            .unwrap_or_else(|| "check the path given with --staged".into());
        CliError::Usage(format!("{}: {}: {remedy}", staged.display(), error.what))
    })?;
    let loaded = loaded(&args.source, &files)?;
    if !loaded
        .texts
        .keys()
        .any(|file| mesh_config::is_same_place(file, place))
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
    let loaded = mesh_config::load_from(&source.sources(), files, ReplacedCertificates::default())
        .map_err(|errors| invalid(&errors))?;
    print_warnings(&loaded.warnings);
    Ok(loaded)
}

fn invalid(errors: &ConfigErrors) -> CliError {
    let count = errors.iter().count();
    let noun = if count == 1 { "error" } else { "errors" };
    let errors = errors.to_lines(invocation());
    CliError::Usage(format!("the configuration has {count} {noun}:\n{errors}"))
}

fn print_warnings(warnings: &[Warning]) {
    for warning in warnings {
        let text = warning.text.to_lines(invocation());
        remark(&format!("warning: {text}\n"));
    }
}

/// Runs `check --skip-missing-files`, and returns its output.
fn check_without_files(args: &CheckArgs) -> Result<String, CliError> {
    let PartialCheck {
        warnings,
        unchecked,
    } = mesh_config::check_without_files(&args.source.sources())
        .map_err(|errors| invalid(&errors))?;
    print_warnings(&warnings);
    if args.json {
        let warnings: Vec<String> = warnings.iter().map(Warning::to_string).collect();
        let object = json!({ "warnings": warnings, "unchecked": unchecked });
        return Ok(format!("{object:#}\n"));
    }
    if unchecked.is_empty() {
        return Ok("the configuration is good, and no file is missing\n".into());
    }
    Ok(format!(
        "no error was found, but these files, and the rules that need them, were not checked:\n{}\n",
        unchecked.join("\n")
    ))
}

/// The output of `check` for a valid configuration.
fn summary(args: &CheckArgs, loaded: Resolved) -> String {
    let identity = loaded.settings.credentials().identity().to_string();
    let mut text = format!("the configuration is good: {identity}\n");
    let warnings: Vec<String> = loaded.warnings.iter().map(Warning::to_string).collect();
    let mut object = json!({ "identity": identity, "warnings": warnings });
    if let Some(digest) = loaded.settings.config_digest() {
        text += &format!("config digest {digest}\n");
        object["config_digest"] = json!(digest.to_string());
    }
    if args.staged.is_some() {
        let sources = args.source.sources();
        let is_absent = sources
            .file
            .as_ref()
            .is_some_and(|file| matches!(file.try_exists(), Ok(false)));
        let installed = mesh_config::load_from(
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
