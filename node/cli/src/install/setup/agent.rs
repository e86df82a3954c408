//! `mesh setup agent`: an agent from its join file, or from an enrolment file.

use std::path::PathBuf;

use certs::Kind;
use clap::Args;
use mesh_config::ConfigFiles;
use mesh_os::service;
use mesh_proto::name::NodeName;
use mesh_proto::target::IpProtocol;

use super::allow::{Entry, ServiceEntry, publishing_step};
use super::execute::{execute, find_node};
use super::host::Host;
use super::joining::{plan_with_identity, read_join};
use super::plan::{Plan, installed_credentials};
use super::templates::{add_node, add_unit, quoted};
use super::verify::Check;
use super::{HostArgs, ListenerArgs, load, set_up_on, sources};
use crate::operate::checks::{Finding, connected_processes};
use crate::process::runtime::block_on;
use crate::process::sources::allow_rules;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::{self, PROGRAM};

const KEEP_HINT: &str =
    "; to upgrade the program alone, write --keep-config instead of --allow and --service";

const NO_SERVICE: &str = if service::is_available() {
    "No service was installed. For one that starts at boot, open PowerShell with \"Run as administrator\", repeat this \
     command there, and delete the directory mesh-setup.\n"
} else {
    "This agent does not start at boot: have a supervisor or a boot script run the start command above. With systemd, OpenRC \
     or launchd, you can get a service instead. Install the program with install.sh, stop this agent, and repeat this \
     command as root, with the newest join file in mesh-setup/state.\n"
};

#[derive(Debug, Args)]
pub(super) struct AgentArgs {
    /// The agent's join file, an enrolment file, or - for standard input.
    file: PathBuf,
    /// A target that the agent may dial, as in `--allow 127.0.0.1:22`; may be repeated, or a list with commas.
    #[arg(long, value_name = "RULE", required_unless_present_any = ["service", "keep_config"])]
    allow: Vec<String>,
    /// A target with a name, as in `db=127.0.0.1:5432` or `web=http://127.0.0.1:8000`; may be repeated.
    #[arg(long, value_name = "NAME=ADDRESS")]
    service: Vec<ServiceEntry>,
    /// The HTTP proxy through which the agent connects where UDP is blocked, as in http://10.0.0.1:3128. A service does
    /// not inherit the one of this shell.
    #[arg(long, value_name = "URL")]
    http_proxy: Option<String>,
    /// Keep the config and the key that this host has for the agent of the file. On Windows, this upgrades the service
    /// to this program.
    #[arg(long, conflicts_with_all = ["allow", "service", "http_proxy", "admin_port", "metrics_address", "metrics_port"])]
    keep_config: bool,
    #[command(flatten)]
    ports: ListenerArgs,
    #[command(flatten)]
    host: HostArgs,
}

pub(super) fn run(args: &AgentArgs) -> Result<(), CliError> {
    let (credentials, join) = read_join(&args.file, Kind::Agent)?;
    // The signer chooses the name of an agent that enrols, so its files and its unit have the prefix as their name.
    let (name, enrols) = (
        &credentials.identity().name,
        credentials.enrolment().is_some(),
    );
    if args.keep_config {
        let host = Host::of_installed_agent(args.host.dir.as_deref(), Some(name))?;
        return execute(plan_for_existing(&host, name)?, &host, &args.host);
    }
    let host = Host::for_agent(args.host.dir.as_deref(), name)?;
    let allow = allow_rules(&args.allow);
    let next = next_steps(args, &host, name, enrols);
    set_up_on(&host, &args.host, |host| {
        let mut plan = plan_with_identity(host, &credentials, &join, args.host.replace);
        let enrolled = host.state_dir(name).join(format!("enrolled-{name}.join"));
        let saved = installed_credentials(&enrolled).filter(|_| enrols);
        let is_trusted = saved.map(|it| it.with_authorities_of(&credentials).is_ok());
        if is_trusted == Some(false) {
            plan.notices.push(format!(
                "the identity in {} is from another CA, so the agent replaces it and enrols under a new name",
                enrolled.display()
            ));
        } else if enrols && args.host.replace && enrolled.exists() {
            plan.next += &format!(
                "This host keeps its enrolled identity. If that is revoked, remove {} and restart the agent, which then \
                 enrols under a new name.\n",
                enrolled.display()
            );
        }
        let state_dir = enrols.then(|| host.state_dir(name));
        let mut settings = agent_settings(&allow, &args.service, state_dir);
        if let Some(url) = &args.http_proxy {
            settings += &format!("\n[quic]\nhttp_proxy = {}\n", quoted(url));
        }
        if let Some(service) = host.service() {
            settings += &format!(
                "\n[log]\nfile = {}\n",
                quoted(&service.log().to_string_lossy())
            );
        }
        add_node(&mut plan, host, name, &args.ports, &settings);
        plan.keep_hint = host.service().map(|_| KEEP_HINT);
        let rules = allow.iter().cloned().map(Entry::Rule);
        for (protocol, target) in rules.filter_map(|rule| rule.single_target()) {
            plan.checks
                .extend((protocol == IpProtocol::Tcp).then_some(Check::Listens(target)));
        }
        plan.next += &next;
        Ok(plan)
    })
}

fn plan_for_existing(host: &Host, name: &NodeName) -> Result<Plan, CliError> {
    let mut plan = Plan::default();
    add_unit(&mut plan, host, name);
    if !plan.config.is_file() {
        return Err(usage(format!(
            "--keep-config: {} does not exist: run this as root or administrator, or with the --dir of the first setup",
            plan.config.display()
        )));
    }
    plan.staged = load(&sources(&plan.config), &ConfigFiles::Disk)
        .ok()
        .map(|it| it.settings);
    Ok(plan)
}

/// Warns if the plan starts an agent under a name that another process uses.
pub(super) fn name_in_use(plan: &Plan) -> Option<Finding> {
    let settings = plan.staged.as_ref().filter(|_| plan.starts_node)?;
    if settings.credentials().enrolment().is_some() {
        return None;
    }
    let count = block_on(async { Ok(Box::pin(connected_processes(&settings.0)).await) }).ok()??;
    if count == 0 || count == 1 && matches!(find_node(&plan.config), Some(Ok(_))) {
        return None;
    }
    let name = &settings.0.common().name;
    Some(Finding::warning(
        "name",
        format!(
            "an agent named {name} is already connected, and this one can take over its sites and ports"
        ),
        "unless this host replaces that agent, stop this one, and issue it a join file with another name",
    ))
}

fn next_steps(args: &AgentArgs, host: &Host, name: &NodeName, enrols: bool) -> String {
    let mut text = String::new();
    if args.host.dir.is_none() && !host.starts_at_boot() {
        text += NO_SERVICE;
    }
    let agent = if enrols {
        text += &format!(
            "The signer names this agent {name}-…, and `{PROGRAM} agents` lists it. Write that name for AGENT.\n"
        );
        "AGENT"
    } else {
        name.as_str()
    };
    let first = match args.service.first() {
        Some(service) => Entry::Service(service.clone()),
        None => Entry::Rule(String::new()),
    };
    text + &publishing_step(agent, &first)
        + &format!(
            "For ssh, run this on your own machine:\nnext: {} ssh-config {agent} --append\n",
            program::name(),
        )
}

fn agent_settings(
    allow: &[String],
    services: &[ServiceEntry],
    state_dir: Option<PathBuf>,
) -> String {
    let mut text = "role = \"agent\"\n".to_owned();
    let mut rules = allow.to_vec();
    for service in services {
        text += &format!(
            "\n[[service]]\nname = {}\naddress = {}\nprotocol = {}\n",
            quoted(&service.name),
            quoted(&service.address),
            quoted(&service.protocol)
        );
        rules.push(service.rule());
    }
    let mut keys = String::new();
    // Without a list, the agent allows exactly its services. A list must cover them.
    if !allow.is_empty() {
        keys += &format!("allow = {}\n", toml::Value::from(rules));
    }
    if let Some(dir) = state_dir {
        keys += &format!("state_dir = {}\n", quoted(&dir.to_string_lossy()));
    }
    if !keys.is_empty() {
        text += &format!("\n[agent]\n{keys}");
    }
    text
}
