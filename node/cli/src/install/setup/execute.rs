//! Carries out a plan: refuses what cannot work, writes the files, starts the units, and checks the result.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use mesh_config::{ConfigFiles, ProxySpec, Warning};
use tokio::time::{Instant, sleep};

use super::copies::Copies;
use super::followers::{self, Propagation};
use super::host::Host;
use super::node::proxy_spec;
use super::plan::{Changes, Doctor, Plan, PlannedPort};
use super::stand_ins::{StandIns, load_valid_part};
use super::templates::host_of;
use super::verify::{self, Check, Running};
use super::{HostArgs, agent, exposure, load, sources};
use crate::client::admin::AdminClient;
use crate::operate::checks::{self, Examination, Finding, Health};
use crate::operate::doctor;
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::print;

/// The time for a node to open its admin listener.
const START_MAX: Duration = Duration::from_secs(15);

pub(super) fn execute(mut plan: Plan, host: &Host, args: &HostArgs) -> Result<(), CliError> {
    let changes = plan.changes(args.replace)?;
    followers::check_obstacles(&plan, &changes, args.replace)?;
    // A new job would not replace an agent that was started by hand.
    let is_new_job = host.init().is_some() && !plan.config.exists();
    plan.check_ports(&|| own_port(&plan).filter(|_| !is_new_job))?;
    check_own_address(&plan, &changes, args.dry_run)?;
    let needs_valid_config = plan.needs_valid_config();
    let stays_invalid = note_remaining_errors(&mut plan);
    if let Some(finding) = agent::name_in_use(&plan) {
        if !args.dry_run {
            plan.notices.push(finding.found.clone());
        }
        plan.warnings.push(finding);
    }
    for notice in &plan.notices {
        print(&format!("warning: {notice}\n"))?;
    }
    let is_explained = args.dry_run || changes.is_correction() || plan.starts_node;
    let report = changes.report(args.dry_run) + if is_explained { &plan.effects } else { "" };
    if args.dry_run {
        return print(&(report + &preview(plan, host)));
    }
    let has_node = !plan.config.as_os_str().is_empty();
    let is_reloaded = has_node && !plan.starts_node;
    let mut node = is_reloaded.then(|| find_node(&plan.config)).flatten();
    if let Some(service) = host.service() {
        service.create_directories()?;
    }
    let is_of_node = |path: &Path| path == plan.config || path.starts_with(host.shared_dir());
    if let Some(Ok(node)) = &mut node
        && changes.paths().any(is_of_node)
        && !stays_invalid
    {
        block_on(async {
            node.expect_reload().await;
            Ok(())
        })?;
    }
    changes.write()?;
    plan.lock = None;
    print(&(report + &plan.secret))?;
    if !has_node {
        return print(&format!(
            "\n{}{}",
            host.start(&plan.units, false)?,
            plan.next
        ));
    }
    let loaded = if stays_invalid {
        load_valid_part(&plan.config)
    } else {
        Some(load(&sources(&plan.config), &ConfigFiles::Disk)?)
    };
    let proxy = loaded.and_then(|loaded| proxy_spec(loaded.settings).ok());
    plan.warnings
        .extend(proxy.iter().flat_map(|it| exposure::of_proxy(it)));

    // An earlier run may have ended between its files and the restart. Only the ports of a node can rule that out.
    let is_current = plan.starts_node
        && changes.paths().next().is_none()
        && plan.ports.iter().all(PlannedPort::is_in_use);
    let started = host.start(&plan.units, is_current);
    if is_reloaded && node.is_none() && plan.units.is_empty() {
        // The change may have corrected the errors that hid the admin listener.
        node = find_node(&plan.config);
    }
    if is_reloaded && node.is_none() {
        let found = "cannot check the change, because the config was invalid before it";
        plan.warnings
            .push(Finding::warning("check", found, "repeat this command"));
    } else if !plan.units.is_empty() && host.uses_systemd() && started.is_ok() {
        let found = node.or_else(|| find_node(&plan.config).filter(Result::is_ok));
        node = found.map(|node| node.map(Running::just_started));
    } else if !plan.own_ports.is_empty() && host.init().is_some() && started.is_ok() {
        node = wait_for_node(&plan.config);
    }
    // The checks also explain why a unit did not start.
    let mut findings = examine_host(&plan, &changes)?;
    if let Some(spec) = &proxy {
        check_ipv6(&plan, spec, &mut findings)?;
    }
    findings.append(&mut plan.warnings);
    findings.extend(node.as_ref().and_then(|it| it.as_ref().err()).cloned());
    let node = node.and_then(Result::ok);
    findings.extend(block_on(async {
        Ok(verify::findings(&plan.checks, node.as_ref(), needs_valid_config).await)
    })?);
    let propagation = match (&proxy, &node) {
        (Some(spec), Some(node)) if stays_invalid => {
            block_on(async { Ok(followers::out_of_reach(node, spec).await) })?
        }
        (Some(spec), Some(node)) => {
            block_on(async { Ok(followers::wait(node, &sources(&plan.config), spec).await) })?
        }
        (Some(spec), None) => followers::unchecked(spec),
        (None, _) => Propagation::default(),
    };
    findings.extend(propagation.findings);
    let copies = if plan.doctor == Doctor::OfNode || plan.changes_role {
        Copies::default()
    } else {
        Copies::of(
            &changes,
            host,
            &plan.config,
            node.as_ref(),
            &propagation.followers,
        )?
    };
    findings.extend(copies.warnings);
    let examination = Examination::from(findings);
    print(&format!("\nchecks: {}", doctor::text(&examination)))?;
    let copies = copies.commands;
    let copies = if copies.is_empty() {
        copies
    } else {
        copies + plan.for_peers
    };
    print(&format!("\n{}{copies}{}", started?, plan.next))?;
    doctor::outcome(&examination).map_err(|error| {
        failed(format!(
            "{error}; the files are in place, so correct the cause and repeat this command"
        ))
    })
}

/// Returns whether the plan is a removal after which the config is still invalid, and adds the errors to its output.
fn note_remaining_errors(plan: &mut Plan) -> bool {
    let Some(finding) = plan.while_invalid.take() else {
        return false;
    };
    plan.stand_ins = StandIns::default();
    let Err(errors) = plan.trial(&sources(&plan.config), None) else {
        return false;
    };
    plan.notices.push(errors.to_string());
    plan.warnings.push(finding);
    // They describe a reload, which the node will reject.
    plan.effects.clear();
    true
}

/// Returns what a dry run prints after the files.
fn preview(mut plan: Plan, host: &Host) -> String {
    plan.warnings
        .extend(plan.staged.into_iter().flat_map(exposure::findings));
    let warnings = plan.warnings.iter();
    let mut text = String::from_iter(warnings.map(|it| format!("warning: {}\n", it.found)));
    text += &host.start_commands(&plan.units);
    if plan.previews_next {
        text.extend(["\n", &plan.next]);
    }
    text
}

/// Returns `None` if the installed config has such errors that its admin listener is unknown.
pub(super) fn find_node(config: &Path) -> Option<Result<Running, Finding>> {
    let loaded = load_valid_part(config)?;
    block_on(async { Ok(Running::of(loaded.settings.0.common()).await) }).ok()
}

/// OpenRC and launchd report a start before the node runs, and even if it exits at once.
fn wait_for_node(config: &Path) -> Option<Result<Running, Finding>> {
    let until = Instant::now() + START_MAX;
    loop {
        match find_node(config)? {
            Err(_) if Instant::now() < until => block_on(async {
                sleep(verify::POLL_INTERVAL).await;
                Ok(())
            })
            .ok()?,
            Err(finding) => {
                let remedy = "read its mesh.log below /var/lib/mesh; without one, check that the account of the service may \
                              run this program and read the config";
                return Some(Err(Finding::error("check", finding.found, remedy)));
            }
            Ok(node) => return Some(Ok(node)),
        }
    }
}

/// Returns a TCP port of the node, if it already runs.
fn own_port(plan: &Plan) -> Option<u16> {
    let name = plan.config.file_stem()?.to_str()?;
    plan.own_ports.iter().find_map(|(admin, port)| {
        let client = AdminClient::of_listener(admin);
        let found = block_on(async { Ok(Running::at(client, name).await) });
        found.ok()?.ok().map(|_| *port)
    })
}

/// A mistyped host would otherwise end up in the config, the join files and perhaps the name of the cluster.
fn check_own_address(plan: &Plan, changes: &Changes, dry_run: bool) -> Result<(), CliError> {
    let is_written = changes.paths().any(|path| path == plan.config);
    let address = plan.own_address.as_ref().filter(|_| is_written);
    let address = address.filter(|it| it.parse::<SocketAddr>().is_err());
    let Some(host) = address.and_then(|it| host_of(it)) else {
        return Ok(());
    };
    let finding = block_on(async { Ok(checks::check_public_name(&host).await) })?;
    match finding.state {
        Health::Ok => Ok(()),
        Health::Warning | Health::Error if dry_run => {
            print(&format!("warning: {}\n", finding.found))
        }
        Health::Warning | Health::Error => Err(failed(format!(
            "{}\nnothing was changed: correct the name, create its DNS record, or give the IP address of this host \
             with --advertise",
            finding.found
        ))),
    }
}

/// Checks the new ports and the names of the plan, which the checks of `mesh doctor` may not have covered.
fn check_ipv6(plan: &Plan, spec: &ProxySpec, findings: &mut Vec<Finding>) -> Result<(), CliError> {
    let names: Vec<&str> = plan.checks.iter().filter_map(Check::name).collect();
    if !names.is_empty() || (plan.doctor == Doctor::Skipped && !plan.ports.is_empty()) {
        findings.retain(|finding| finding.check != checks::IPV6_CHECK);
        let checked = checks::check_ipv6(spec, &spec.base, &names);
        findings.extend(block_on(async { Ok(checked.await) })?);
    }
    Ok(())
}

fn examine_host(plan: &Plan, changes: &Changes) -> Result<Vec<Finding>, CliError> {
    if plan.doctor == Doctor::Skipped {
        return Ok(Vec::new());
    }
    // The warnings about other files, such as that of a public port, do not concern a change.
    let is_shown = |it: &Warning| {
        plan.doctor == Doctor::OfNode || changes.planned(true).any(|file| it.is_in(file))
    };
    let mut findings = doctor::findings(&sources(&plan.config), &is_shown)?;
    let is_of_proxy = |it: &Finding| it.check == "proxy";
    let has_proxy = findings
        .iter()
        .any(|it| is_of_proxy(it) && it.state == Health::Ok);
    if has_proxy || plan.doctor == Doctor::OfChange {
        for finding in findings.iter_mut().filter(|it| is_of_proxy(it)) {
            if finding.state == Health::Error {
                finding.state = Health::Warning;
            }
        }
    }
    Ok(findings)
}
