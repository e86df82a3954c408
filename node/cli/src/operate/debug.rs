//! `mesh debug bundle`: collects the state of a running node in one file, for the analysis of a
//! problem.

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use http::Method;
use mesh_api::admin_api::Status;

use crate::client::admin::{self, AdminArgs};
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::table::bytes;

/// Arguments of `mesh debug`.
#[derive(Debug, Args)]
pub(crate) struct DebugArgs {
    #[command(subcommand)]
    command: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    /// Write config, metrics, state, last log lines and limits of a running node to one archive. It
    /// contains names and addresses, but no secrets.
    Bundle(BundleArgs),
}

#[derive(Debug, Args)]
struct BundleArgs {
    /// The archive (tar.gz), which must not exist yet; by default mesh-debug-NAME.tar.gz.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// `mesh debug bundle`
///
/// # Errors
/// If the node does not answer or refuses, or the file cannot be written.
pub(crate) fn run(args: &DebugArgs) -> Result<(), CliError> {
    let DebugCommand::Bundle(args) = &args.command;
    admin::with_node_client(&args.admin, async |client| {
        client.require_single_node()?;
        let path = match &args.output {
            Some(path) => path.clone(),
            None => {
                let status: Status = client.get("/api/v1/status").await?;
                format!("mesh-debug-{}.tar.gz", status.name).into()
            }
        };
        let archive = client
            .request(Method::GET, "/api/v1/debug/bundle", None)
            .await?;
        let written =
            mesh_os::fs::create_private(&path).and_then(|mut file| file.write_all(&archive));
        let (path, size) = (path.display(), bytes(archive.len() as u64));
        match written {
            Ok(()) => print(&format!(
                "wrote {path}, {size}: contains names and addresses, but no secrets\n"
            )),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(CliError::Failed(
                format!("{path} already exists: choose another file with --output"),
            )),
            Err(error) => Err(CliError::Failed(format!("cannot write {path}: {error}"))),
        }
    })
}
