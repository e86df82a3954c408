//! `mesh config recover`: decides between the files of a restored source and the newer copy of a follower. It works for
//! any config, and is here because it writes files as `mesh setup` does.

use std::fs;
use std::path::Path;

use clap::{ArgGroup, Args};
use http::Method;
use mesh_api::admin_api::{
    FetchSharedConfig, Follower, FollowerState, KeepSharedConfig, SharedConfig,
};
use mesh_config::snapshot::SavedSnapshot;
use mesh_config::{ConfigFiles, ProxySpec, ReloadPlan, Sources};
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
use crate::terminal::program::{PROGRAM, invocation};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("direction").required(true).args(["from", "keep"])))]
pub(crate) struct RecoverArgs {
    /// Replace the shared files with the copy of this follower. Each previous file stays as .FILE.replaced.
    #[arg(long, value_name = "PEER")]
    from: Option<NodeName>,
    /// Send the files of this proxy to its followers. Access that was removed since its backup returns.
    #[arg(long)]
    keep: bool,
    /// List the access that would return or end, but change nothing.
    #[arg(long)]
    dry_run: bool,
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
    let node = node.map_err(|it| {
        failed(format!(
            "{}; {}",
            it.found,
            it.remedy.unwrap_or_default().to_lines(invocation())
        ))
    })?;
    let Some(ahead) = block_on(followers_ahead(&node, args.from.as_ref()))? else {
        return print(&format!(
            "{name} is not behind its followers, so nothing was changed\n"
        ));
    };
    let restored = RestoredSource {
        node: &node,
        config: &config,
        sources: &sources,
        spec: &spec,
        directory,
        state_dir,
    };
    let lock = lock(&Host::in_directory(&config.with_file_name("")))?;
    match &args.from {
        Some(peer) => restored.take_copy(peer.as_str(), args.dry_run)?,
        None => print(&restored.returning_access(&ahead))?,
    }
    drop(lock);
    if args.dry_run {
        return Ok(());
    }
    let examination = Examination::from(block_on(async {
        let digest = followers::wait_for_files(&node, &sources).await.ok_or_else(|| {
            failed(format!(
                "{name} has not applied its files, and still admits no one: `{PROGRAM} status` shows why; correct that or \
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

/// A running source whose followers have changes that it lacks.
struct RestoredSource<'a> {
    node: &'a Running,
    config: &'a Path,
    sources: &'a Sources,
    spec: &'a ProxySpec,
    /// That of `proxy.serve_config`.
    directory: &'a Path,
    state_dir: &'a Path,
}

/// The copy of a follower, as the source would have it.
struct FetchedCopy {
    /// Makes the source's directory equal to the copy.
    plan: Plan,
    spec: Box<ProxySpec>,
    /// Otherwise the follower has rejected the latest config.
    is_current: bool,
}

impl RestoredSource<'_> {
    fn take_copy(&self, peer: &str, dry_run: bool) -> Result<(), CliError> {
        let copy = self.fetch(peer)?;
        if !copy.is_current {
            print(
                "warning: that follower had rejected the latest config, so repeat your last changes\n",
            )?;
        }
        let changes = copy.plan.changes(true)?;
        if !dry_run {
            changes.write()?;
        }
        print(&(changes.report(dry_run) + &ReloadPlan::access_between(self.spec, &copy.spec)))
    }

    /// Describes what the source's files change at the followers. A copy that cannot be compared is only a warning,
    /// because `--keep` is also the remedy for a follower that is lost or stolen.
    fn returning_access(&self, ahead: &[String]) -> String {
        let mut why = "no follower has reported its copy".to_owned();
        // The source fetches only the newest copy.
        for peer in ahead {
            match self.fetch(peer) {
                Ok(copy) => return ReloadPlan::access_between(&copy.spec, self.spec),
                Err(error) => why = error.to_string(),
            }
        }
        format!(
            "warning: cannot list the passwords, tokens and grants that return, so repeat each removal since the \
             backup: {why}\n"
        )
    }

    fn fetch(&self, peer: &str) -> Result<FetchedCopy, CliError> {
        let request = json(&FetchSharedConfig {
            peer: peer.to_owned(),
        });
        let path = format!("{PATH}/fetch");
        block_on(async {
            Ok(self
                .node
                .client
                .request(Method::POST, &path, request)
                .await?)
        })?;
        let file = SavedSnapshot::fetched_path(self.state_dir);
        let copy = self.unpack(&file);
        let _ = fs::remove_file(file);
        copy
    }

    fn unpack(&self, file: &Path) -> Result<FetchedCopy, CliError> {
        let saved = read_snapshot(file)?;
        let copy = saved
            .copy
            .as_ref()
            .ok_or_else(|| failed("that follower has no copy: name another one"))?;
        let unpacking = Unpacking {
            copy,
            directory: self.directory,
            owner: files::readable_by_creator(&file.symlink_metadata().map_err(failed)?),
            sources: self.sources,
            installed: self.spec,
        };
        let mut plan = Plan::default();
        unpacking.add_to(&mut plan, MainConfig::read(self.config)?)?;
        Ok(FetchedCopy {
            spec: proxy_spec(plan.trial(self.sources, None)?.settings)?,
            plan,
            is_current: saved.is_current,
        })
    }
}

/// Returns `None` if the proxy admits clients. Fails if the copy of `from` is not newer than its files.
async fn followers_ahead(
    node: &Running,
    from: Option<&NodeName>,
) -> Result<Option<Vec<String>>, CliError> {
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
        Some(_) | None => {
            let names = ahead.into_iter().map(str::to_owned).collect();
            Ok(state.closed.is_some().then_some(names))
        }
    }
}
