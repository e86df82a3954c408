//! `mesh setup password`: a file of tokens for one site, and the keys in the site's file that require them.

use std::path::PathBuf;

use aws_lc_rs::digest::{SHA256, digest};
use clap::Args;
use data_encoding::HEXLOWER;
use mesh_config::{ConfigFiles, Resolved, is_same_place};
use mesh_io::message::shell_word;
use mesh_proto::name::NodeName;
use toml_edit::{DocumentMut, Item, Table};

use super::execute::execute;
use super::host::Host;
use super::node::{
    ChangeArgs, Proxy, config_with_shared_files, document, grant, lock, no_node, plan_of_change,
    stage, values_in,
};
use super::plan::{Content, Plan, read, read_if_present};
use super::site::{
    PLACEHOLDER, check_target, dns_name, file_name, name_and_path, proxy_name, site_path,
};
use super::{load, sources};
use crate::operate::checks::{Finding, Health};
use crate::terminal::error::{CliError, failed, usage};
use crate::terminal::program::PROGRAM;

const PASSWORD_BYTES: usize = 16;

/// A token's name is one DNS label of up to 63 characters: the site's prefix, and the person.
const SITE_LABEL_CHARS_MAX: usize = 16;
const SITE_HASH_BYTES: usize = 4;

#[derive(Debug, Args)]
pub(super) struct PasswordArgs {
    /// A site from `mesh setup site`.
    #[arg(value_name = "DNS-NAME")]
    site: String,
    /// The person who gets the password, as the access log names them. --replace makes a new one.
    #[arg(required_unless_present = "public")]
    person: Option<NodeName>,
    /// The --path of that site.
    #[arg(long, value_parser = site_path)]
    path: Option<String>,
    /// With --remove: remove all passwords, and make the site public unless it has --sso.
    #[arg(long, requires = "remove")]
    public: bool,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) fn run(args: &PasswordArgs) -> Result<(), CliError> {
    let site = dns_name(&args.site)? + args.path.as_deref().unwrap_or_default();
    let host = Host::detect(args.change.host.dir.as_deref())?;
    let lock = lock(&host)?;
    let main = config_with_shared_files(&host, proxy_name(&host, &args.change).as_ref())?;
    let main = main.ok_or_else(|| no_node(&host, "proxy"))?;
    let mut plan = plan_of_change(&main, lock);
    let file = host.shared_dir().join(file_name(&site, "toml"));
    if !file.exists() {
        return Err(usage(format!(
            "{} does not exist: correct the name, or create the site with `{PROGRAM} setup site` and its option --password",
            file.display()
        )));
    }
    let mut passwords = Passwords::read(&host, &site)?;
    passwords.has_sso = !values_in(&file)?["site"][0]["auth"]["sso"].is_null();
    let may_replace = args.change.host.replace;
    let is_invalid = || load(&sources(&main), &ConfigFiles::Disk).is_err();
    match args.person.as_ref().filter(|_| !args.public) {
        None => {
            let proxy = Proxy::load(&host, &plan, file, "")?;
            let mut config = document(&proxy.file, &read(&proxy.file)?)?;
            passwords.unprotect(&proxy, &mut config)?;
            let text = config.to_string();
            let staged = stage(&mut plan, &proxy.file, &text)?;
            plan.file(proxy.file, &text, Content::Changed, host.config_owner);
            plan.next = format!("{site} no longer needs a password.\n");
            if passwords.has_sso {
                plan.next += &format!(
                    "It still needs a login, which `{PROGRAM} setup site` removes with --no-sso.\n"
                );
            }
            passwords.plan_removal(&mut plan, &staged);
        }
        Some(person) if args.change.remove => {
            passwords.remove(&mut plan, person);
            passwords.plan_withdrawal(&mut plan, &host, Health::Warning, "other changes wait");
        }
        // The previous password may have leaked.
        Some(person) if may_replace && passwords.has(person) && is_invalid() => {
            passwords.add(&mut plan, person, true)?;
            passwords.plan_withdrawal(
                &mut plan,
                &host,
                Health::Error,
                "the new one does not work yet",
            );
        }
        Some(person) => {
            let proxy = Proxy::load(&host, &plan, file, "")?;
            let mut config = document(&proxy.file, &read(&proxy.file)?)?;
            passwords.add(&mut plan, person, may_replace)?;
            let (agent, target) = passwords.protect(&proxy, &mut config)?;
            let text = config.to_string();
            passwords.plan_file(&mut plan, &host, &proxy, &text)?;
            plan.file(proxy.file, &text, Content::Changed, host.config_owner);
            let principal = passwords.principal(person.as_str());
            plan.checks = check_target(&site, &agent, &target, Some(principal));
        }
    }
    execute(plan, &host, &args.change.host)
}

/// The file of a site's passwords.
pub(super) struct Passwords {
    site: String,
    path: PathBuf,
    text: Option<String>,
    /// Begins the names of the tokens, so that the site's grant applies to no other tokens.
    prefix: String,
    /// Whether people can log in at the site, so that the passwords are for programs.
    pub(super) has_sso: bool,
}

impl Passwords {
    pub(super) fn read(host: &Host, site: &str) -> Result<Self, CliError> {
        let path = host.shared_dir().join(file_name(site, "tokens"));
        let label = site
            .trim_start_matches("*.")
            .split(['.', '/'])
            .next()
            .unwrap_or_default();
        let label = &label[..label.len().min(SITE_LABEL_CHARS_MAX)];
        let hash = digest(&SHA256, site.as_bytes());
        Ok(Self {
            site: site.to_owned(),
            text: read_if_present(&path)?,
            path,
            has_sso: false,
            prefix: format!(
                "{label}-{}-",
                HEXLOWER.encode(&hash.as_ref()[..SITE_HASH_BYTES])
            ),
        })
    }

    pub(super) fn exist(&self) -> bool {
        self.text.is_some()
    }

    pub(super) fn principal(&self, person: &str) -> String {
        format!("token:{}{person}", self.prefix)
    }

    /// Gives the person a password, unless they have one and `is_renewed` is `false`.
    pub(super) fn add(
        &mut self,
        plan: &mut Plan,
        person: &NodeName,
        is_renewed: bool,
    ) -> Result<(), CliError> {
        let (name, site) = (format!("{}{person}", self.prefix), self.arguments());
        if name.parse::<NodeName>().is_err() {
            return Err(usage(format!(
                "the name {person} is too long: choose a shorter one"
            )));
        }
        let (others, has_one) = self.without(person);
        if has_one && !is_renewed {
            plan.next += &format!(
                "{person} already has a password. `{PROGRAM} setup password {site} {person} --replace` makes a new one.\n"
            );
            return Ok(());
        }
        let mut secret = [0; PASSWORD_BYTES];
        aws_lc_rs::rand::fill(&mut secret).map_err(|_| failed("cannot get random bytes"))?;
        let password = HEXLOWER.encode(&secret);
        self.text = Some(format!("{others}{name}:{password}\n"));
        let how = if self.has_sso {
            "whose program sends it as a bearer token, or with any user name"
        } else {
            "who enters it in the browser with any user name"
        };
        plan.secret = format!("\nGive this to {person}, {how}:\npassword: {password}\n");
        Ok(())
    }

    fn remove(&mut self, plan: &mut Plan, person: &NodeName) {
        let ((others, has_one), site) = (self.without(person), &self.site);
        if !has_one {
            let found = format!("{person} has no password for {site}");
            let remedy = format!("check the name in {}", self.path.display());
            return plan
                .warnings
                .push(Finding::warning("password", found, remedy));
        }
        if others.trim().is_empty() && !self.has_sso {
            plan.next += &format!(
                "No one can open {site} now. To make it public, run `{PROGRAM} setup password {} --remove --public`.\n",
                self.arguments()
            );
        }
        self.text = Some(others);
    }

    /// Plans only this file, because a running proxy applies removals from it even while its config is invalid.
    /// `delayed` describes the changes that it does not apply then, and `state` is an error if the command makes one.
    fn plan_withdrawal(&self, plan: &mut Plan, host: &Host, state: Health, delayed: &str) {
        if let Some(text) = &self.text {
            plan.file(
                self.path.clone(),
                text,
                Content::ChangedSecret,
                host.config_owner,
            );
        }
        let finding = Finding::warning(
            "config",
            format!(
                "while the config is invalid, running proxies refuse a removed password, but {delayed}"
            ),
            "correct the errors above; until then, this command cannot check the removal",
        );
        plan.while_invalid = Some(Finding { state, ..finding });
    }

    fn has(&self, person: &NodeName) -> bool {
        self.without(person).1
    }

    /// Returns the lines of the other people, and whether this person has one.
    fn without(&self, person: &NodeName) -> (String, bool) {
        let start = format!("{}{person}:", self.prefix);
        let lines = self.text.iter().flat_map(|text| text.lines());
        let (own, others): (Vec<_>, Vec<_>) =
            lines.partition(|line| line.trim_start().starts_with(&start));
        let others = others.iter().map(|line| format!("{line}\n"));
        (others.collect(), !own.is_empty())
    }

    /// Adds `auth` and the grant to the site's file. Returns the site's agent and target.
    pub(super) fn protect(
        &self,
        proxy: &Proxy,
        config: &mut DocumentMut,
    ) -> Result<(String, String), CliError> {
        let site = self.site_in(proxy, config)?;
        let value = |key| {
            site.get(key)
                .and_then(Item::as_str)
                .unwrap_or_default()
                .to_owned()
        };
        let (agent, target) = (value("agent"), value("target"));
        if site
            .get("auth")
            .is_some_and(|auth| auth.get("tokens_file").is_some())
        {
            return Ok((agent, target));
        }
        site.remove("open");
        let mut auth = site
            .get("auth")
            .and_then(Item::as_inline_table)
            .cloned()
            .unwrap_or_default();
        auth.insert("tokens_file", self.file_name().into());
        auth.fmt();
        site.insert("auth", toml_edit::value(auth));
        let [agents, targets] = [&agent, &target].map(|it| it.replace(PLACEHOLDER, "*"));
        let grant = grant(&self.principal("*"), &[agents], &[targets]);
        *config = document(&proxy.file, &format!("{config}\n{grant}"))?;
        Ok((agent, target))
    }

    fn unprotect(&self, proxy: &Proxy, config: &mut DocumentMut) -> Result<(), CliError> {
        let site = self.site_in(proxy, config)?;
        match site.get_mut("auth").and_then(Item::as_table_like_mut) {
            Some(auth) if auth.contains_key("sso") => {
                auth.remove("tokens_file");
                auth.fmt();
            }
            Some(_) | None => {
                site.remove("auth");
                if proxy.spec.is_partly_public(name_and_path(&self.site).0)
                    && !site.contains_key("ingresses")
                {
                    site.insert("open", toml_edit::value(true));
                }
            }
        }
        let who = self.principal("*");
        let is_own = |grant: &Table| {
            let list = grant.get("who").and_then(Item::as_array);
            list.is_some_and(|list| list.iter().map(|it| it.as_str()).eq([Some(&*who)]))
        };
        if let Some(grants) = config
            .get_mut("grant")
            .and_then(Item::as_array_of_tables_mut)
        {
            grants.retain(|grant| !is_own(grant));
        }
        Ok(())
    }

    /// Returns the table of the site, whose `auth` has at most a login and these passwords.
    fn site_in<'c>(
        &self,
        proxy: &Proxy,
        config: &'c mut DocumentMut,
    ) -> Result<&'c mut Table, CliError> {
        let (file, name) = (proxy.file.display(), name_and_path(&self.site).0);
        let sites = config
            .get_mut("site")
            .and_then(Item::as_array_of_tables_mut);
        let sites = sites.into_iter().flat_map(|sites| sites.iter_mut());
        let mut sites = sites.filter(|site| site.get("name").and_then(Item::as_str) == Some(name));
        let (Some(site), None) = (sites.next(), sites.next()) else {
            return Err(usage(format!(
                "{file} does not have exactly one [[site]] with the name {name}: set auth in that file"
            )));
        };
        let is_own = |auth: &Item| match auth.get("tokens_file") {
            Some(file) => file.as_str() == Some(&self.file_name()),
            None => auth.is_inline_table() && auth.get("sso").is_some(),
        };
        if site.get("auth").is_some_and(|auth| !is_own(auth)) {
            return Err(usage(format!(
                "{name} has an auth of its own, so nothing was changed: make your change in {file}"
            )));
        }
        Ok(site)
    }

    /// Plans the file of the passwords, and checks the config in which the site's file has `site_text`.
    pub(super) fn plan_file(
        &self,
        plan: &mut Plan,
        host: &Host,
        proxy: &Proxy,
        site_text: &str,
    ) -> Result<Resolved, CliError> {
        let text = self.text.as_deref().unwrap_or_default();
        plan.file(
            self.path.clone(),
            text,
            Content::ChangedSecret,
            host.config_owner,
        );
        stage(plan, &proxy.file, site_text)
    }

    /// The file stays if another site of the `staged` config uses it.
    pub(super) fn plan_removal(self, plan: &mut Plan, staged: &Resolved) {
        let is_used = staged
            .files
            .iter()
            .any(|file| is_same_place(file, &self.path));
        if !is_used && !plan.stand_ins.may_hide(&self.file_name()) {
            plan.remove(self.path, Content::ChangedSecret);
        }
    }

    /// Names the site in a suggested command.
    fn arguments(&self) -> String {
        match name_and_path(&self.site) {
            (name, "") => shell_word(name),
            (name, path) => format!("{} --path {path}", shell_word(name)),
        }
    }

    fn file_name(&self) -> String {
        file_name(&self.site, "tokens")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_quote_a_wildcard() {
        let dir = tempfile::tempdir().unwrap();
        let mut passwords = Passwords::read(&Host::in_directory(dir.path()), "*.a.test").unwrap();
        let (mut plan, bob) = (Plan::default(), "bob".parse().unwrap());
        passwords.add(&mut plan, &bob, false).unwrap();
        passwords.add(&mut plan, &bob, false).unwrap();
        passwords.remove(&mut plan, &bob);
        for rest in ["bob --replace", "--remove --public"] {
            let command = format!("password '*.a.test' {rest}`");
            assert!(plan.next.contains(&command), "{}", plan.next);
        }
    }
}
