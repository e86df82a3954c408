//! Sites with `auth.sso`. The cases of a module share one fleet, and a visitor's requests alternate between its proxies.

mod access;
mod clients;
mod endings;
mod logins;
mod requests;
mod tickets;
mod visitor;

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{anyhow, ensure};
use mesh_harness::services::Service;
use mesh_harness::sso::{Provider, SsoWebsites, WEB_DOMAIN, wait, wait_for};
use mesh_harness::{Result, web};
use serde_json::json;

use self::visitor::Visitor;

/// The port of a balancer. Nothing listens there, because visitors connect to the proxies.
const PORT: u16 = 8443;

const FOR_OPS: &str = "auth.sso = ['group:ops']";
const TOKEN: &str = "the-token-of-ci-0123456789";

const BROWSER_COOKIE: &str = "__Host-mesh-browser";
const TICKET_COOKIE: &str = "__Host-mesh-ticket";
const FRESH_COOKIE: &str = "__Host-mesh-fresh";

/// The name, and the further lines of a site that leads to [`Company::application`].
type SiteLines<'a> = (&'a str, &'a str);

/// A fleet with its provider and an application that returns each request.
struct Company {
    sites: SsoWebsites,
    provider: Provider,
    application: Service,
}

impl Company {
    /// `tables` continues the table `[proxy]`.
    fn start(tables: &str, sites: &[SiteLines<'_>]) -> Result<Self> {
        let (provider, application) = (Provider::start()?, wait(Box::pin(web::start()))?);
        let sites = sites
            .iter()
            .map(|(name, more)| site(name, application.addr, more));
        let tables = format!("{tables}\n{}", String::from_iter(sites));
        let mut sites = SsoWebsites::new(&provider.issuer(), PORT)?;
        sites.fleet.write("tokens", &format!("ci:{TOKEN}\n"))?;
        sites.start(&tables)?;
        Ok(Self {
            sites,
            provider,
            application,
        })
    }

    /// Runs each case, also after a failure, with the provider's usual person, who is in `ops`. Then looks for secrets in the logs.
    fn run(&self, cases: &[fn(&Self) -> Result]) -> Result {
        let mut failures = String::new();
        for (index, case) in cases.iter().enumerate() {
            self.provider.reset();
            let result = catch_unwind(AssertUnwindSafe(|| case(self)));
            if let Err(error) = result.unwrap_or_else(|_| Err(anyhow!("it has panicked"))) {
                failures += &format!("\ncase {index}: {error:#}");
            }
        }
        ensure!(failures.is_empty(), "{}{failures}", self.sites.logs());
        self.logs_lack(&self.provider.secrets())
    }

    fn url(&self, name: &str, path: &str) -> String {
        self.sites.url(name, path)
    }

    /// Returns a browser without cookies.
    fn visitor(&self) -> Visitor {
        Visitor::new([0, 1].map(|it| self.sites.fleet.proxies[it].http))
    }

    /// Returns a browser that has reached the application at this host.
    fn logged_in(&self, name: &str) -> Result<Visitor> {
        let mut visitor = self.visitor();
        visitor.open(&self.url(name, "/"))?.echoed();
        Ok(visitor)
    }

    /// Chooses the person of the next logins, with the provider's names of groups.
    fn set_person(&self, name: &str, groups: &[&str]) {
        let claims = json!({"sub": name, "email": format!("{name}@example.com"), "groups": groups});
        self.provider.set(|it| it.change_person(&claims));
    }

    /// Returns the number of visits to the provider.
    fn logins(&self) -> usize {
        self.provider.requests("/authorize")
    }

    /// Waits for a line of a log that contains `text`.
    fn log_line(&self, text: &str) -> Result<String> {
        wait_for(text, || {
            self.sites
                .logs()
                .lines()
                .find(|it| it.contains(text))
                .map(str::to_owned)
        })
    }

    fn logs_lack(&self, secrets: &[String]) -> Result {
        let logs = self.sites.logs();
        for secret in secrets {
            // A log may shorten a long value.
            let start = secret.get(..48).unwrap_or(secret);
            let leak = logs.lines().find(|line| line.contains(start));
            ensure!(leak.is_none(), "{start} is in {leak:?}");
        }
        Ok(())
    }
}

fn host(name: &str) -> String {
    format!("{name}.{WEB_DOMAIN}")
}

fn site(name: &str, target: SocketAddr, more: &str) -> String {
    let name = if name == "*" {
        name.to_owned()
    } else {
        host(name)
    };
    format!("[[site]]\nname = '{name}'\nagent = 'a1'\ntarget = '{target}'\n{more}\n")
}
