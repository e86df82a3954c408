//! `mesh setup site`: one more file in the proxy's shared directory, which the proxy reads without a restart.

mod narrowing;
mod scheme;
mod sso;

use clap::Args;
use mesh_api::admin_api::ExplainRequest;
use mesh_config::{IngressAuth, Site, WarningKind};
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;

use self::scheme::SchemeArgs;
use self::sso::LoginArgs;
use super::execute::execute;
use super::host::Host;
use super::node::{ChangeArgs, Proxy, document, stage};
use super::password::Passwords;
use super::plan::{Content, Doctor, Plan, read_if_present};
use super::templates::{FIRST_PROXY, quoted};
use super::verify::Check;
use crate::operate::checks::{ANY_LABEL, Finding};
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::PROGRAM;

/// In the agent or the target of a site: the label that its `*.` covers.
pub(super) const PLACEHOLDER: &str = "{}";

#[derive(Debug, Args)]
#[command(mut_arg("name", |name| {
    name.help(format!("The name of the proxy, if this host has several [default: {FIRST_PROXY}]"))
}))]
pub(super) struct SiteArgs {
    /// The DNS name of the site, which must lead to the proxy. With `*.` in front, `{}` in --agent or --target is the
    /// first label of a visitor's host name, and each such name gets its own certificate.
    #[arg(value_name = "DNS-NAME")]
    site: String,
    /// Only this path of the name, and those below it. It is a site of its own, with its own protection.
    #[arg(long, value_parser = site_path)]
    path: Option<String>,
    /// The agent that serves the site.
    #[arg(long, required_unless_present = "remove")]
    agent: Option<String>,
    /// The web server as the agent reaches it: HOST:PORT, https://HOST:PORT, unix:PATH or service:NAME.
    #[arg(long, required_unless_present = "remove")]
    target: Option<String>,
    #[command(flatten)]
    scheme: SchemeArgs,
    /// Protect the site from its start, and print a password for this person.
    #[arg(long, value_name = "PERSON")]
    password: Option<NodeName>,
    #[command(flatten)]
    login: LoginArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) fn run(args: &SiteArgs) -> Result<(), CliError> {
    let name = dns_name(&args.site)?;
    let path = args.path.as_deref().unwrap_or_default();
    let site = format!("{name}{path}");
    let host = Host::detect(args.change.host.dir.as_deref())?;
    let proxy_name = proxy_name(&host, &args.change);
    let file = file_name(&site, "toml");
    let (proxy, mut plan) = Proxy::require(&host, proxy_name.as_ref(), &file, args.change.remove)?;
    let mut passwords = Passwords::read(&host, &site)?;
    let (Some(agent), Some(target), false) = (&args.agent, &args.target, args.change.remove) else {
        plan_removal(&mut plan, &proxy, passwords, &site)?;
        return execute(plan, &host, &args.change.host);
    };
    let (target, tls) = args.scheme.resolve(&mut plan, &proxy, agent, target)?;
    let mut text = "[[site]]\n".to_owned();
    for (key, value) in [
        ("name", name.as_str()),
        ("agent", agent.as_str()),
        ("target", target),
    ] {
        text += &format!("{key} = {}\n", quoted(value));
    }
    if !path.is_empty() {
        text += &format!("path = {}\n", quoted(path));
    }
    text += &tls;
    let is_on_demand = is_templated(agent, target)
        && target.starts_with("service:")
        && proxy.spec.ingresses.iter().any(|it| it.acme.is_some());
    if is_on_demand {
        text += "acme_on_demand = true\n";
    }
    let is_plain_wildcard = name.starts_with('*') && !is_templated(agent, target);
    let login = args
        .login
        .resolve(&mut plan, &host, &proxy, is_plain_wildcard)?;
    if let Some(login) = &login {
        passwords.has_sso = true;
        text += &(login.auth() + &proxy.ingress_grant(agent, target));
    }
    // Only `setup password --public` takes the protection away.
    let had_auth = read_if_present(&proxy.file)?.is_some_and(|old| old.contains("tokens_file"));
    let is_protected = args.password.is_some() || passwords.exist() || had_auth;
    let (staged, mut visitor);
    if is_protected {
        if let Some(person) = &args.password {
            passwords.add(&mut plan, person, false)?;
        }
        let mut config = document(&proxy.file, &text)?;
        passwords.protect(&proxy, &mut config)?;
        text = config.to_string();
        staged = passwords.plan_file(&mut plan, &host, &proxy, &text)?;
        visitor = Some(passwords.principal("visitor"));
    } else {
        if login.is_none() && proxy.spec.is_partly_public(&name) {
            text += "open = true\n";
        }
        staged = stage(&mut plan, &proxy.file, &text)?;
        visitor = anonymous_visitor(&proxy);
    }
    if login.is_some() {
        let ingress = proxy.ingresses().min_by_key(|it| !it.has_tls());
        visitor = ingress.map(|it| format!("ingress:{}", it.listen));
        let bypasses = staged
            .warnings
            .iter()
            .filter(|it| it.kind == WarningKind::SsoBypass);
        plan.warnings
            .extend(bypasses.map(|it| Finding::config_warning(it.to_string())));
    }
    // This warning is in the file of `mesh setup sso`, which the checks of a site leave out.
    let on_login_host = staged
        .warnings
        .iter()
        .filter(|it| it.kind == WarningKind::SharedLoginHost);
    plan.notices.extend(on_login_host.map(ToString::to_string));
    let mut warnings = staged.warnings.iter();
    if warnings.any(|it| it.kind == WarningKind::NoSitesIngress) {
        return Err(usage(format!(
            "the proxy has no ingress for sites: repeat `{PROGRAM} setup cluster` with --email, which opens ports 80 and 443"
        )));
    }
    plan.file(proxy.file, &text, Content::Config, host.config_owner);
    let narrowing = login
        .as_ref()
        .map(|_| narrowing::steps(&plan, &host, &staged));
    plan.doctor = Doctor::OfChange;
    plan.checks = vec![Check::Name(name.replacen('*', ANY_LABEL, 1))];
    plan.checks
        .extend(check_target(&site, agent, target, visitor));
    if host.uses_systemd() && !is_on_demand {
        plan.checks.push(Check::Certificate(name.clone()));
    }
    let port = login.as_ref().map(|it| it.port).filter(|port| *port != 443);
    let port = port.map_or_else(String::new, |port| format!(":{port}"));
    let state = match (login, is_protected) {
        (Some(login), true) => format!("needs a login as {}, or a password", login.people()),
        (Some(login), false) => format!("needs a login as {}", login.people()),
        (None, true) => "needs a password".to_owned(),
        (None, false) => "is public".to_owned(),
    };
    plan.next += &format!(
        "The site {state}. `{PROGRAM} sites` shows its state and its certificate.\n\
         To try it from any machine, open https://{}{port}{path}/\n",
        name.replacen('*', "NAME", 1)
    );
    if is_on_demand {
        let owner = if agent.contains(PLACEHOLDER) {
            "the agent NAME".to_owned()
        } else {
            agent.clone()
        };
        let target = target.replace(PLACEHOLDER, "NAME");
        plan.next += &format!(
            "A name gets its certificate as soon as {owner} announces {target}, and then appears in public logs of certificates.\n"
        );
    }
    plan.next.extend(narrowing);
    execute(plan, &host, &args.change.host)
}

fn plan_removal(
    plan: &mut Plan,
    proxy: &Proxy,
    passwords: Passwords,
    site: &str,
) -> Result<(), CliError> {
    require_file(proxy, site)?;
    let staged = stage(plan, &proxy.file, "")?;
    plan.remove(proxy.file.clone(), Content::Config);
    plan.mark_as_removal(&format!("the site {site}"));
    passwords.plan_removal(plan, &staged);
    let (name, path) = name_and_path(site);
    let others = proxy.spec.sites.lookup(name);
    let others: Vec<&Site> = match path {
        "" => others.iter().flat_map(|it| it.sites()).collect(),
        _ => others.iter().filter_map(|it| it.for_path(path)).collect(),
    };
    for other in others.iter().filter(|it| !it.is_for_logins()) {
        let found = format!("the site {} now answers for {site}", other.label);
        plan.warnings.push(Finding::warning(
            "site",
            found,
            Remedy::default()
                .command("sites")
                .then(" shows whether it is public"),
        ));
    }
    Ok(())
}

fn is_templated(agent: &str, target: &str) -> bool {
    agent.contains(PLACEHOLDER) || target.contains(PLACEHOLDER)
}

/// Returns no check if only a visitor's host name selects the destination.
pub(super) fn check_target(
    site: &str,
    agent: &str,
    target: &str,
    visitor: Option<String>,
) -> Vec<Check> {
    if is_templated(agent, target) {
        return Vec::new();
    }
    vec![
        Check::dial(agent, Some(target), visitor.clone()),
        Check::TargetTls(ExplainRequest {
            agent: format!("https://{}/", site.replacen('*', ANY_LABEL, 1)),
            target: None,
            principal: visitor,
        }),
    ]
}

/// Returns the name of a site's file. Shells and Windows do not take a `*` in it as a letter.
pub(super) fn file_name(site: &str, extension: &str) -> String {
    format!(
        "site-{}.{extension}",
        site.replace('*', "_").replace('/', "+")
    )
}

/// Splits `app.example.com/admin`. The path of a whole site is empty.
pub(super) fn name_and_path(site: &str) -> (&str, &str) {
    site.split_at(site.find('/').unwrap_or(site.len()))
}

/// Returns the path without a slash at its end. It becomes a part of a file's name.
pub(super) fn site_path(text: &str) -> Result<String, &'static str> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "/-._".contains(c);
    if !text.starts_with('/') || !text.chars().all(is_valid) {
        return Err("write a path such as /admin, with only letters, digits and / - . _");
    }
    Ok(text.trim_end_matches('/').to_owned())
}

/// Returns the name in lower case. It becomes a part of a path.
pub(super) fn dns_name(text: &str) -> Result<String, CliError> {
    let name = text.to_ascii_lowercase();
    // People paste the address of the site.
    let name = name
        .split_once("://")
        .map_or(&*name, |(_, rest)| rest.trim_end_matches('/'));
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-';
    let parent = name.strip_prefix("*.").unwrap_or(name);
    if parent.is_empty() || !parent.chars().all(is_valid) {
        return Err(usage(format!(
            "{text:?} is not a DNS name: write one such as app.example.com or '*.share.example.com'"
        )));
    }
    Ok(name.to_owned())
}

/// On a host with several proxies, the default is the first one of the cluster.
pub(super) fn proxy_name(host: &Host, args: &ChangeArgs) -> Option<NodeName> {
    let first = FIRST_PROXY.parse().ok();
    let first = first.filter(|name| host.config(name).is_file());
    args.name.clone().or(first)
}

/// Fails if another file has the site. A site that does not exist is no error, so that a removal can be repeated.
fn require_file(proxy: &Proxy, site: &str) -> Result<(), CliError> {
    // A name with a final dot is the same site, but has another file.
    let (name, path) = name_and_path(site);
    let plain = format!("{}{path}", name.trim_end_matches('.'));
    if proxy.file.exists()
        || proxy
            .spec
            .sites
            .iter()
            .all(|it| it.name != plain && it.label != plain)
    {
        return Ok(());
    }
    Err(usage(format!(
        "the site {site} is not from `{PROGRAM} setup site`, or has another spelling or --path there, so nothing was changed: `{PROGRAM} config show` names its file"
    )))
}

/// Returns the principal of a visitor at the ingress that serves sites, with HTTPS if there is one.
fn anonymous_visitor(proxy: &Proxy) -> Option<String> {
    let ingresses = proxy.spec.ingresses.iter();
    let open = ingresses.filter(|it| it.serves_sites() && it.auth == IngressAuth::Open);
    let ingress = open.min_by_key(|it| !it.has_tls())?;
    Some(format!("ingress:{}", ingress.listen))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    setup_site_name,
    ["https://App.example.com/", "*.a.test", "/a/b/"],
    |text: &str| {
        if let Ok(path) = site_path(text) {
            let site = format!("a.test{path}");
            assert!(!file_name(&site, "toml").contains(['/', '\\', ':', '*']));
            assert_eq!(name_and_path(&site), ("a.test", &*path));
        }
        if let Ok(name) = dns_name(text) {
            assert!(!file_name(&name, "toml").contains(['/', '\\', ':', '*']));
            assert_eq!(dns_name(&name).ok(), Some(name));
        }
    }
);
