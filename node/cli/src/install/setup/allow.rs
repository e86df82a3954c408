//! `mesh setup allow`: adds a rule or a service to the config of an agent.

mod config;
mod entries;
mod record;

use clap::Args;
use mesh_config::{AgentSpec, ConfigFiles, RoleSpec, Warning, WarningKind};
use mesh_os::Feature;
use mesh_os::shell::Shell;
use mesh_proto::allow::AllowRule;
use mesh_proto::remedy::Remedy;
use mesh_proto::target::{IpProtocol, Target};

pub(super) use self::config::{AgentConfig, with_additions};
pub(super) use self::entries::{Entry, ServiceEntry};
use super::execute::execute;
use super::node::{ChangeArgs, begin_agent_change, no_node, not_toml, stage, stays_in_force};
use super::plan::{Content, read};
use super::verify::Check;
use super::{load, sources};
use crate::operate::checks::Finding;
use crate::process::sources::parse_allow_rules;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program;

#[derive(Debug, Args)]
pub(super) struct AllowArgs {
    /// A target that the agent may dial, as in 127.0.0.1:8080, or one with a name, as in shop=http://127.0.0.1:8080.
    /// To remove a service, its name suffices.
    #[arg(value_name = "[NAME=]ADDRESS", required = true)]
    targets: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) fn run(args: &AllowArgs) -> Result<(), CliError> {
    let given: Vec<Entry> = parse_allow_rules(&args.targets)?;
    let options = &args.change.host;
    let (host, mut plan) = begin_agent_change(&args.change)?;
    let path = plan.config.clone();
    let subject = format!("the rule for {}", args.targets.join(", "));
    let mut config = AgentConfig::parse(&read(&path)?).ok_or_else(|| {
        if args.change.remove {
            stays_in_force(&subject, &path)
        } else {
            not_toml(&path)
        }
    })?;
    let targets = Vec::from_iter(given.iter().map(|entry| {
        let service = config.service_named(entry).filter(|_| args.change.remove);
        service.map_or_else(|| entry.clone(), Entry::Service)
    }));
    for entry in &targets {
        if !args.change.remove {
            config.add(entry, options.replace).map_err(usage)?;
        } else if !config.remove(entry).map_err(usage)? {
            let found = format!("{} has no entry {entry}", path.display());
            plan.warnings.push(Finding::warning(
                "allow",
                found,
                Remedy::default().command("config show").then(" lists them"),
            ));
        }
    }
    let text = config.text();
    let was_invalid = || load(&sources(&path), &ConfigFiles::Disk).is_err();
    let staged = match stage(&mut plan, &path, &text) {
        Err(_) if args.change.remove && was_invalid() => {
            plan.file(path, &text, Content::Changed, host.config_owner);
            plan.mark_as_removal(&subject);
            return execute(plan, &host, options);
        }
        staged => staged?,
    };
    let warnings = rule_warnings(&staged.warnings).map(Finding::config_warning);
    plan.warnings.extend(warnings);
    let RoleSpec::Agent(spec) = staged.settings.0.into_role() else {
        return Err(no_node(&host, "agent"));
    };
    plan.file(path, &text, Content::Changed, host.config_owner);

    // A broader rule or an included file can outweigh the change.
    for entry in &targets {
        if args.change.remove && has_entry(&spec, entry) {
            plan.warnings.push(Finding::error(
                "allow",
                format!("the agent still has the entry {entry}"),
                Remedy::from("remove it from the file that ")
                    .command("config show")
                    .then(" names"),
            ));
        }
    }
    for (protocol, target) in targets.iter().filter_map(Entry::single_target) {
        let is_allowed = spec.allow.permits(protocol, &target);
        let is_name = matches!(target, Target::Host { .. });
        let (problem, remedy) = match (is_allowed, args.change.remove) {
            (true, true) => (
                "still allows",
                "remove the other rule or service that covers it",
            ),
            (false, false) if !is_name => (
                "does not allow",
                "an included file replaces agent.allow: add it there",
            ),
            (_, false) if protocol == IpProtocol::Tcp => {
                plan.checks.push(Check::Listens(target));
                continue;
            }
            _ => continue,
        };
        let found = format!("the agent {problem} {}", protocol.to(&target));
        plan.warnings.push(Finding::error("allow", found, remedy));
    }
    if let Some(first) = given.first().filter(|_| !args.change.remove) {
        plan.next = publishing_step(spec.common.name.as_str(), first);
    }
    execute(plan, &host, options)
}

/// Whether the agent has the service or the rule, in any file and in any spelling.
fn has_entry(spec: &AgentSpec, entry: &Entry) -> bool {
    let mut services = spec.services.iter();
    let rule = entry.to_string().parse::<AllowRule>();
    services.any(|service| service.name.as_str() == entry.name())
        || rule.is_ok_and(|rule| spec.allow.0.contains(&rule))
}

/// Returns those warnings of a config that concern its allow rules.
pub(super) fn rule_warnings(warnings: &[Warning]) -> impl Iterator<Item = String> {
    let warnings = warnings
        .iter()
        .filter(|it| it.kind == WarningKind::AllowRule);
    warnings.map(Warning::to_string)
}

/// Returns the command that makes the target public, which runs on another host.
pub(super) fn publishing_step(agent: &str, entry: &Entry) -> String {
    let (system, program) = if Feature::Proxy.is_supported() {
        ("", program::name())
    } else {
        ("Linux ", "mesh")
    };
    let target = entry.as_dialled().unwrap_or_else(|| "HOST:PORT".into());
    let is_web =
        !target.starts_with("udp:") && !matches!(entry, Entry::Service(it) if it.protocol == "tcp");
    let command = if is_web { "site DNS-NAME" } else { "port PORT" };
    let is_https = matches!(entry, Entry::Service(it) if it.protocol == "https");
    let scheme = if is_https { " --scheme https" } else { "" };
    let arguments = format!(
        "setup {command} --agent {agent} --target {}{scheme}",
        Shell::Posix.word(&target)
    );
    format!(
        "To make a target public, run this on the {system}host of a proxy:\nnext: {program} {arguments}\n"
    )
}
