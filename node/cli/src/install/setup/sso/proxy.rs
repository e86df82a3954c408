//! The proxy's part: the site that leads to the signer.

use mesh_api::sso::{PATH, SERVICE};
use mesh_config::{DEFAULT_SIGNER, LoginUrl, Warning};
use mesh_proto::name::NodeName;

use super::later_keys::LaterKeys;
use super::{SitePort, SsoArgs, access, dropped};
use crate::install::setup::host::Host;
use crate::install::setup::node::{Proxy, config_with_shared_files, plan_of_change, values_in};
use crate::install::setup::plan::{Content, Plan};
use crate::install::setup::sources;
use crate::install::setup::templates::quoted;
use crate::install::setup::verify::Check;
use crate::terminal::error::{CliError, usage};
use crate::terminal::program::{self, PROGRAM};

const SITE_FILE: &str = "sso.toml";

/// The most logins that one proxy forwards at a time. They share the signer's connection with renewals.
const REQUESTS_MAX: u32 = 512;

impl Proxy {
    /// Like [`Self::find`]. A config with `auth.sso` is invalid without a `login_url`, so it gets a placeholder.
    pub(super) fn without_login_site(
        host: &Host,
        name: Option<&NodeName>,
    ) -> Result<Option<Self>, CliError> {
        let placeholder = format!(
            "[[site]]\nname = \"login.invalid\"\npath = \"{PATH}\"\nagent = \"{DEFAULT_SIGNER}\"\n\
             target = \"service:{SERVICE}\"\nopen = true\nlogin_url = \"https://login.invalid\"\n"
        );
        let Some(config) = config_with_shared_files(host, name)? else {
            return Ok(None);
        };
        let plan = plan_of_change(&config, None);
        let load_with = |text| Self::load(host, &plan, host.shared_dir().join(SITE_FILE), text);
        load_with("").or_else(|_| load_with(&placeholder)).map(Some)
    }

    /// Checks the config with the new file, and adds it to the plan.
    pub(super) fn prepare(
        &self,
        plan: &mut Plan,
        args: &SsoArgs,
        host: &Host,
        site: &str,
    ) -> Result<SitePort, CliError> {
        let port = self.site_port(&mut plan.notices)?;
        let login_url = args.web.login_url(plan, self, site)?;
        let port = login_url
            .as_ref()
            .map_or(port, |url| SitePort::Https(url.port));
        let site_text = self.site_text(site, login_url.as_ref());
        let keys = LaterKeys {
            table: "site",
            keys: &["login_url"],
            may_replace: args.host.replace,
        };
        let (site_text, content) = keys.merged(&self.file, site_text, Content::Config);
        let old = values_in(&self.file)?;
        plan.notices.extend(dropped::at_proxy(
            args,
            old["site"][0]["name"].as_str(),
            site,
        ));
        let site_file = host.shared_dir().join(SITE_FILE);
        access::explain_groups(plan, &self.spec, args)?;
        plan.file(site_file.clone(), &site_text, content, host.config_owner);
        plan.config.clone_from(&self.config);
        let staged = plan.trial(&sources(&self.config), None).map_err(|error| {
            usage(format!(
                "{error}\nif another site has the name {site}, choose a different one with --site"
            ))
        })?;
        plan.staged = Some(staged.settings);
        let is_own = |warning: &Warning| warning.is_in(&site_file);
        let warnings = staged.warnings.into_iter().filter(is_own);
        plan.notices
            .extend(warnings.map(|warning| warning.text.to_lines(program::invocation())));
        plan.notices.extend(self.hidden_site(site));
        plan.notices.extend(access::matching_patterns(&self.spec));

        // A signer that the user must restart cannot be checked yet.
        if !host.uses_systemd() {
            return Ok(port);
        }
        let visitor = self
            .ingresses()
            .map(|it| format!("ingress:{}", it.listen))
            .next();
        let target = format!("service:{SERVICE}");
        plan.checks
            .push(Check::dial(self.signer(), Some(&target), visitor));
        Ok(port)
    }

    fn site_port(&self, warnings: &mut Vec<String>) -> Result<SitePort, CliError> {
        let remedy = format!(
            "repeat `{PROGRAM} setup cluster` with --email, which opens ports 80 and 443, or add an \
                              [[ingress]] with kind = \"sites\" and tls to the shared files"
        );
        let secure = self.ingresses().filter(|it| it.has_tls());
        if let Some(port) = secure
            .map(|it| it.listen.port())
            .min_by_key(|port| *port != 443)
        {
            return Ok(SitePort::Https(port));
        }
        let plain = self.ingresses().next().ok_or_else(|| {
            usage(format!(
                "people log in at an HTTPS site, but the proxy has no ingress for sites: {remedy}"
            ))
        })?;
        warnings.push(format!(
            "no ingress for sites has HTTPS, so each user needs the pin of the CA unless a load balancer terminates \
             TLS: {remedy}"
        ));
        Ok(SitePort::Http(plain.listen.port()))
    }

    fn signer(&self) -> &str {
        let signer = self.spec.renewal.signer.as_ref();
        signer.map_or(DEFAULT_SIGNER, NodeName::as_str)
    }

    fn site_text(&self, site: &str, login_url: Option<&LoginUrl>) -> String {
        let signer = self.signer();
        let mut text =
            "# `mesh login` reaches the signer through this site.\n[[site]]\n".to_owned();
        text += &format!(
            "name = {}\npath = \"{PATH}\"\nagent = \"{signer}\"\ntarget = \"service:{SERVICE}\"\n\
             open = true  # the signer authenticates people\n\
             requests_max = {REQUESTS_MAX}  # so that a flood of logins delays no renewal\n",
            quoted(site)
        );
        text.extend(
            login_url
                .map(|url| format!("login_url = \"{url}\"  # where visitors of websites log in\n")),
        );
        text + &self.ingress_grant(signer, &format!("service:{SERVICE}"))
    }

    /// An exact name takes all paths away from a wildcard.
    fn hidden_site(&self, site: &str) -> Option<String> {
        let other = &self.spec.sites.lookup(site)?.sites().next()?.name;
        (other != site).then(|| {
            format!(
                "the site {other} no longer receives the requests for {site}: if it needs them, give it a second \
                 entry with that name"
            )
        })
    }
}
