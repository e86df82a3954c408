//! The signer's part: its config, the files that this names, and the check of the provider.

use std::path::Path;

use certs::sso::AuthorityPin;
use mesh_config::setup_layout::may_exist;
use mesh_config::{Role, Sources};
use mesh_proto::name::Cluster;
use serde_json::Value;

use super::later_keys::LaterKeys;
use super::{SsoArgs, dropped, provider, ssh, web};
use crate::install::certs::serve::SSO_FILE;
use crate::install::setup::checksum;
use crate::install::setup::host::Host;
use crate::install::setup::node::values_in;
use crate::install::setup::plan::{Content, Plan, read};
use crate::install::setup::signer::Signer;
use crate::install::setup::templates::quoted;
use crate::process::sources::variables;
use crate::terminal::error::CliError;
use crate::terminal::input::read_input;

const SECRET_FILE: &str = "sso-client-secret";
const PROVIDER_CA_FILE: &str = "sso-provider-ca.pem";

const HEADER: &str =
    "# The signer applies changes of this file at once. Append further groups and workloads.\n";

/// The values of `[sso]` that a run takes from the installed file, unless it has their options.
struct KeptValues<'a> {
    client_secret_file: Option<&'a str>,
    ssh_ca_file: Option<&'a str>,
    web_lines: String,
}

impl Signer {
    pub(super) fn pin(&self) -> AuthorityPin {
        certs::sso::pin(&self.issuer.authority)
    }

    /// Adds the files to the plan, and checks them and the provider.
    pub(super) fn prepare(
        &self,
        plan: &mut Plan,
        args: &SsoArgs,
        host: &Host,
        proxies: &[String],
    ) -> Result<(), CliError> {
        let (dir, owner) = (&host.signer_dir, host.signer_owner);
        for (name, source) in [
            (SECRET_FILE, &args.client_secret_file),
            (PROVIDER_CA_FILE, &args.provider_ca),
        ] {
            if let Some(source) = source {
                plan.file(
                    dir.join(name),
                    &read_input(source)?.1,
                    Content::Opaque,
                    owner,
                );
            }
        }
        let (unit, config) = (host.signer_unit(), dir.join(SSO_FILE));
        // The pin and the redirect address are those of this CA.
        plan.notices.extend(self.issuer.mismatch.clone());
        let old = &values_in(&config)?["sso"];
        let kept = KeptValues {
            client_secret_file: client_secret_file(plan, args, host, old),
            ssh_ca_file: ssh::prepare(plan, args, host, old)?,
            web_lines: args.web.signer_lines(plan, host, &args.issuer)?,
        };
        // Nothing is appended to an unedited file, so further lines are rules that this run no longer wants.
        let is_rewritten =
            args.host.replace && read(&config).is_ok_and(|text| checksum::is_unedited(&text));
        let content = if is_rewritten {
            Content::Config
        } else {
            Content::Beginning
        };
        let later_keys = LaterKeys {
            table: "sso",
            keys: &[&[ssh::KEY][..], &web::SIGNER_KEYS].concat(),
            may_replace: args.host.replace,
        };
        // Other comments at the top are no reason to refuse a file.
        let header = leading_comments(&config).filter(|_| !is_rewritten);
        let header = header.as_deref().unwrap_or(HEADER);
        let plan_config = |plan: &mut Plan, scopes: &[String]| {
            let text = format!("{header}{}", self.config(args, proxies, scopes, &kept));
            let (text, content) = later_keys.merged(&config, text, content);
            plan.file(config.clone(), &text, content, owner);
            text
        };
        // With the planned files, because the installed config may name a key that was deleted after a theft.
        let installed = plan.trial(&sources(host), None).ok();
        let mut text = plan_config(plan, &args.scope);
        // This covers appended rules. A running signer ignores an invalid one, but would not survive its restart.
        let loaded = plan.trial(&sources(host), None)?;
        if let Some(scope) = provider::check(plan, args, installed.as_ref(), &loaded)? {
            plan.withdraw(&config);
            text = plan_config(plan, &[scope.to_owned()]);
            plan.trial(&sources(host), None)?;
        }
        if is_rewritten {
            let new: Value = toml::from_str(&text).unwrap_or_default();
            let cluster = self.issuer.authority.cluster();
            plan.notices
                .extend(dropped::at_signer(args, cluster, old, &new["sso"]));
        }

        if host.unit_has_option(&unit, "--config") {
            plan.notices.push(format!(
                "{} has a config of its own: name {} in the key include of that file, or no user can log in",
                unit.name,
                config.display()
            ));
        }
        if host.uses_systemd() && loaded.settings.transport().http_proxy.is_some() {
            plan.notices.push(format!(
                "{} does not inherit the HTTP proxy of this shell: if it needs one to reach the provider, append \
                 quic.http_proxy to {}",
                unit.name,
                config.display()
            ));
        }
        plan.units.push(unit);
        if !host.uses_systemd() {
            plan.next += "If the signer is running, restart it.\n";
        }
        let pin = self.pin();
        plan.next += &format!(
            "Register this redirect address at the provider:\n  {}\n\
             Jobs, and people who do not rely on the site's certificate, pin the CA:\n  --ca {pin}\n",
            loaded.settings.0.keys.sso.redirect.address(&pin)
        );
        Ok(())
    }

    fn config(
        &self,
        args: &SsoArgs,
        proxies: &[String],
        further_scopes: &[String],
        kept: &KeptValues<'_>,
    ) -> String {
        let text = |value: Option<&str>| value.map(quoted);
        let flag = |is_set: bool| is_set.then(|| "true".to_owned());
        let list = |items: Vec<&str>| toml::Value::from(items).to_string();
        // Other claims than addresses have no domain.
        let has_addresses = args.name_claim.as_deref().is_none_or(|it| it == "email");
        let default_domain = has_addresses.then(|| self.issuer.authority.cluster());
        let domain = args.domain.as_ref().or(default_domain);
        let other_domains = args.other_domain.iter().map(Cluster::as_str);
        let scopes = ["email", "profile"]
            .into_iter()
            .chain(further_scopes.iter().map(String::as_str));
        let keys = [
            ("issuer", text(Some(&args.issuer))),
            ("client_id", text(Some(&args.client_id))),
            ("client_secret_file", text(kept.client_secret_file)),
            (
                "ca",
                text(args.provider_ca.as_ref().map(|_| PROVIDER_CA_FILE)),
            ),
            ("domain", text(domain.map(Cluster::as_str))),
            (
                "other_domains",
                (!args.other_domain.is_empty()).then(|| list(other_domains.collect())),
            ),
            (
                "proxies",
                Some(list(proxies.iter().map(String::as_str).collect())),
            ),
            (
                "scopes",
                (!further_scopes.is_empty()).then(|| list(scopes.collect())),
            ),
            ("name_claim", text(args.name_claim.as_deref())),
            ("trust_email", flag(args.trust_email)),
            ("redirect", args.redirect.map(|it| quoted(&it.to_string()))),
            ("device", flag(args.device)),
            ("contact", text(args.contact.as_deref())),
            (ssh::KEY, text(kept.ssh_ca_file)),
        ];
        let mut config = "[sso]\n".to_owned();
        for (key, value) in keys {
            config.extend(value.map(|value| format!("{key} = {value}\n")));
        }
        config += &kept.web_lines;
        for group in &args.group {
            config += &format!(
                "\n[[sso.group]]\nname = \"{}\"\nclaims = {{ {} = {} }}\n",
                group.name,
                quoted(&group.claim),
                quoted(&group.value)
            );
        }
        config
    }
}

/// Returns the comments with which an installed file begins, without its checksum.
fn leading_comments(path: &Path) -> Option<String> {
    let text = read(path).ok()?;
    let lines = checksum::strip(&text).split_inclusive('\n');
    let comments: String = lines.take_while(|line| line.starts_with('#')).collect();
    comments.ends_with('\n').then_some(comments)
}

/// A client keeps its secret, because the operator has deleted their own file after the first run.
fn client_secret_file<'a>(
    plan: &mut Plan,
    args: &SsoArgs,
    host: &Host,
    old: &'a Value,
) -> Option<&'a str> {
    if args.client_secret_file.is_some() {
        return Some(SECRET_FILE);
    }
    let is_same_client = old["issuer"] == args.issuer && old["client_id"] == args.client_id;
    let file = old["client_secret_file"].as_str()?;
    let path = host.signer_dir.join(file);
    if !is_same_client || !may_exist(&path) {
        return None;
    }
    plan.next += &format!(
        "The client keeps its secret. If it no longer has one, delete {} and add --replace.\n",
        path.display()
    );
    Some(file)
}

/// The signer's sources. Of the environment, only the HTTP proxy counts.
fn sources(host: &Host) -> Sources {
    let [join, _] = host.signer_files();
    let mut env = variables();
    env.retain(|(name, _)| {
        name.to_ascii_lowercase().ends_with("_proxy") && !name.starts_with("MESH")
    });
    Sources {
        role: Some(Role::Agent),
        join: Some(join),
        file: Some(host.signer_dir.join(SSO_FILE)),
        env,
        ..Sources::default()
    }
}
