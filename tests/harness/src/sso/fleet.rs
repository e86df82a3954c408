//! A proxy with the site of single sign-on, a signer with `[sso]`, and the agent `a1`.

use std::fs;
use std::net::SocketAddr;
use std::process::ChildStdin;

use certs::{Authority, BACKDATED_SECS, Csr, Identity, KeyKind, Kind, Validity};
use node::config::join::JoinFile;

use super::certificate::WebCertificate;
use super::laptop::{Laptop, Outcome};
use super::provider::{CLIENT_ID, Provider};
use super::{LOCAL_CLUSTER, wait};
use crate::Result;
use crate::binary::{self, Process};
use crate::pki::Pki;
use crate::ports::free_port;
use crate::processes::{Agent, CLUSTER, Fleet};
use crate::services::Service;

/// The value of `sso.contact`.
pub const CONTACT: &str = "it@example.com";

/// A running fleet. The provider's group `platform-ops` is the group `ops`, which may dial [`Self::granted`].
/// `group:unlimited` may dial every target, and `user:alice` may do everything.
pub struct SsoFleet {
    /// The signer.
    pub signer: Process,
    /// The proxy, the agent and the files.
    pub fleet: Fleet,
    /// The provider, which knows the redirect address.
    pub provider: Provider,
    /// The ingress that serves the site with TLS.
    pub https: SocketAddr,
    /// The value of `sso.redirect`. Only one login at a time can listen there.
    pub redirect: SocketAddr,
    /// The certificate of [`Self::https`].
    pub web: WebCertificate,
    granted: Service,
    ungranted: Service,
}

impl SsoFleet {
    /// Starts a fleet. `keys` adds or replaces keys of `[sso]`, and may begin other tables of the signer.
    pub fn start(keys: &str) -> Result<Self> {
        Self::start_with(CLUSTER, Provider::start()?, keys)
    }

    /// Starts a fleet with the default keys, and a laptop that has logged in.
    pub fn with_login() -> Result<(Self, Laptop)> {
        let sso = Self::start("")?;
        let laptop = Laptop::new()?;
        sso.login(&laptop)?.expect(0, "groups: ops")?;
        Ok((sso, laptop))
    }

    /// As [`Self::start`], with this cluster and provider. The provider's authority is in `provider.pem`.
    pub fn start_with(cluster: &str, provider: Provider, keys: &str) -> Result<Self> {
        let mut fleet = Fleet::of(Pki::new(cluster)?)?.with_nodes(1, 1)?;
        let (https, redirect, web) = (free_port()?, free_port()?, WebCertificate::new()?);
        let echo = || wait(Box::pin(Service::echo()));
        let (granted, ungranted) = (echo()?, echo()?);
        for (file, text) in [
            ("denied", ""),
            ("signer-denied", ""),
            ("web.pem", web.cert_pem.as_str()),
            ("web.key", web.key_pem.as_str()),
            ("provider.pem", provider.ca_pem()),
        ] {
            fleet.write(file, text)?;
        }
        fleet.proxies[0].process = Some(start_proxy(&fleet, https, granted.addr)?);
        write_signer(&fleet, &provider, redirect, keys)?;
        let serve = ["certs", "serve", "--dir", ".", "--config", "signer.toml"];
        let mut signer = Process::start(fleet.dir(), &serve)?;
        let admin = free_port()?;
        let process = fleet
            .agent("a1", &fleet.addresses())
            .table("agent", "allow = ['127.0.0.1:*']")
            .listen("admin", admin)
            .connect()?;
        fleet.agents.push(Agent { admin, process });
        signer.wait_for_log("ready: renews certificates")?;
        let proxy = fleet.proxies[0].running()?;
        proxy.wait_for_logs("agent connected", 2)?;
        let sso = Self {
            signer,
            fleet,
            provider,
            https,
            redirect,
            web,
            granted,
            ungranted,
        };
        sso.provider.register(&sso.redirect_address());
        Ok(sso)
    }

    /// Replaces the `keys` of [`Self::start`], and waits until the signer has applied the change.
    pub fn configure(&mut self, keys: &str) -> Result {
        self.signer
            .reloads_after(|| write_signer(&self.fleet, &self.provider, self.redirect, keys))
    }

    /// Replaces the laptop's login with one of `name` that has this many seconds left, and returns its end.
    pub fn replace_login(&self, laptop: &Laptop, name: &str, left_secs: i64) -> Result<i64> {
        let authority = Authority::load(self.fleet.dir())?;
        let identity = Identity {
            cluster: CLUSTER.parse()?,
            kind: Kind::User,
            name: name.parse()?,
        };
        let key = Csr::generate(identity, &[], &[], KeyKind::default())?;
        let start = Validity::days(1)?.not_before();
        let end = start + BACKDATED_SECS + left_secs;
        let (groups, validity) = (vec!["ops".parse()?], Validity::between(start, end)?);
        let signed = certs::sso::sign(&authority, key.csr_pem(), name.parse()?, groups, &validity)?;
        let proxies = vec![self.fleet.proxies[0].quic.to_string()];
        let (ca, key) = (authority.ca_pem().to_owned(), key.key_pem().to_owned());
        let text = JoinFile::new(proxies, ca, signed.cert_pem, key).to_text("")?;
        laptop.write("next.join", &text)?;
        let login = laptop
            .home()
            .join(format!(".config/mesh/logins/{CLUSTER}.join"));
        fs::rename(laptop.home().join("next.join"), login)?;
        Ok(end)
    }

    /// The URL of the ingress without TLS.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.fleet.proxies[0].http)
    }

    /// The value of `--ca`.
    #[must_use]
    pub fn pin(&self) -> String {
        certs::sso::pin(self.fleet.pki.authority()).to_string()
    }

    /// The arguments of a first login.
    #[must_use]
    pub fn login_line(&self) -> String {
        format!("login {} --ca {}", self.url(), self.pin())
    }

    /// Logs in with the browser.
    pub fn login(&self, laptop: &Laptop) -> Result<Outcome> {
        laptop.login(&self.login_line())
    }

    /// Starts `mesh forward --stdio` to [`Self::granted`] on the laptop.
    pub fn start_stdio(&self, laptop: &Laptop) -> Result<(Process, ChildStdin)> {
        let line = format!("forward --stdio {}", self.granted());
        Process::spawn_with_input(laptop.command(&line)?)
    }

    /// The address that is registered at the provider.
    #[must_use]
    pub fn redirect_address(&self) -> String {
        let path = certs::sso::pin(self.fleet.pki.authority()).redirect_path();
        format!("http://{}{path}", self.redirect)
    }

    /// `AGENT/TARGET` of an echo service that `group:ops` may dial.
    #[must_use]
    pub fn granted(&self) -> String {
        format!("a1/{}", self.granted.addr)
    }

    /// `AGENT/TARGET` of an echo service that only `user:alice` may dial.
    #[must_use]
    pub fn ungranted(&self) -> String {
        format!("a1/{}", self.ungranted.addr)
    }

    /// Returns the join file of an ordinary user.
    pub fn join_file(&self, user: &str) -> Result<String> {
        let proxy = self.fleet.proxies[0].quic;
        let line = format!("certs bundle user {user} --dir . --proxy {proxy}");
        binary::must(self.fleet.dir(), &Vec::from_iter(line.split(' ')))
    }

    /// The logs of all nodes.
    #[must_use]
    pub fn logs(&self) -> String {
        let others = [&self.fleet.agents[0].process, &self.signer];
        let nodes = self.fleet.proxies[0].process.iter().chain(others);
        Vec::from_iter(nodes.map(Process::log)).join("\n")
    }
}

fn start_proxy(fleet: &Fleet, https: SocketAddr, granted: SocketAddr) -> Result<Process> {
    // On loopback, `*` covers only the names of loopback. Without `requests_max`, the signer's own limits apply.
    let site = "path = '/.well-known/mesh'\nagent = 'signer'\ntarget = 'service:sso'\nopen = true";
    let access = format!(
        "[[site]]\nname = '*'\n{site}\n[[site]]\nname = '{LOCAL_CLUSTER}'\n{site}\n\
         [[grant]]\nwho = ['ingress:*']\nmay = ['dial']\nagents = ['signer']\ntargets = ['service:sso']\n\
         [[grant]]\nwho = ['group:ops']\nmay = ['dial']\nagents = ['a1']\ntargets = ['{granted}']\n\
         [[grant]]\nwho = ['group:unlimited']\nmay = ['dial']\n\
         [[grant]]\nwho = ['user:alice']\nmay = ['admin', 'dial']"
    );
    fleet
        .proxy(0)
        .tls("deny = 'denied'")
        .state_dir()
        .listen("admin", fleet.proxies[0].admin)
        .ingress("sites", fleet.proxies[0].http)
        .ingress("sites", https)
        .text("tls = { cert = 'web.pem', key = 'web.key' }")
        .text(&access)
        .start()
}

fn write_signer(fleet: &Fleet, provider: &Provider, redirect: SocketAddr, keys: &str) -> Result {
    let usual = [
        format!("issuer = '{}'", provider.issuer()),
        format!("client_id = '{CLIENT_ID}'"),
        "domain = 'example.com'".to_owned(),
        format!("proxies = ['{}']", fleet.proxies[0].quic),
        format!("redirect = '{redirect}'"),
        format!("contact = '{CONTACT}'"),
    ];
    let is_replaced = |usual: &str| {
        let lines = keys.lines().map(str::trim);
        let mut own = lines.take_while(|line| !line.starts_with('['));
        own.any(|line| line.split(' ').next() == usual.split(' ').next())
    };
    let kept = Vec::from_iter(usual.into_iter().filter(|line| !is_replaced(line)));
    fleet
        .node(Kind::Agent, "signer")
        .tls("deny = 'signer-denied'")
        .addresses("agent", "proxies", &fleet.addresses())
        .table("sso", &kept.join("\n"))
        .text(keys)
        .text("[[sso.group]]\nname = 'ops'\nclaims = { groups = 'platform-ops' }")
        .write()
        .map(drop)
}
