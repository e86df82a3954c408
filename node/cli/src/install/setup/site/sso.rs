//! The people who may log in at a site. A run without these options keeps them, so that it never opens the site.

use clap::Args;
use mesh_config::SsoEntry;
use mesh_link::observe::problems::listed;

use crate::install::certs::serve::SSO_FILE;
use crate::install::setup::host::Host;
use crate::install::setup::node::{Proxy, values_in};
use crate::install::setup::plan::Plan;
use crate::operate::checks::Finding;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::PROGRAM;

#[derive(Debug, Args)]
pub(super) struct LoginArgs {
    /// Admit only these people, who log in with their company account: group:NAME, user:sso-NAME, or 'user:*' for all
    /// who can log in; may be repeated. Later runs keep the list unless they give another one.
    #[arg(
        long,
        value_name = "WHO",
        value_delimiter = ',',
        conflicts_with = "remove"
    )]
    sso: Vec<SsoEntry>,
    /// Confirm that every name below the site's `*.` leads to the proxies. A wildcard without `{}` needs this.
    #[arg(long, requires = "sso")]
    sso_owns_wildcard: bool,
    /// With --replace: remove the login. The site becomes public unless it has passwords.
    #[arg(long, conflicts_with = "sso", requires = "replace")]
    no_sso: bool,
}

/// The login of a site.
pub(super) struct SiteLogin {
    people: Vec<String>,
    owns_wildcard: bool,
    /// The port to which visitors return.
    pub(super) port: u16,
}

impl LoginArgs {
    /// `is_plain_wildcard` is true for a wildcard without `{}`.
    pub(super) fn resolve(
        &self,
        plan: &mut Plan,
        host: &Host,
        proxy: &Proxy,
        is_plain_wildcard: bool,
    ) -> Result<Option<SiteLogin>, CliError> {
        let old = &values_in(&proxy.file)?["site"][0]["auth"];
        let people = match (&self.sso[..], old["sso"].as_array()) {
            _ if self.no_sso => return Ok(None),
            ([], None) => return Ok(None),
            ([], Some(kept)) => {
                Vec::from_iter(kept.iter().filter_map(|it| it.as_str().map(str::to_owned)))
            }
            (given, _) => Vec::from_iter(given.iter().map(ToString::to_string)),
        };
        let Some(url) = proxy.spec.sites.iter().find_map(|it| it.login_url.as_ref()) else {
            return Err(usage(format!(
                "websites need a client of their own at the provider, so nothing was changed: register one, and run \
                 `{PROGRAM} setup sso` with --web-client-id and --web-client-secret-file on the hosts of the signer and of this proxy"
            )));
        };
        let owns_wildcard = self.sso_owns_wildcard || old["sso_owns_wildcard"] == true;
        if is_plain_wildcard && !owns_wildcard {
            return Err(usage(
                "another server with a name below this wildcard could receive the logins of visitors: if all these \
                 names lead to the proxies, confirm that with --sso and --sso-owns-wildcard",
            ));
        }
        plan.warnings.extend(self.unknown_groups(host));
        Ok(Some(SiteLogin {
            people,
            owns_wildcard,
            port: url.port,
        }))
    }

    /// Finds a mistyped group, or the provider's name for it, if this host has the signer's rules.
    fn unknown_groups(&self, host: &Host) -> Option<Finding> {
        let file = host.signer_dir.join(SSO_FILE);
        let config = values_in(&file).ok()?;
        let rules = config["sso"]["group"].as_array()?;
        let unknown = self.sso.iter().filter(|entry| {
            matches!(entry, SsoEntry::Group(group) if rules.iter().all(|rule| rule["name"] != group.as_str()))
        });
        let found = format!(
            "{} has no rule for {}",
            file.display(),
            listed(&Vec::from_iter(unknown))?
        );
        Some(Finding::warning(
            "sso",
            found,
            "add an [[sso.group]] there, or correct --sso with --replace",
        ))
    }
}

impl SiteLogin {
    /// The line of the site.
    pub(super) fn auth(&self) -> String {
        let wildcard = if self.owns_wildcard {
            ", sso_owns_wildcard = true"
        } else {
            ""
        };
        format!(
            "auth = {{ sso = {}{wildcard} }}\n",
            toml::Value::from(self.people.clone())
        )
    }

    pub(super) fn people(&self) -> String {
        self.people.join(" or ")
    }
}
