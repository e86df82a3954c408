//! `mesh setup deny`: revokes a proxy at an agent. It also gives the agent a deny list, which `mesh setup agent` does not.

use std::path::Path;

use clap::Args;
use mesh_config::{DenyEntry, RoleSpec};
use mesh_proto::name::{Cluster, NodeName};

use super::allow::AgentConfig;
use super::execute::execute;
use super::node::{ChangeArgs, begin_agent_change, no_node, stays_in_force};
use super::plan::{Content, read, read_if_present};
use super::stand_ins::StandIns;
use super::verify::Check;
use crate::operate::checks::Finding;
use crate::terminal::error::{CliError, usage};

#[derive(Debug, Args)]
pub(super) struct DenyArgs {
    /// The entry that you gave to `mesh certs deny`, such as `proxy:proxy-2`.
    #[arg(required = true)]
    entry: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) fn run(args: &DenyArgs) -> Result<(), CliError> {
    let (host, mut plan) = begin_agent_change(&args.change)?;
    let main_file = plan.config.clone();
    // An agent reads its deny list again even while its config has errors.
    let config = AgentConfig::parse(&read(&main_file)?);
    let installed = StandIns::find(&main_file, None).load(&main_file)?;
    let RoleSpec::Agent(spec) = installed.settings.0.into_role() else {
        return Err(no_node(&host, "agent"));
    };
    let cluster = &spec.common.cluster;
    let line = args.entry.join(" ");
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let entry = DenyEntry::parse(&line, cluster)
        .map_err(|remedy| usage(format!("{line:?} is not an entry of tls.deny: {remedy}")))?;

    // A config whose list is missing does not load with that key.
    let named = config
        .as_ref()
        .and_then(AgentConfig::deny_list)
        .map(|file| main_file.with_file_name(file));
    let existing = spec.deny.file.clone().or(named);
    let node = node_of(&main_file).unwrap_or_else(|| spec.common.name.clone());
    let list = existing.clone().unwrap_or_else(|| host.deny_list(&node));
    let old = read_if_present(&list)?.unwrap_or_default();
    let without_entry = without(&old, &entry, cluster);
    let is_listed = without_entry != old;

    if args.change.remove {
        if is_listed {
            plan.file(list, &without_entry, Content::Changed, host.state_owner);
        } else {
            let found = format!("{} has no entry {line}", list.display());
            let remedy = "write the entry as that file has it";
            plan.warnings.push(Finding::warning("deny", found, remedy));
        }
        plan.checks.push(Check::Lifts(line));
        return execute(plan, &host, &args.change.host);
    }

    let new = if is_listed {
        old
    } else {
        with_line(old, &line)
    };
    plan.file(list.clone(), &new, Content::Changed, host.state_owner);
    let subject = format!("the access of {line}");
    if existing.is_some() {
        if !list.exists() {
            plan.notices.push(format!(
                "{} is missing, so the proxies that it has denied are accepted again: repeat this command for each",
                list.display()
            ));
        }
        plan.while_invalid = Some(Finding::warning(
            "config",
            "the config is invalid, so the agent applies only its deny list",
            "correct the errors above",
        ));
    } else {
        let mut config = config.ok_or_else(|| stays_in_force(&subject, &main_file))?;
        plan.dirs.push((host.state_dir(&node), host.state_owner));
        config.set_deny_list(&list.to_string_lossy());
        plan.file(
            main_file,
            &config.text(),
            Content::Changed,
            host.config_owner,
        );
        plan.mark_as_removal(&subject);
    }
    plan.checks.push(Check::Denies(line));
    execute(plan, &host, &args.change.host)
}

/// Returns the name in the files and the unit of a node. An enrolled agent has another one in its certificate.
fn node_of(config: &Path) -> Option<NodeName> {
    config.file_stem()?.to_str()?.parse().ok()
}

/// Returns the text of a deny list without the lines of `entry`, however they spell it.
fn without(list: &str, entry: &DenyEntry, cluster: &Cluster) -> String {
    let has_entry = |line: &str| {
        let without_comment = line.split('#').next().unwrap_or_default();
        DenyEntry::parse(without_comment, cluster).as_ref() == Ok(entry)
    };
    let lines = list.split_inclusive('\n');
    lines.filter(|line| !has_entry(line)).collect()
}

fn with_line(mut list: String, line: &str) -> String {
    if !list.is_empty() && !list.ends_with('\n') {
        list.push('\n');
    }
    list + line + "\n"
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    setup_deny_list,
    ["# a\r\n proxy:p2 # b\nserial 4f\nspiffe://example.com/proxy/p2\nproxy:p22"],
    |text: &str| {
        const LINE: &str = "proxy:p2";
        let Ok(cluster) = "example.com".parse::<Cluster>() else {
            return;
        };
        let Ok(entry) = DenyEntry::parse(LINE, &cluster) else {
            return;
        };
        let others = without(text, &entry, &cluster);
        let added = with_line(others.clone(), LINE);
        assert_eq!(added.lines().next_back(), Some(LINE));
        let removed = without(&added, &entry, &cluster);
        assert_eq!(removed.trim_end(), others.trim_end());
    }
);
