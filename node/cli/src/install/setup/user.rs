//! `mesh setup user`: the same command writes the grant on a proxy's host, and the join file on the host with the CA key.

mod group;
mod remove;

use certs::Kind;
use clap::Args;
use mesh_api::sso::{JOB_PREFIX, PERSON_PREFIX};
use mesh_config::Site;
use mesh_io::message::shell_word;
use mesh_proto::actor::GROUP_PREFIX;
use mesh_proto::grant::{Permission, PrincipalPattern};
use mesh_proto::name::{InvalidName, NodeName, UserGroup};
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;
use mesh_proto::target::DialTarget;

use self::remove::{remove, with_revocation};
use super::execute::{execute, find_node};
use super::host::{Host, Ownership};
use super::node::{ChangeArgs, Proxy, find_config, grant, lock, stage};
use super::plan::{Content, Plan, parse_join};
use super::signer::Signer;
use super::templates::proxy_addresses;
use super::verify::Check;
use crate::client::admin;
use crate::install::certs::records;
use crate::install::certs::serve::SSO_FILE;
use crate::operate::checks::Finding;
use crate::process::runtime::block_on;
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program;

/// The most pairs of an agent and a target that the checks dial.
const DIALS_MAX: usize = 16;

#[derive(Debug, Args)]
pub(super) struct UserArgs {
    /// The name of the user, or the email address of a person with single sign-on. With --remove, the user's
    /// certificates are revoked too. For group:NAME, the command changes only the group's grant.
    #[arg(value_name = "USER", value_parser = Grantee::parse)]
    user: Grantee,
    /// An agent that the user may reach, or a pattern such as 'web-*'; may be repeated, or a list with commas.
    #[arg(long, value_delimiter = ',', required_unless_present = "remove")]
    agent: Vec<String>,
    /// A target that the user may reach there, as in 127.0.0.1:22 or service:ssh; may be repeated, or a list with
    /// commas. The default is all that the agents allow.
    #[arg(long, value_delimiter = ',')]
    target: Vec<String>,
    /// The address at which the user reaches the proxies; may be repeated. By default, that in the files of this host.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    proxy: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Clone)]
enum Grantee {
    User(Account),
    Group(UserGroup),
}

impl Grantee {
    fn parse(text: &str) -> Result<Self, String> {
        match text.strip_prefix(GROUP_PREFIX) {
            Some(name) => name
                .parse::<UserGroup>()
                .map(Self::Group)
                .map_err(|error| error.to_string()),
            None => Account::parse(text)
                .map(Self::User)
                .map_err(|error| error.to_string()),
        }
    }
}

#[derive(Debug, Clone)]
enum Account {
    Name(NodeName),
    Address(String),
}

impl Account {
    fn parse(text: &str) -> Result<Self, InvalidName> {
        match admin::address_in(text) {
            Some((address, "")) => Ok(Self::Address(address.to_owned())),
            Some(_) | None => text.parse().map(Self::Name),
        }
    }

    /// Requests the name for an address through the proxy of this host.
    fn name(&self, host: &Host, proxy: Option<&NodeName>) -> Result<NodeName, CliError> {
        let address = match self {
            Self::Name(name) => return Ok(name.clone()),
            Self::Address(address) => address,
        };
        let why = match find_config(host, proxy, "proxy")?.and_then(|config| find_node(&config)) {
            Some(Ok(node)) => return block_on(node.client.person(address)),
            Some(Err(finding)) => finding.found,
            None => "this host has no proxy with a valid config".to_owned(),
        };
        Err(failed(format!(
            "cannot derive the name of {address}: {why}; nothing was changed: run this on the host of a running proxy, or write the name"
        )))
    }
}

pub(super) fn run(args: &UserArgs) -> Result<(), CliError> {
    let options = &args.change.host;
    let host = Host::detect(options.dir.as_deref())?;
    let account = match &args.user {
        Grantee::User(account) => account,
        Grantee::Group(group) => return group::run(args, group, &host),
    };
    let user = &account.name(&host, args.change.name.as_ref())?;
    let lock = lock(&host)?;
    let name = args.change.name.as_ref();
    let signer = if args.change.remove {
        None
    } else {
        Signer::beside_follower(&host, name)?
    };
    let proxy = match signer {
        Some(_) => Ok(None),
        None => Proxy::find(
            &host,
            name,
            &format!("user-{user}.toml"),
            args.change.remove,
        ),
    };
    let proxy = proxy.map_err(|error| {
        if args.change.remove {
            with_revocation(error, user)
        } else {
            error
        }
    })?;
    let is_sso = matches!(account, Account::Address(_)) || is_of_sso(user, &host, proxy.as_ref());
    let Some(proxy) = proxy else {
        let signer = match signer {
            Some(signer) => signer,
            None => Signer::find(&host)?.ok_or_else(|| Signer::none_and_no_proxy(&host))?,
        };
        let mut plan = plan_at_signer(args, user, is_sso, &host, &signer)?;
        plan.lock = lock;
        return execute(plan, &host, options);
    };
    let mut plan = proxy.begin_change(lock);
    if args.change.remove {
        if is_sso {
            plan.warnings
                .extend(remaining_grant(&proxy, &format!("user:{user}")));
            plan.next += &format!(
                "{user} can log in again, with the rights of their groups. To prevent that, disable the account at the provider, or run `{} certs deny user:{user}`.\n",
                program::name()
            );
        }
        return remove(user, &host, options, &proxy, plan);
    }
    let text = grant(&format!("user:{user}"), &args.agent, &args.target);
    stage(&mut plan, &proxy.file, &text)?;
    // After a complete run, a missing join file has been moved to its user.
    let is_issued = !proxy.file.exists() || options.replace && !args.proxy.is_empty();
    plan.warnings.extend(other_rights(&proxy, user));
    match Signer::find(&host)? {
        _ if is_sso => plan.next += &without_key(user),
        Some(signer) if is_issued => {
            let join = add_join(&mut plan, args, user, &host, &signer, proxy.addresses())?;
            let (_, credentials) = parse_join(&host.login_file(user), &join).map_err(failed)?;
            if records::in_force_at(&proxy.spec).denies(&credentials) {
                plan.warnings.push(Finding::warning(
                    "certificate",
                    format!("the proxy's deny list rejects the new certificate of {user}"),
                    Remedy::from("choose another name, or lift the entry with ")
                        .command("certs deny --remove"),
                ));
            }
        }
        Some(_) => {
            plan.next += &format!(
                "{user} already has a grant, so no join file was issued. For a new one, repeat this command with \
                 --replace and --proxy.\n"
            );
        }
        None => {
            plan.next +=
                "For the join file, run the same command on the host that has the CA key.\n";
        }
    }
    plan.file(proxy.file, &text, Content::Config, host.config_owner);
    plan.checks = dials(args, &format!("user:{user}"));
    execute(plan, &host, options)
}

/// Whether single sign-on gives this name. A cluster without it can have ordinary users with such names.
fn is_of_sso(user: &NodeName, host: &Host, proxy: Option<&Proxy>) -> bool {
    let has_login = |proxy: &Proxy| proxy.spec.sites.iter().any(Site::is_for_logins);
    [PERSON_PREFIX, JOB_PREFIX]
        .iter()
        .any(|it| user.as_str().starts_with(it))
        && (proxy.is_some_and(has_login) || host.signer_dir.join(SSO_FILE).exists())
}

fn without_key(user: &NodeName) -> String {
    format!(
        "{user} logs in by single sign-on, and gets no join file, because its key would outlast the account.\n"
    )
}

fn plan_at_signer(
    args: &UserArgs,
    user: &NodeName,
    is_sso: bool,
    host: &Host,
    signer: &Signer,
) -> Result<Plan, CliError> {
    if args.change.remove {
        return Err(usage(
            "this host has no proxy: run the command on the host of one, which also revokes the user at the signer",
        ));
    }
    let mut plan = Plan::default();
    plan.next +=
        "For the grant, run the same command on the host of a proxy, unless you already have.\n";
    if is_sso {
        plan.next += &without_key(user);
    } else {
        add_join(&mut plan, args, user, host, signer, signer.proxies.clone())?;
    }
    Ok(plan)
}

/// Returns the text of the join file. `known` are the addresses of the proxies in the files of this host.
fn add_join(
    plan: &mut Plan,
    args: &UserArgs,
    user: &NodeName,
    host: &Host,
    signer: &Signer,
    known: Vec<String>,
) -> Result<String, CliError> {
    let proxies = proxy_addresses(&args.proxy, known)?;
    let program = program::name();
    let (path, text) = (
        host.login_file(user),
        signer.issuer.issue(Kind::User, user, proxies)?,
    );
    plan.next += &format!(
        "Send {} to {user} as you would a password, and delete it here. On their own machine, {user} runs:\n  \
         {program} login {user}.join\n",
        shell_word(&path)
    );
    // A grant for a service does not cover the default target of ssh-config.
    let is_ssh = |target: &&String| target.ends_with(":22") || *target == "service:ssh";
    if let (Some(target), [agent, ..]) = (args.target.iter().find(is_ssh), &args.agent[..]) {
        let [agent, target] = [agent, target].map(shell_word);
        plan.next += &format!("  {program} ssh-config {agent} --target {target} --append\n");
    }
    plan.file(path, &text, Content::NewJoin, Ownership::PRIVATE);
    Ok(text)
}

/// A pattern of targets has nothing to dial, so only its agent is checked.
fn dials(args: &UserArgs, principal: &str) -> Vec<Check> {
    let single = args
        .target
        .iter()
        .filter(|it| it.parse::<DialTarget>().is_ok());
    let mut targets = Vec::from_iter(single.map(|it| Some(it.as_str())));
    if targets.is_empty() {
        targets.push(None);
    }
    let agents = args.agent.iter().filter(|it| !it.starts_with('@'));
    let pairs = agents.flat_map(|agent| targets.iter().map(move |target| (agent, *target)));
    let dial =
        |(agent, target): (&String, _)| Check::dial(agent, target, Some(principal.to_owned()));
    pairs.take(DIALS_MAX).map(dial).collect()
}

/// Returns the error of a removal if another file names `who` in a grant of `dial`. Patterns do not count.
fn remaining_grant(proxy: &Proxy, who: &str) -> Option<Finding> {
    let grants = proxy.spec.grants.iter();
    let is_named = grants
        .filter(|grant| grant.may.contains(&Permission::Dial))
        .flat_map(|grant| &grant.who)
        .flat_map(PrincipalPattern::members)
        .any(|member| member.to_string() == who);
    is_named.then(|| {
        Finding::error(
            "grant",
            format!("another file still has a grant for {who}"),
            Remedy::from("remove it from the file that ")
                .command("config show")
                .then(" names"),
        )
    })
}

/// Warns if the user's own file does not determine all of the user's rights.
fn other_rights(proxy: &Proxy, user: &NodeName) -> Option<Finding> {
    let (policy, principal) = (proxy.spec.policy(), Principal::User(user.clone()));
    let found = if policy.may(&principal, Permission::Admin) {
        format!("{user} is an administrator by another grant")
    } else if policy.dial_grants(&principal).is_empty() {
        return None;
    } else {
        format!("other grants also apply to {user}")
    };
    Some(Finding::warning(
        "grant",
        found,
        Remedy::default()
            .command_with("explain --as", &[&format!("user:{user}"), &"AGENT/TARGET"])
            .then(" names them"),
    ))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    setup_user_argument,
    ["group:ops", "group:../a", "bob@example.com"],
    |text: &str| {
        // The name of a group becomes that of a file.
        if let Ok(Grantee::Group(name)) = Grantee::parse(text) {
            assert!(!group::file_name(&name).contains(['/', '\\']));
        }
    }
);
