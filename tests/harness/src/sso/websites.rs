//! Two proxies whose sites need a login, a signer with a client for websites, and the agent `a1`.

use std::fs;

use certs::Kind;

use super::{CLIENT_ID, CONTACT, WEB_CLIENT_ID, WEB_SECRET, WebCertificate, wait_for};
use crate::Result;
use crate::binary::{self, Process};
use crate::processes::{Fleet, SHORT_TIMERS};

/// The domain of the sites. The login host is `login` below it.
pub const WEB_DOMAIN: &str = "example.test";

/// The provider's groups `platform-ops` and `finance` are the groups `ops` and `finance`. Only ingresses, tokens and
/// `user:admin` may dial. Each proxy serves the sites with TLS at its address `http`.
pub struct SsoWebsites {
    /// The signer. It connects to one proxy, so the other one reaches it through its peer.
    pub signer: Option<Process>,
    /// The proxies, the agent and the files.
    pub fleet: Fleet,
    issuer: String,
    port: u16,
}

impl SsoWebsites {
    /// Starts no node. `port` is that of `login_url`. `web.pem` and `web.key` also serve for a provider at `localhost`.
    pub fn new(issuer: &str, port: u16) -> Result<Self> {
        let fleet = Fleet::new(2, 1)?;
        fleet.issue(Kind::User, "admin")?;
        let web = WebCertificate::for_names(&["localhost".into(), format!("*.{WEB_DOMAIN}")])?;
        for (file, text) in [
            ("proxy-1.denied", ""),
            ("proxy-2.denied", ""),
            ("signer.denied", ""),
            ("secret", WEB_SECRET),
            ("web-ca.pem", &web.ca_pem),
            ("web.pem", &web.cert_pem),
            ("web.key", &web.key_pem),
        ] {
            fleet.write(file, text)?;
        }
        Ok(Self {
            signer: None,
            fleet,
            issuer: issuer.to_owned(),
            port,
        })
    }

    /// Starts all nodes. `tables` continues the table `[proxy]`, and has the sites.
    pub fn start(&mut self, tables: &str) -> Result {
        let login = format!(
            "[[site]]\nname = 'login.{WEB_DOMAIN}'\npath = '/.well-known/mesh'\nlogin_url = '{}'\n\
             agent = 'signer'\ntarget = 'service:sso'\nopen = true\n\
             [[grant]]\nwho = ['ingress:*', 'token:*']\nmay = ['dial']\n\
             [[grant]]\nwho = ['user:admin']\nmay = ['admin', 'dial']",
            self.url("login", "")
        );
        for index in 0..2 {
            let (fleet, proxy) = (&self.fleet, &self.fleet.proxies[index]);
            let process = fleet
                .proxy(index)
                .tls(&format!("deny = '{}.denied'", proxy.name))
                .table("quic", SHORT_TIMERS)
                .listen("admin", proxy.admin)
                .ingress("sites", proxy.http)
                .text("tls = { cert = 'web.pem', key = 'web.key' }")
                .text(&login)
                .addresses("proxy", "peers", &fleet.addresses())
                .state_dir()
                .table("proxy", tables)
                .start()?;
            self.fleet.proxies[index].process = Some(process);
        }
        self.fleet.start_agent(1, &[0, 1], 2)?;
        self.start_signer()?;
        self.wait_for_agent("a1")
    }

    /// Starts the signer, and waits until the running proxies reach it.
    pub fn start_signer(&mut self) -> Result {
        self.write_signer("")?;
        let serve = ["certs", "serve", "--dir", ".", "--config", "signer.toml"];
        let signer = Process::start(self.fleet.dir(), &serve)?;
        self.signer
            .insert(signer)
            .wait_for_log("ready: renews certificates")?;
        self.wait_for_agent("signer")
    }

    /// Stops the signer, and waits until it has exited.
    pub fn stop_signer(&mut self) -> Result {
        if let Some(mut signer) = self.signer.take() {
            signer.signal("TERM")?;
            signer.wait()?;
        }
        Ok(())
    }

    /// Replaces the further keys and tables of `[sso]`, and waits until the signer has applied them.
    pub fn configure_signer(&self, keys: &str) -> Result {
        reload(self.signer.as_ref(), &|| self.write_signer(keys))
    }

    /// Replaces the signer's deny list, and waits until the signer has applied it.
    pub fn deny_at_signer(&self, entries: &str) -> Result {
        reload(self.signer.as_ref(), &|| {
            self.fleet.write("signer.denied", entries)
        })
    }

    /// Replaces a text in the configs of the proxies, and waits until they have applied the change.
    pub fn edit_proxies(&self, old: &str, new: &str) -> Result {
        self.fleet.proxies.iter().try_for_each(|proxy| {
            let file = format!("{}.toml", proxy.name);
            let text = fs::read_to_string(self.fleet.dir().join(&file))?;
            reload(proxy.process.as_ref(), &|| {
                self.fleet.write(&file, &text.replace(old, new))
            })
        })
    }

    /// Waits until each running proxy reaches `AGENT` or `AGENT TARGET`.
    pub fn wait_for_agent(&self, name: &str) -> Result {
        for proxy in self.fleet.proxies.iter().filter(|it| it.process.is_some()) {
            let explain = format!("explain {name} --scope node --admin {}", proxy.url());
            let explain = Vec::from_iter(explain.split(' '));
            wait_for(name, || binary::must(self.fleet.dir(), &explain).ok())?;
        }
        Ok(())
    }

    /// Runs `mesh LINE` as `user:admin`, which must exit with `code`. Returns all output.
    pub fn admin(&self, line: &str, code: i32) -> Result<String> {
        let line = format!(
            "{line} --identity admin.pem --proxy {}",
            self.fleet.proxies[0].quic
        );
        let (output, errors) = self.fleet.exits(&Vec::from_iter(line.split(' ')), code)?;
        Ok(output + &errors)
    }

    /// Returns a URL of the host `name` below [`WEB_DOMAIN`].
    #[must_use]
    pub fn url(&self, name: &str, path: &str) -> String {
        format!("https://{name}.{WEB_DOMAIN}:{}{path}", self.port)
    }

    /// The logs of all running nodes.
    #[must_use]
    pub fn logs(&self) -> String {
        let proxies = self.fleet.proxies.iter().flat_map(|it| &it.process);
        let agents = self.fleet.agents.iter().map(|it| &it.process);
        Vec::from_iter(proxies.chain(agents).chain(&self.signer).map(Process::log)).join("\n")
    }

    fn write_signer(&self, keys: &str) -> Result {
        let first = [self.fleet.proxies[0].quic];
        let usual = format!(
            "issuer = '{}'\nca = 'web-ca.pem'\ndomain = 'example.com'\ncontact = '{CONTACT}'\n\
             client_id = '{CLIENT_ID}'\nweb_client_id = '{WEB_CLIENT_ID}'\nweb_client_secret_file = 'secret'",
            self.issuer
        );
        self.fleet
            .node(Kind::Agent, "signer")
            .tls("deny = 'signer.denied'")
            .addresses("agent", "proxies", &first)
            .table("agent", "connection_count = 1")
            .addresses("sso", "proxies", &first)
            .table("sso", &usual)
            .text(keys)
            .text("[[sso.group]]\nname = 'ops'\nclaims = { groups = 'platform-ops' }")
            .text("[[sso.group]]\nname = 'finance'\nclaims = { groups = 'finance' }")
            .write()
            .map(drop)
    }
}

/// Changes the files of a node. If it runs, waits until it has reloaded them.
fn reload(node: Option<&Process>, change: &dyn Fn() -> Result) -> Result {
    match node {
        Some(node) => node.reloads_after(change),
        None => change(),
    }
}
