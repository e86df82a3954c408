//! `mesh session mount`: mounts a volume for programs outside the session.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use mesh_proto::name::ServiceName;
use mesh_proto::wire::clean_message;
use mesh_session::control::{self, ControlRequest, SessionState};
use mesh_session::volume::VolumeInfo;
use serde_json::json;

use super::SessionOptions;
use super::intercept::{ChangeOptions, select};
use crate::terminal::print::{print, render};
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct MountArgs {
    /// The name of the volume.
    volume: ServiceName,
    /// A new or an empty directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Mount it writable, which the workload must permit.
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    change: ChangeOptions,
}

pub(super) async fn run(args: &MountArgs, options: &SessionOptions) -> Result<()> {
    let (session, before) = select(args.change.session.as_deref(), options).await?;
    let (name, path) = (&args.volume, resolve(&args.directory)?);
    let send = async |request| {
        control::request(&session, &request)
            .await?
            .context("the session has just ended")
    };
    let (object, text) = if args.change.stop {
        let mut stopped = before.volumes;
        stopped.retain(|volume| volume.outside && volume.name == *name && volume.path == path);
        let text = if stopped.is_empty() {
            format!("nothing to stop: see `{PROGRAM} session list`\n")
        } else {
            send(ControlRequest::Unmount(path.clone())).await?;
            format!("unmounted {}\n", path.display())
        };
        (json!({ "stopped": stopped }), text)
    } else {
        let offered = send(ControlRequest::Status).await?.workload.volumes;
        let names: Vec<_> = offered.iter().map(|volume| volume.name.as_str()).collect();
        let (agent, workload) = (&before.agent, &before.workload);
        ensure!(
            !names.is_empty(),
            "{agent}/{workload} has no volumes: add workload.volumes at {agent}"
        );
        ensure!(
            names.contains(&name.as_str()),
            "{agent}/{workload} has no volume \"{name}\": write {}",
            names.join(" or ")
        );
        if let Some(mounted) = before
            .volumes
            .iter()
            .find(|volume| volume.outside && volume.path == path)
        {
            bail!(
                "{} is already mounted at {}: end it with --stop first",
                mounted.name,
                path.display()
            );
        }
        let volume = VolumeInfo {
            name: name.clone(),
            path,
            write: args.write,
            outside: true,
        };
        send(ControlRequest::Mount(volume.clone())).await?;
        (json!({ "volumes": [&volume] }), volume_text(&volume))
    };
    Ok(print(&render(&object, options.json, |_: &_| {
        text.clone()
    })?)?)
}

/// Returns the line that describes a mount.
pub(super) fn volume_text(volume: &VolumeInfo) -> String {
    // The agent may have chosen the path, which must not control the terminal.
    let path = clean_message(&volume.path.to_string_lossy());
    format!(
        "volume: {} at {path}, {}\n",
        volume.name,
        if volume.write {
            "writable"
        } else {
            "read-only"
        }
    )
}

/// Fails if `--write` would have changed the mounts of this running session.
pub(super) fn ensure_writable(state: &SessionState) -> Result<()> {
    for offered in state.workload.volumes.iter().filter(|volume| volume.write) {
        let first = state
            .info
            .volumes
            .iter()
            .find(|volume| volume.name == offered.name);
        if first.is_some_and(|volume| !volume.write) {
            bail!(
                "session {} has mounted {} read-only: close it, and start it with --write",
                state.info.id,
                offered.name
            );
        }
    }
    Ok(())
}

/// Makes `path` absolute and resolves the links of its existing part, so that the session can compare it with its mounts.
pub(super) fn resolve(path: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(path)?;
    let resolved = path.ancestors().find_map(|ancestor| {
        let mut resolved = ancestor.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(ancestor).ok()?);
        Some(resolved)
    });
    resolved
        .filter(|resolved| resolved.to_str().is_some() && resolved.iter().all(|part| part != ".."))
        .with_context(|| {
            format!(
                "cannot resolve {}: write it in UTF-8, and without ..",
                path.display()
            )
        })
}
