//! `mesh setup source` and `mesh setup follow`: change where an existing proxy gets its shared config.

use std::path::Path;

use clap::Args;
use mesh_api::admin_api::SharedConfig;
use mesh_config::snapshot::SavedSnapshot;
use mesh_config::{ConfigFiles, ProxySpec, ReloadPlan, is_included_name, list_included};
use mesh_io::message::has_pem_key;
use mesh_proto::name::NodeName;
use mesh_proxy::ProxyHistory;
use tokio::time::Instant;
use toml_edit::Array;

use super::execute::execute;
use super::host::{Host, SHARED_DIR};
use super::main_config::MainConfig;
use super::node::{configs, find_config, lock, no_node, plan_of_change, proxy_spec};
use super::plan::{Content, Plan};
use super::templates::{add_low_ports, add_unit, proxy_addresses};
use super::unpack::{Unpacking, read_snapshot};
use super::verify::{QUIET_WAIT, Running};
use super::{HostArgs, followers, load, sources};
use crate::operate::checks::Finding;
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::print::print;
use crate::terminal::program::{self, PROGRAM};

/// The most former shared directories that a host keeps.
const FORMER_DIRS_MAX: u32 = 1000;

#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    /// Continue even if this follower lacks the latest config of its source. Removed grants may then apply again.
    #[arg(long)]
    accept_outdated: bool,
    #[command(flatten)]
    installed: InstalledArgs,
}

#[derive(Debug, Args)]
pub(super) struct FollowArgs {
    /// The name of the proxy that is the source.
    source: NodeName,
    /// The address of the source; may be repeated. By default, that at which this proxy last knew it.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    proxy: Vec<String>,
    #[command(flatten)]
    installed: InstalledArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("replace", |replace| replace.hide(true)))]
struct InstalledArgs {
    /// The name of the proxy, if this host has several.
    #[arg(long)]
    name: Option<NodeName>,
    #[command(flatten)]
    host: HostArgs,
}

impl InstalledArgs {
    fn begin(&self, host: &Host) -> Result<(Plan, MainConfig, Box<ProxySpec>), CliError> {
        let lock = lock(host)?;
        let config = find_config(host, self.name.as_ref(), "proxy")?
            .ok_or_else(|| no_node(host, "proxy"))?;
        let mut main = MainConfig::read(&config)?;
        let mut plan = plan_of_change(&config, lock);
        plan.changes_role = true;
        // The shared directory may be what was lost.
        let loaded = load(&sources(&config), &ConfigFiles::Disk).or_else(|_| {
            main.remove("serve_config");
            main.replace_includes(&host.shared_dir(), Vec::new());
            plan.trial(&sources(&config), Some((&config, &main.text())))
        })?;
        Ok((plan, main, proxy_spec(loaded.settings)?))
    }
}

pub(super) fn source(args: &SourceArgs) -> Result<(), CliError> {
    let host = Host::detect(args.installed.host.dir.as_deref())?;
    let (mut plan, mut main, spec) = args.installed.begin(&host)?;
    let (directory, sources) = (host.shared_dir(), sources(&plan.config));
    let mut copy = None;
    if let (Some(source), Some(state_dir)) = (&spec.follow, &spec.state_dir) {
        let saved = read_snapshot(&SavedSnapshot::path(state_dir))?;
        check_copy(&saved, source, &directory, args.accept_outdated)?;
        let running = running_state(&spec, &|_| true)?;
        if running.is_some_and(|it| it.number != saved.lineage.number()) {
            return Err(failed(format!(
                "this proxy has not saved its latest copy, so nothing was changed: correct the problem that `{PROGRAM} status` shows, or choose another follower"
            )));
        }
        copy = saved.copy;
    }
    if spec.serve_config.is_none() {
        // A source that was configured by hand may have included further files of its directory.
        let configs = copy.iter().flat_map(|it| &it.configs);
        let further = configs.filter(|name| name.contains('/') || !is_included_name(name.as_ref()));
        let mut includes = vec![SHARED_DIR.to_owned()];
        includes.extend(further.map(|name| format!("{SHARED_DIR}/{name}")));
        if !main.includes(&directory) {
            main.replace_includes(&directory, includes);
        }
        main.remove("follow");
        main.set("serve_config", SHARED_DIR);
    }
    if let Some(copy) = &copy {
        let unpacking = Unpacking {
            copy,
            directory: &directory,
            owner: host.config_owner,
            sources: &sources,
            installed: &spec,
        };
        unpacking.add_to(&mut plan, main)?;
        if copy.texts.values().any(|text| has_pem_key(text)) {
            let found = "the certificates of sites in the shared directory are copies, which nothing renews";
            plan.warnings.push(Finding::warning(
                "certificates",
                found,
                "move their renewal to this host",
            ));
        }
    } else {
        plan.file(
            main.path.clone(),
            &main.text(),
            Content::Changed,
            host.config_owner,
        );
    }
    let staged = plan.trial(&sources, None)?.settings;
    plan.effects = ReloadPlan::access_between(&spec, &*proxy_spec(staged.clone())?);
    plan.staged = Some(staged);
    let name = &spec.common.name;
    plan.next += &format!(
        "Make all later changes on this host. Run this on the host of each other proxy, also of a former source:\n\
         next: {} setup follow {name}\n",
        program::name()
    );
    execute(plan, &host, &args.installed.host)
}

/// Returns the state of the proxy once `is_known` accepts it, or `None` if the proxy is stopped.
fn running_state(
    spec: &ProxySpec,
    is_known: &dyn Fn(&SharedConfig) -> bool,
) -> Result<Option<SharedConfig>, CliError> {
    block_on(async {
        let Ok(node) = Running::of(&spec.common).await else {
            return Ok(None);
        };
        Ok(Some(
            followers::poll(&node, "the source", is_known).await?.0,
        ))
    })
}

/// A proxy without a copy admits no one, so it gives up its own files only for a source that works. With a new address,
/// the source cannot be connected yet.
fn check_source(args: &FollowArgs, spec: &ProxySpec) -> Result<(), CliError> {
    let (source, has_address) = (args.source.as_str(), !args.proxy.is_empty());
    let started = Instant::now();
    let is_known = |state: &SharedConfig| match state.peers.get(source) {
        // The offer of a new source may still be on its way.
        Some(&offers) => offers || started.elapsed() >= QUIET_WAIT,
        None => has_address,
    };
    let state = running_state(spec, &is_known)?;
    let (problem, remedy) = match state.map(|it| it.peers.get(source).copied()) {
        Some(Some(false)) => (
            "offers no config",
            format!("run `{PROGRAM} setup source` there first, or see `{PROGRAM} status`"),
        ),
        Some(None) if !has_address => (
            "is not connected",
            "start it, or add --proxy HOST[:PORT]".into(),
        ),
        Some(_) | None => return Ok(()),
    };
    Err(failed(format!(
        "{source} {problem}, so nothing was changed: {remedy}"
    )))
}

fn check_copy(
    saved: &SavedSnapshot,
    source: &NodeName,
    directory: &Path,
    accepts_outdated: bool,
) -> Result<(), CliError> {
    let (problem, fallback) = match saved.copy {
        Some(_) if saved.is_current => return Ok(()),
        Some(_) => (
            "has rejected the latest config",
            "its earlier copy".to_owned(),
        ),
        None if list_included(directory).is_ok_and(|it| !it.included.is_empty()) => {
            ("has no copy of the config", directory.display().to_string())
        }
        None => {
            return Err(failed(format!(
                "this proxy has no copy of the config of {source}, so nothing was changed: choose another follower, \
                 or restore {} from a backup",
                directory.display()
            )));
        }
    };
    if accepts_outdated {
        return Ok(());
    }
    Err(failed(format!(
        "this proxy {problem} of {source}, so nothing was changed: choose another follower, or add --accept-outdated \
         to use {fallback}, in which removed grants may apply again"
    )))
}

pub(super) fn follow(args: &FollowArgs) -> Result<(), CliError> {
    let options = &args.installed.host;
    let host = Host::detect(options.dir.as_deref())?;
    let (mut plan, mut main, spec) = args.installed.begin(&host)?;
    let (name, source, directory) = (&spec.common.name, &args.source, host.shared_dir());
    if name == source {
        return Err(usage(format!(
            "this proxy is {name}: name another one, or run `{PROGRAM} setup source`"
        )));
    }
    let mut addresses = source_addresses(args, &spec)?;
    if spec.follow.is_none() {
        check_source(args, &spec)?;
    }
    addresses.retain(|it| !spec.peers.contains(it));
    if !addresses.is_empty() {
        main.set(
            "peers",
            Array::from_iter(spec.peers.iter().chain(&addresses)),
        );
    }
    main.replace_includes(spec.serve_config.as_ref().unwrap_or(&directory), Vec::new());
    main.remove("serve_config");
    main.set("follow", source.as_str());
    if host.uses_systemd() && !host.low_ports_file(name).exists() {
        add_low_ports(&mut plan, &host, name);
        add_unit(&mut plan, &host, name);
    }
    plan.file(
        main.path.clone(),
        &main.text(),
        Content::Changed,
        host.config_owner,
    );
    let staged = plan.trial(&sources(&plan.config), None)?;
    let is_used = staged.files.iter().any(|it| it.starts_with(&directory))
        || configs(&host, "proxy").len() > 1;
    plan.next += &format!("Make all later changes on the host of {source}.\n");
    if spec.follow.is_none() {
        plan.effects = format!(
            "The shared sites, ports, grants and passwords of {source} replace those of this proxy.\n"
        );
    }
    // A check can fail after the proxy has taken the new config.
    let executed = execute(plan, &host, options);
    if spec.follow.as_ref() != Some(source) {
        print(&replaced_access(&spec, &main.path, source).unwrap_or_default())?;
    }
    executed?;
    if options.dry_run || is_used || !directory.exists() {
        return Ok(());
    }
    set_aside(&directory)
}

/// Describes how the config of `source` changes the access of `before`. Returns `None` if it changes nothing, or if the
/// proxy does not follow that source, as after a dry run.
fn replaced_access(before: &ProxySpec, config: &Path, source: &NodeName) -> Option<String> {
    let after = proxy_spec(load(&sources(config), &ConfigFiles::Disk).ok()?.settings).ok()?;
    if after.follow.as_ref() != Some(source) {
        return None;
    }
    if !followers::has_copy_from(&after, source) {
        return Some(format!(
            "warning: cannot list the passwords, tokens and grants that return, because this proxy does not have the \
             config of {source} yet: repeat on that host each removal that you have made only here\n"
        ));
    }
    let access = ReloadPlan::access_between(before, &after);
    (!access.is_empty()).then(|| {
        format!(
            "warning: the config of {source} differs from the previous one of this proxy: repeat on that host the \
             removals and additions that you still need\n{access}"
        )
    })
}

/// An unknown name is probably mistyped, and a proxy without a copy would then admit no one.
fn source_addresses(args: &FollowArgs, spec: &ProxySpec) -> Result<Vec<String>, CliError> {
    let history = spec
        .state_dir
        .as_ref()
        .and_then(|dir| ProxyHistory::read(dir).ok());
    let mut peers = history.unwrap_or_default().peers.into_iter();
    let known = peers
        .find(|it| it.name == args.source)
        .map(|it| it.addresses)
        .unwrap_or_default();
    if known.is_empty() && args.proxy.is_empty() {
        return Err(usage(format!(
            "this proxy knows no address of {}, so nothing was changed: correct the name, or add --proxy HOST[:PORT]",
            args.source
        )));
    }
    proxy_addresses(&args.proxy, known)
}

/// Someone could otherwise remove a password there, and believe that it is revoked.
fn set_aside(directory: &Path) -> Result<(), CliError> {
    let mut names =
        (1..=FORMER_DIRS_MAX).map(|it| directory.with_extension(format!("replaced-{it}")));
    let shown = directory.display();
    print(&match names.find(|it| !it.exists()) {
        Some(new) if mesh_os::fs::rename(directory, &new).is_ok() => {
            format!(
                "moved {shown} to {}, because the proxy no longer reads it\n",
                new.display()
            )
        }
        Some(_) | None => format!(
            "warning: cannot rename {shown}, which the proxy no longer reads: delete its files\n"
        ),
    })
}
