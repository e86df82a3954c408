//! `mesh config recover`: decides between the files of a restored source and the newer copy of a follower. It works for
//! any config, and is here because it writes files as `mesh setup` does.

use std::fs;
use std::path::Path;

use clap::{ArgGroup, Args};
use http::Method;
use mesh_core::api::admin_api::{
    FetchSharedConfig, Follower, FollowerState, KeepSharedConfig, SharedConfig,
};
use mesh_core::config::snapshot::SavedSnapshot;
use mesh_core::config::{ConfigFiles, ProxySpec, Sources};
use mesh_os::service::files;
use mesh_proto::name::NodeName;

use super::followers::{self, PATH};
use super::host::Host;
use super::load;
use super::main_config::MainConfig;
use super::node::{configs, lock, proxy_spec};
use super::plan::Plan;
use super::unpack::{Unpacking, read_snapshot};
use super::verify::Running;
use crate::client::admin::json;
use crate::operate::checks::Examination;
use crate::operate::doctor;
use crate::process::runtime::block_on;
use crate::process::sources::SourceArgs;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::print;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("direction").required(true).args(["from", "keep"])))]
pub(crate) struct RecoverArgs {
    /// Replace the shared files with the copy of this follower. Each previous file stays as .FILE.replaced.
    #[arg(long, value_name = "PEER")]
    from: Option<NodeName>,
    /// Send the files of this proxy to its followers. Access that was removed since its backup returns.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    source: SourceArgs,
}

pub(crate) fn run(args: &RecoverArgs) -> Result<(), CliError> {
    let (mut sources, host) = (args.source.sources(), Host::detect(None).ok());
    let installed = Vec::from_iter(host.iter().flat_map(|it| configs(it, "proxy")));
    let config = match (&sources.file, &installed[..]) {
        (Some(config), _) | (None, [config]) => std::path::absolute(config).map_err(failed)?,
        (None, _) => {
            return Err(usage(
                "cannot tell which config the source has: run this as root on its host, or add --config FILE",
            ));
        }
    };
    sources.file = Some(config.clone());
    let spec = proxy_spec(load(&sources, &ConfigFiles::Disk)?.settings)?;
    let name = &spec.common.name;
    let (Some(directory), Some(state_dir)) = (&spec.serve_config, &spec.state_dir) else {
        let source = spec
            .follow
            .as_ref()
            .map_or("the proxy with proxy.serve_config", NodeName::as_str);
        return Err(usage(format!(
            "{name} is not a source: run this on the host of {source}"
        )));
    };
    let node = block_on(async { Ok(Running::of(&spec.common).await) })?;
    let node =
        node.map_err(|it| failed(format!("{}; {}", it.found, it.remedy.unwrap_or_default())))?;
    if !block_on(is_behind(&node, args.from.as_ref()))? {
        return print(&format!(
            "{name} is not behind its followers, so nothing was changed\n"
        ));
    }
    if let Some(peer) = &args.from {
        let _lock = lock(&Host::in_directory(&config.with_file_name("")))?;
        let request = json(&FetchSharedConfig {
            peer: peer.to_string(),
        });
        block_on(async {
            Ok(node
                .client
                .request(Method::POST, &format!("{PATH}/fetch"), request)
                .await?)
        })?;
        let fetched = SavedSnapshot::fetched_path(state_dir);
        let written = MainConfig::read(&config)
            .and_then(|main| restore(&fetched, directory, main, &sources, &spec));
        let _ = fs::remove_file(fetched);
        written?;
    }
    let examination = Examination::from(block_on(async {
        let digest = followers::wait_for_files(&node, &sources).await.ok_or_else(|| {
            failed(format!(
                "{name} has not applied its files, and still admits no one: `mesh status` shows why; correct that or \
                 reload the proxy, and repeat this command"
            ))
        })?;
        let request = json(&KeepSharedConfig { digest });
        node.client
            .request(Method::POST, &format!("{PATH}/keep"), request)
            .await?;
        Ok(followers::wait(&node, &sources, &spec).await.findings)
    })?);
    print(&format!(
        "the files of {name} now count as the newest\n\nchecks: {}",
        doctor::text(&examination)
    ))?;
    doctor::outcome(&examination)
}

/// Makes `directory` equal to the copy in the file `fetched`.
fn restore(
    fetched: &Path,
    directory: &Path,
    main: MainConfig,
    sources: &Sources,
    installed: &ProxySpec,
) -> Result<(), CliError> {
    let saved = read_snapshot(fetched)?;
    let copy = saved
        .copy
        .as_ref()
        .ok_or_else(|| failed("that follower has no copy: name another one"))?;
    if !saved.is_current {
        print(
            "warning: that follower had rejected the latest config, so repeat your last changes\n",
        )?;
    }
    let owner = files::readable_by_creator(&fetched.symlink_metadata().map_err(failed)?);
    let unpacking = Unpacking {
        copy,
        directory,
        owner,
        sources,
        installed,
    };
    let mut plan = Plan::default();
    unpacking.add_to(&mut plan, main)?;
    let changes = plan.changes(true)?;
    changes.write()?;
    print(&changes.report(false))
}

/// Returns `false` if the proxy admits clients. Fails if the copy of `from` is not newer than its files.
async fn is_behind(node: &Running, from: Option<&NodeName>) -> Result<bool, CliError> {
    let is_ahead = |it: &Follower| it.state == FollowerState::Ahead;
    // A proxy that has just started still waits for the reports.
    let is_decided = |it: &SharedConfig| it.closed.is_none() || it.followers.iter().any(is_ahead);
    let (state, _) = followers::poll(node, "the followers", &is_decided).await?;
    let ahead = Vec::from_iter(
        state
            .followers
            .iter()
            .filter(|it| is_ahead(it))
            .map(|it| it.name.as_str()),
    );
    match from {
        Some(peer) if state.closed.is_some() && !ahead.contains(&peer.as_str()) => {
            Err(failed(format!(
                "{peer} is not a connected follower with a newer copy, so nothing was changed: start it, or name {}",
                ahead.first().unwrap_or(&"another one")
            )))
        }
        Some(_) | None => Ok(state.closed.is_some()),
    }
}
