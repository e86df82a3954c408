//! `mesh-session.toml`: the workload and the options of `start`. Each key is parsed as the option of the same name.

use std::error::Error as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, CommandFactory as _, Parser};
use mesh_api::workload::sha256;
use mesh_config::input::read_text;
use mesh_config::syntax::parse_table;
use mesh_config::truncated;
use mesh_proto::wire::clean_message;
use mesh_session::isolation::home;
use mesh_session::undo_journal::state_directory;
use toml::de::DeValue;

use super::SessionOptions;
use super::start::StartCommandArgs;
use crate::client::identity;
use crate::terminal::error::CliError;
use crate::terminal::program::PROGRAM;

pub(super) const NAME: &str = "mesh-session.toml";

const FILE_BYTES_MAX: u64 = 64 << 10;

/// All arguments of `start`.
#[derive(Parser)]
struct FileArgs {
    #[command(flatten)]
    args: StartCommandArgs,
    #[command(flatten)]
    options: SessionOptions,
}

/// A file that was applied.
pub(super) struct SessionFile {
    pub(super) keys: Vec<String>,
    /// The content as a command line, which comments and line ends do not change.
    words: Vec<String>,
    /// The rights in use. Those of the command line count too, because the file selects their workload.
    rights: Vec<&'static str>,
}

impl SessionFile {
    /// Adds the file of the working directory to the arguments, which take precedence. Call [`Self::check_trust`]
    /// before the session starts.
    pub(super) fn apply(args: &mut StartCommandArgs, options: &mut SessionOptions) -> Result<Self> {
        let (mut file, parsed) = Self::read().map_err(CliError::Usage)?;
        let sets_identity = options.identity.is_none() && parsed.options.identity.is_some();
        args.workload = parsed.args.workload;
        args.names |= parsed.args.names;
        args.start.add_defaults(parsed.args.start);
        options.resume = options.resume.or(parsed.options.resume);
        options.proxy_order = options.proxy_order.or(parsed.options.proxy_order);
        options.json |= parsed.options.json;
        if options.proxy.iter().all(String::is_empty) {
            options.proxy = parsed.options.proxy;
        }
        if options.identity.is_none() {
            options.identity =
                parsed
                    .options
                    .identity
                    .map(|path| match (path.strip_prefix("~"), home()) {
                        (Ok(rest), Some(home)) => home.join(rest),
                        _ => path,
                    });
        }
        file.rights = rights(args, sets_identity);
        Ok(file)
    }

    /// Fails if the file requests rights, unless the user has trusted this content in this directory, or does so now.
    pub(super) fn check_trust(&self, trusts_now: bool) -> Result<()> {
        if self.rights.is_empty() && !trusts_now {
            return Ok(());
        }
        let directory = state_directory()?.join("trusted");
        let record = directory.join(sha256(
            std::env::current_dir()?.as_os_str().as_encoded_bytes(),
        ));
        let digest = sha256(&serde_json::to_vec(&self.words)?);
        if trusts_now {
            return fs::create_dir_all(&directory)
                .and_then(|()| fs::write(&record, digest))
                .with_context(|| format!("cannot write {}", record.display()));
        }
        if read_text(&record, FILE_BYTES_MAX).ok() != Some(digest) {
            bail!(CliError::Usage(format!(
                "{NAME} is new or changed, and its session would use {}: read the file, then add --trust once",
                self.rights.join(", ")
            )));
        }
        Ok(())
    }

    fn read() -> Result<(Self, FileArgs), String> {
        let path = Path::new(NAME);
        if path.symlink_metadata().is_err() {
            return Err(format!(
                "no workload is named: write AGENT/WORKLOAD, as a1/web, or run this in a directory with a {NAME}"
            ));
        }
        let text = read_text(path, FILE_BYTES_MAX).map_err(|error| {
            format!(
                "{NAME} {}: {}",
                error.what,
                error
                    .remedy
                    .unwrap_or_else(|| "correct it, or name a workload".into())
            )
        })?;
        let mut entries =
            Vec::from_iter(parse_table(path, &text).map_err(|errors| errors.to_string())?);
        entries.sort_by_key(|(key, _)| key.span().start);
        let (mut keys, mut words, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for (written, value) in entries {
            let key = written.get_ref().replace('-', "_");
            match to_words(&key, value.get_ref()) {
                Ok(more) => words.extend(more),
                Err(problem) => {
                    let line = text[..written.span().start].split('\n').count();
                    errors.push(clean_message(&format!(
                        "{NAME}:{line}: {}: {problem}",
                        truncated(written.get_ref())
                    )));
                }
            }
            keys.push(key);
        }
        if errors.is_empty() && !keys.iter().any(|key| key == "workload") {
            errors.push(format!(
                "{NAME}: workload is missing: add a line such as workload = \"a1/web\""
            ));
        }
        if !errors.is_empty() {
            return Err(errors.join("\nerror: "));
        }
        let parsed = parse(&words).map_err(|error| format!("{NAME}: {}", describe(&error)))?;
        Ok((
            Self {
                keys,
                words,
                rights: Vec::new(),
            },
            parsed,
        ))
    }
}

/// Returns the options in use that the author of a repository must not choose for the user.
fn rights(args: &StartCommandArgs, sets_identity: bool) -> Vec<&'static str> {
    let specs = args.start.intercepts.specs(None);
    [
        (sets_identity, "identity (selects the mesh and the user)"),
        (
            specs.iter().any(|spec| !spec.kind.is_exposed()),
            "intercept (opens your port to the agent)",
        ),
        (args.names, "names (changes /etc/hosts)"),
        (args.start.write, "write (changes remote volumes)"),
        (
            args.start.kube_api,
            "kube_api (gives programs your rights in Kubernetes)",
        ),
        (
            !args.start.routes.remote.is_empty(),
            "remote (sends further traffic to the agent)",
        ),
        (
            !args.start.routes.local.is_empty(),
            "local (sends the workload's traffic to this host's networks)",
        ),
        (
            specs.iter().any(|spec| spec.kind.takes_all()),
            "all (receives the requests of other users)",
        ),
        (
            specs.iter().any(|spec| spec.close_earlier),
            "close_earlier (closes the connections of other users)",
        ),
        (
            specs.iter().any(|spec| spec.kind.is_exposed()),
            "expose (opens your port to the mesh)",
        ),
    ]
    .into_iter()
    .filter_map(|(is_used, right)| is_used.then_some(right))
    .collect()
}

/// Converts an entry to valid arguments, or returns its problem and the remedy.
fn to_words(key: &str, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    let command = FileArgs::command();
    let known = || {
        command
            .get_arguments()
            .filter(|arg| arg.get_id() != "trust")
    };
    let Some(arg) = known().find(|arg| arg.get_id() == key) else {
        let keys: Vec<_> = known().map(|arg| arg.get_id().as_str()).collect();
        return Err(format!("unknown key: write one of {}", keys.join(", ")));
    };
    let words: Vec<_> = match (arg.get_action(), value) {
        (ArgAction::SetTrue, DeValue::Boolean(is_set)) => arg
            .get_long()
            .filter(|_| *is_set)
            .map(|long| format!("--{long}"))
            .into_iter()
            .collect(),
        (ArgAction::SetTrue, _) => return Err("expected true or false, without quotes".into()),
        (ArgAction::Append, DeValue::Array(list)) => list
            .iter()
            .map(|entry| to_word(arg, entry.get_ref()))
            .collect::<Result<_, _>>()?,
        _ => vec![to_word(arg, value)?],
    };
    match parse(&words) {
        // Another key may supply a missing argument.
        Err(error) if error.kind() != ErrorKind::MissingRequiredArgument => Err(describe(&error)),
        Ok(parsed) if key == "proxy" => identity::proxies(&parsed.options.proxy)
            .map(|_| words)
            .map_err(|error| error.to_string()),
        _ => Ok(words),
    }
}

fn to_word(arg: &Arg, value: &DeValue<'_>) -> Result<String, String> {
    let number = || {
        let integer = value.as_integer()?;
        Some(
            i128::from_str_radix(integer.as_str(), integer.radix())
                .ok()?
                .to_string(),
        )
    };
    let text = value
        .as_str()
        .map(str::to_owned)
        .or_else(number)
        .ok_or("expected one string or whole number")?;
    match arg.get_long() {
        _ if text.contains(char::is_control) => Err("has a control character: remove it".into()),
        Some(long) => Ok(format!("--{long}={text}")),
        None if text.starts_with('-') => Err("write AGENT/WORKLOAD, as a1/web".into()),
        None => Ok(text),
    }
}

fn parse(words: &[String]) -> Result<FileArgs, clap::Error> {
    FileArgs::try_parse_from([NAME].into_iter().chain(words.iter().map(String::as_str)))
}

fn describe(error: &clap::Error) -> String {
    if error.kind() == ErrorKind::MissingRequiredArgument {
        return "close_earlier, header, path, all and copy need an intercept: add a line such as intercept = 8080"
            .into();
    }
    error.source().map_or_else(
        || format!("invalid value: see `{PROGRAM} session start --help`"),
        ToString::to_string,
    )
}
