//! The node of this host whose config a command changes.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mesh_config::{
    Format, IngressConfig, ProxySpec, ReloadPlan, Resolved, RoleSpec, Settings, WarningKind,
};
use mesh_os::fs::Lock;
use mesh_os::net::lookup_host;
use mesh_proto::grant::Grant;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;
use mesh_proto::target::Target;
use toml_edit::DocumentMut;

use super::host::Host;
use super::main_config::{SharingRole, only_at_source};
use super::plan::{Doctor, Plan, read, read_if_present};
use super::site::PLACEHOLDER;
use super::stand_ins::StandIns;
use super::templates::quoted;
use super::{HostArgs, checksum, sources, temporary};
use crate::operate::checks::{ANY_LABEL, Finding};
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program::{PROGRAM, invocation};

const LOCK_INTERVAL: Duration = Duration::from_millis(100);

/// Another run has the lock only until it has written its files.
const LOCK_ATTEMPTS_MAX: u32 = 300;

/// The options of a command that changes a node.
#[derive(Debug, Args)]
pub(super) struct ChangeArgs {
    /// Undo this command. It keeps a copy of each file that it changes.
    #[arg(long, conflicts_with = "replace")]
    pub(super) remove: bool,
    /// The name of the node, if this host has several.
    #[arg(long)]
    pub(super) name: Option<NodeName>,
    #[command(flatten)]
    pub(super) host: HostArgs,
}

/// The proxy of this host.
pub(super) struct Proxy {
    pub(super) config: PathBuf,
    /// The shared file of the command.
    pub(super) file: PathBuf,
    /// The settings without that file, so that a repeated run plans the same one.
    pub(super) spec: Box<ProxySpec>,
    /// Empty unless the command is a removal, and the config has errors.
    stand_ins: StandIns,
}

impl Proxy {
    /// Returns `None` if this host has no proxy. `file` is a name in its shared directory. Only a removal accepts errors
    /// in other files.
    pub(super) fn find(
        host: &Host,
        name: Option<&NodeName>,
        file: &str,
        is_removal: bool,
    ) -> Result<Option<Self>, CliError> {
        let Some(config) = config_with_shared_files(host, name)? else {
            return Ok(None);
        };
        let file = host.shared_dir().join(file);
        let mut plan = plan_of_change(&config, None);
        if is_removal {
            plan.stand_ins = StandIns::find(&config, Some(&file));
        }
        Self::load(host, &plan, file, "").map(Some)
    }

    /// Loads the config of `plan`, with `text` in place of `file`.
    pub(super) fn load(
        host: &Host,
        plan: &Plan,
        file: PathBuf,
        text: &str,
    ) -> Result<Self, CliError> {
        let loaded = plan.trial(&sources(&plan.config), Some((&file, text)))?;
        let is_included = loaded
            .texts
            .keys()
            .any(|included| mesh_config::is_same_place(included, &file));
        match loaded.settings.0.into_role() {
            RoleSpec::Proxy(spec) if is_included => Ok(Self {
                config: plan.config.clone(),
                file,
                spec,
                stand_ins: plan.stand_ins.clone(),
            }),
            RoleSpec::Proxy(_) | RoleSpec::Agent(_) => Err(not_from_setup(host, &plan.config)),
        }
    }

    /// Like [`Self::find`], for a command that needs a proxy. Also begins the plan of the change.
    pub(super) fn require(
        host: &Host,
        name: Option<&NodeName>,
        file: &str,
        is_removal: bool,
    ) -> Result<(Self, Plan), CliError> {
        let lock = lock(host)?;
        let proxy =
            Self::find(host, name, file, is_removal)?.ok_or_else(|| no_node(host, "proxy"))?;
        let plan = proxy.begin_change(lock);
        Ok((proxy, plan))
    }

    pub(super) fn begin_change(&self, lock: Option<Lock>) -> Plan {
        let mut plan = plan_of_change(&self.config, lock);
        plan.stand_ins = self.stand_ins.clone();
        plan
    }

    /// The addresses at which users reach the proxies.
    pub(super) fn addresses(&self) -> Vec<String> {
        public_addresses(&self.spec)
    }

    /// The ingresses that serve sites.
    pub(super) fn ingresses(&self) -> impl Iterator<Item = &IngressConfig> {
        self.spec.ingresses.iter().filter(|it| it.serves_sites())
    }

    /// Returns a grant for the ingresses that may not reach a site's destination yet, or an empty text. A grant for the
    /// others would end the default of all ingresses.
    pub(super) fn ingress_grant(&self, agent: &str, target: &str) -> String {
        let is_chosen = agent.contains(PLACEHOLDER) || target.contains(PLACEHOLDER);
        let [agents, targets] = [agent, target].map(|it| it.replace(PLACEHOLDER, "*"));
        let [agent, target] = [&agents, &targets].map(|it| it.replace('*', ANY_LABEL));
        let example = agent
            .parse::<AgentRef>()
            .ok()
            .zip(target.parse::<Target>().ok());
        // The default does not cover a site with `{}`.
        let policy = self.spec.policy().with_default_dial(!is_chosen);
        let is_refused = |ingress: &Principal| match &example {
            Some((agent, target)) => policy.may_dial(ingress, agent, target).is_err(),
            None => !policy.has_default_dial(),
        };
        let ingresses = self
            .ingresses()
            .map(|it| Principal::Ingress(it.listen.to_string()));
        let refused = Vec::from_iter(ingresses.filter(is_refused).map(|it| it.to_string()));
        if refused.is_empty() {
            return String::new();
        }
        format!(
            "\n[[grant]]\nwho = {}\nmay = [\"dial\"]\nagents = [{}]\ntargets = [{}]\n",
            toml::Value::from(refused),
            quoted(&agents),
            quoted(&targets)
        )
    }
}

/// Returns the main config of the proxy whose shared files a command may change. That config need not be valid.
pub(super) fn config_with_shared_files(
    host: &Host,
    name: Option<&NodeName>,
) -> Result<Option<PathBuf>, CliError> {
    let Some(config) = find_config(host, name, "proxy")? else {
        return Ok(None);
    };
    if let Some(SharingRole::Follower(source)) = SharingRole::of(&config) {
        return Err(only_at_source(&source));
    }
    if !config.is_file() || !host.shared_dir().is_dir() {
        return Err(not_from_setup(host, &config));
    }
    Ok(Some(config))
}

fn not_from_setup(host: &Host, config: &Path) -> CliError {
    usage(format!(
        "{} is not the config of a proxy that includes {}, as `{PROGRAM} setup` writes it: correct --name, or create that \
         directory and name it in the key include",
        config.display(),
        host.shared_dir().display()
    ))
}

/// See [`Proxy::addresses`].
pub(super) fn public_addresses(spec: &ProxySpec) -> Vec<String> {
    let common = &spec.common;
    let advertised = &common.quic.advertise;
    let own = advertised
        .first()
        .and_then(|it| it.parse::<SocketAddr>().ok());
    // One of several proxies advertises only its own address, so no file has their common name.
    if let Some(own) = own.filter(|own| !own.ip().is_loopback()) {
        let usual = format!("proxy.{}", common.cluster);
        if resolves_to(&usual, own.ip()) {
            return vec![format!("{usual}:{}", own.port())];
        }
    }
    advertised.clone()
}

pub(super) fn proxy_spec(settings: Settings) -> Result<Box<ProxySpec>, CliError> {
    match settings.0.into_role() {
        RoleSpec::Proxy(spec) => Ok(spec),
        RoleSpec::Agent(spec) => Err(usage(format!(
            "{} is an agent: run this command for a proxy",
            spec.common.name
        ))),
    }
}

/// Returns the main config of the node with this name, or of the only one with the role.
pub(super) fn find_config(
    host: &Host,
    name: Option<&NodeName>,
    role: &str,
) -> Result<Option<PathBuf>, CliError> {
    if let Some(name) = name {
        return Ok(Some(host.config(name)));
    }
    let mut files = configs(host, role);
    if files.len() < 2 {
        return Ok(files.pop());
    }
    let names = files.iter().filter_map(|file| file.file_stem()?.to_str());
    Err(usage(format!(
        "this host has several nodes with the role {role}: choose one of {} with --name",
        Vec::from_iter(names).join(", ")
    )))
}

/// Returns the main configs of all nodes with the role.
pub(super) fn configs(host: &Host, role: &str) -> Vec<PathBuf> {
    let mut files = mesh_config::list_included(&host.config_dir)
        .unwrap_or_default()
        .included;
    let line_of_setup = format!("role = \"{role}\"");
    files.retain(|file| {
        let text = read(file).unwrap_or_default();
        match toml::from_str::<serde_json::Value>(&text) {
            Ok(config) => config["role"] == role,
            // A typo must not make the node seem absent.
            Err(_) => text.lines().any(|line| line == line_of_setup),
        }
    });
    files
}

pub(super) fn no_node(host: &Host, role: &str) -> CliError {
    let entries = host.config_dir.read_dir().into_iter().flatten().flatten();
    let other_format = entries
        .map(|entry| entry.path())
        .filter(|path| Format::of_name(path) != Format::Toml)
        .min();
    if let Some(file) = other_format {
        return usage(format!(
            "{} has no {role} with a config in TOML, the only format that `{PROGRAM} setup` changes: if {} is its config, \
             edit that",
            host.config_dir.display(),
            file.display()
        ));
    }
    usage(format!(
        "{} has no {role} from `{PROGRAM} setup`: run this on the host of one, as root or with its --dir",
        host.config_dir.display()
    ))
}

/// Waits until no other run changes the files of this host, and cleans up after killed ones.
pub(super) fn lock(host: &Host) -> Result<Option<Lock>, CliError> {
    block_on(async {
        for _ in 0..LOCK_ATTEMPTS_MAX {
            match mesh_os::fs::try_lock(&host.config_dir) {
                Ok(None) => tokio::time::sleep(LOCK_INTERVAL).await,
                // The caller reports a missing directory.
                locked => return temporary::remove_abandoned(host).map(|()| locked.ok().flatten()),
            }
        }
        Err(failed(format!(
            "another `{PROGRAM} setup` is changing {}: repeat this command when it has ended",
            host.config_dir.display()
        )))
    })
}

/// Finds the agent that a command changes, and begins the plan of the change.
pub(super) fn begin_agent_change(args: &ChangeArgs) -> Result<(Host, Plan), CliError> {
    let name = args.name.as_ref();
    let host = Host::of_installed_agent(args.host.dir.as_deref(), name)?;
    let lock = lock(&host)?;
    let config = find_config(&host, name, "agent")?.filter(|config| config.exists());
    let config = config.ok_or_else(|| no_node(&host, "agent"))?;
    let plan = plan_of_change(&config, lock);
    Ok((host, plan))
}

pub(super) fn plan_of_change(config: &Path, lock: Option<Lock>) -> Plan {
    let mut plan = Plan::default();
    (plan.config, plan.lock, plan.doctor) = (config.to_owned(), lock, Doctor::Skipped);
    plan
}

/// Tries the plan as though `file` had `text`, and notes the effects in it.
pub(super) fn stage(plan: &mut Plan, file: &Path, text: &str) -> Result<Resolved, CliError> {
    let staged = plan.trial(&sources(&plan.config), Some((file, text)))?;
    plan.staged = Some(staged.settings.clone());
    let bypasses = staged
        .warnings
        .iter()
        .filter(|it| it.kind == WarningKind::SsoBypass && it.is_in(file));
    plan.notices.extend(bypasses.map(ToString::to_string));
    // This command may be what makes it valid again.
    let Ok(installed) = plan.stand_ins.load(&plan.config) else {
        return Ok(staged);
    };
    check_default(file, &installed, &staged)?;
    // These warnings are in the file of an ingress, which the checks of a change leave out.
    let [known, missing] = [&installed, &staged].map(missing_grants);
    if missing.iter().any(|warning| !known.contains(warning)) {
        plan.warnings
            .extend(missing.into_iter().map(Finding::config_warning));
    }
    plan.effects = ReloadPlan::new(installed.settings, staged.settings.clone()).to_string();
    Ok(staged)
}

/// Parses a file so that single keys can change.
pub(super) fn document(path: &Path, text: &str) -> Result<DocumentMut, CliError> {
    checksum::strip(text).parse().map_err(|_| not_toml(path))
}

/// Returns the values that an earlier run has written. A missing or invalid file has none; the plan never replaces the
/// latter, because its checksum does not fit.
pub(super) fn values_in(path: &Path) -> Result<serde_json::Value, CliError> {
    let text = read_if_present(path)?.unwrap_or_default();
    Ok(toml::from_str(&text).unwrap_or_default())
}

pub(super) fn not_toml(path: &Path) -> CliError {
    if Format::of_name(path) != Format::Toml {
        return usage(format!(
            "{} is not TOML, the only format that this command changes: edit the file instead",
            path.display()
        ));
    }
    usage(format!(
        "{} is not valid TOML: `{PROGRAM} config check` names the line",
        path.display()
    ))
}

/// The error of a removal that would have to edit a file which is not TOML.
pub(super) fn stays_in_force(subject: &str, path: &Path) -> CliError {
    usage(format!(
        "{subject} stays in force, because {}",
        not_toml(path)
    ))
}

/// Returns the text of a grant of `dial`. Without targets, it covers all.
pub(super) fn grant(who: &str, agents: &[impl AsRef<str>], targets: &[impl AsRef<str>]) -> String {
    fn list(items: &[impl AsRef<str>]) -> toml::Value {
        Vec::from_iter(items.iter().map(AsRef::as_ref)).into()
    }
    let mut text = format!(
        "[[grant]]\nwho = {}\nmay = [\"dial\"]\nagents = {}\n",
        list(&[who]),
        list(agents)
    );
    if !targets.is_empty() {
        text += &format!("targets = {}\n", list(targets));
    }
    text
}

fn missing_grants(loaded: &Resolved) -> Vec<String> {
    let warnings = loaded.warnings.iter();
    let missing = warnings.filter(|it| it.kind == WarningKind::MissingGrant);
    missing.map(ToString::to_string).collect()
}

/// Refuses a change that opens sites and ports by removing the last grant for an ingress, or closes them by adding the
/// first.
fn check_default(file: &Path, installed: &Resolved, staged: &Resolved) -> Result<(), CliError> {
    let roles = [installed, staged].map(|loaded| loaded.settings.0.clone().into_role());
    let [RoleSpec::Proxy(old), RoleSpec::Proxy(new)] = roles else {
        return Ok(());
    };
    let file = file.display();
    let had_default = old.policy().has_default_dial();
    let has_default = new.policy().has_default_dial();
    if has_default && !had_default {
        return Err(failed(format!(
            "{file} has the last grant of \"dial\" for an ingress, without which every site and port would admit \
             its visitors, so nothing was changed: set proxy.dial_needs_grant = true first"
        )));
    }
    let needed = old.grants_replacing_default();
    if had_default && !has_default && !needed.is_empty() {
        let grants = Remedy::default()
            .tables("grant", needed.iter().map(Grant::entries))
            .to_lines(invocation());
        return Err(failed(format!(
            "{file} would have the first grant of \"dial\" for an ingress, which closes the other sites and ports, so \
             nothing was changed: first add to the config of every proxy:{grants}"
        )));
    }
    Ok(())
}

fn resolves_to(host: &str, ip: IpAddr) -> bool {
    let found = block_on(async { Ok(lookup_host(host, 0).await.unwrap_or_default()) });
    found.is_ok_and(|found| found.iter().any(|it| it.ip() == ip))
}
