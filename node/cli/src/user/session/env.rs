//! `mesh session env`: prints the variables of a workload, or writes them to a file.

use std::io::{self, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use mesh_api::workload::Workload;
use mesh_session::control::{self, ControlRequest};
use mesh_session::environment::VariableFilter;
use mesh_session::export::{Export, ExportFile, Format, inexact_warning};

use super::SessionOptions;
use super::messages::Messages;
use super::target::{ContainerOption, MeshClient, WorkloadRef};
use crate::terminal::output;

#[derive(Debug, Args)]
pub(super) struct EnvArgs {
    /// The workload, as a1/web.
    #[arg(value_name = "AGENT/WORKLOAD")]
    workload: WorkloadRef,
    /// Write to this file. A running session updates it, and removes it at its end.
    file: Option<PathBuf>,
    #[command(flatten)]
    pod: ContainerOption,
    /// The notation; by default sh, and json with --json.
    #[arg(long)]
    format: Option<Format>,
    /// Accept a variable that is withheld for your protection, such as NODE_OPTIONS or JAVA_HOME; may be repeated.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    accept: Vec<String>,
}

pub(super) async fn run(args: &EnvArgs, options: &SessionOptions) -> Result<()> {
    let _flush = output::start(|_| {})?;
    let messages = Messages::Stderr { json: options.json };
    let export = Export {
        format: args.format.unwrap_or(if options.json {
            Format::Json
        } else {
            Format::Sh
        }),
        filter: VariableFilter {
            accept: args.accept.clone(),
            ..VariableFilter::default()
        },
    };
    let wanted = args.workload.with(&args.pod);
    let (session, workload) = match wanted.running(options).await? {
        Some((directory, state)) => (Some(directory), state.workload),
        None => (None, fetch(&wanted, options, &messages).await?),
    };
    let environment = export.environment(&workload);
    messages.withheld(&environment.withheld, &workload.withheld_secrets);
    for (name, readers) in &environment.inexact {
        messages.warning(&inexact_warning(name, readers));
    }
    let Some(path) = &args.file else {
        // Not `print`, which removes escape sequences and replaces the name of the program.
        return match io::stdout().write_all(export.text(&workload).as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            other => other.context("cannot write to standard output"),
        };
    };
    let absolute = std::path::absolute(path)?;
    let file = ExportFile {
        path: match (&session, absolute.parent(), absolute.file_name()) {
            (Some(_), Some(parent), Some(name)) => super::mount::resolve(parent)?.join(name),
            _ => absolute,
        },
        export,
    };
    match &session {
        Some(directory) => drop(
            control::request(directory, &ControlRequest::Export(file))
                .await?
                .context("the session has just ended")?,
        ),
        None => file.write(&workload)?,
    }
    messages.written(path, session.is_some());
    Ok(())
}

async fn fetch(
    workload: &WorkloadRef,
    options: &SessionOptions,
    messages: &Messages,
) -> Result<Workload> {
    let mesh = MeshClient::start(options, messages)?;
    let fetched = async { mesh.select(workload).await?.workload(&workload.name).await }.await;
    mesh.close().await;
    fetched
}
