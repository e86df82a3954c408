//! Chromium logs in at npm's `oidc-provider` and uses Jupyter, through HAProxy and two proxies.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use mesh_harness::browser::Browser;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command};
use mesh_harness::sso::{CONTACT, SsoWebsites, WEB_DOMAIN};
use mesh_harness::{Result, probe, web};
use serde_json::json;
use tokio::sync::Mutex;

use super::browsers::start_jupyter;

const NOTEBOOK: &str = "/notebooks/Untitled.ipynb";

/// A small file of Jupyter, for tabs that need none of its scripts.
const STYLES: &str = "/custom/custom.css";

const API_STATUS: &str =
    "fetch('/api/status', {cache: 'no-store'}).then(response => response.status)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_person_uses_jupyter_behind_a_balancer() -> Result {
    let [front, provider, jupyter] = [free_port()?, free_port()?, free_port()?];
    let issuer = format!("https://localhost:{}", provider.port());
    let (mut sites, home, wiki) = (
        SsoWebsites::new(&issuer, front.port())?,
        tempfile::tempdir()?,
        web::start().await?,
    );
    let _provider = start_provider(&sites, &issuer, provider)?;
    let _jupyter = start_jupyter(jupyter, home.path(), &["--NotebookApp.token="])?;
    let tables =
        [("notes", jupyter), ("wiki", wiki.addr), ("docs", wiki.addr)].map(|(name, target)| {
            format!(
                "[[site]]\nname = '{name}.{WEB_DOMAIN}'\nagent = 'a1'\ntarget = '{target}'\n\
             target_host = 'localhost'\nauth.sso = ['group:ops']\n"
            )
        });
    sites.start(&format!("drain_notice = '0s'\n{}", tables.concat()))?;
    let _haproxy = start_haproxy(&sites, front)?;
    let hosts = format!(
        "--host-resolver-rules=MAP *.{WEB_DOMAIN} 127.0.0.1, MAP localhost 127.0.0.1, MAP * ~NOTFOUND"
    );
    let options = [
        "--ignore-certificate-errors",
        "--disable-popup-blocking",
        &hosts,
    ];
    let mut day = Day {
        browser: Browser::start(&options, 1000, 640).await?,
        sites,
    };
    Box::pin(day.run()).await.with_context(|| day.sites.logs())
}

fn start_provider(sites: &SsoWebsites, issuer: &str, address: SocketAddr) -> Result<Daemon> {
    let mut node = command("nodejs")?;
    node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../sso/provider.mjs"))
        .args(["web.pem", "web.key", "http://127.0.0.1/unused"])
        .env("ISSUER", issuer)
        .env("LOGIN_URL", sites.url("login", ""))
        .current_dir(sites.fleet.dir());
    Daemon::start(node, address)
}

/// HAProxy decrypts, so that even the requests of one connection alternate between the proxies.
///
/// Its buffers hold a whole response. With smaller ones, HAProxy 2.6 sometimes reads the last TLS record of a response
/// from its socket, passes on only a part, and waits forever.
fn start_haproxy(sites: &SsoWebsites, front: SocketAddr) -> Result<Daemon> {
    let fleet = &sites.fleet;
    fs::copy(fleet.dir().join("web.key"), fleet.dir().join("web.pem.key"))?;
    let config = format!(
        "global\n maxconn 256\n tune.bufsize 8388608\n\
         listen front\n mode http\n bind {front} ssl crt web.pem alpn h2,http/1.1\n \
         balance roundrobin\n timeout connect 30s\n retries 3\n option redispatch 1\n \
         default-server ssl verify none sni req.hdr(host),field(1,:)\n \
         server first {}\n server second {}\n",
        fleet.proxies[0].http, fleet.proxies[1].http
    );
    fleet.write("haproxy.cfg", &config)?;
    let mut haproxy = command("haproxy")?;
    haproxy
        .args(["-db", "-f", "haproxy.cfg"])
        .current_dir(fleet.dir());
    Daemon::start(haproxy, front)
}

/// One browser's day. Each part continues where the previous one has ended.
struct Day {
    browser: Browser,
    sites: SsoWebsites,
}

impl Day {
    async fn run(&mut self) -> Result {
        self.an_outsider_switches_the_account()
            .await
            .context("the outsider")?;
        self.five_tabs_of_a_second_site_need_no_password()
            .await
            .context("five tabs")?;
        self.a_notebook_works_without_the_signer()
            .await
            .context("without the signer")?;
        self.the_expiry_ends_a_websocket()
            .await
            .context("the expiry")?;
        self.one_proxy_is_enough().await.context("with one proxy")?;
        self.a_denial_ends_a_websocket().await.context("the denial")
    }

    async fn an_outsider_switches_the_account(&mut self) -> Result {
        let url = self.sites.url("wiki", "/page?a=1");
        self.browser.visit(&url).await?;
        self.log_in("carol").await?;
        let page = self
            .browser
            .wait_for("body", "You do not have access")
            .await?;
        ensure!(
            page.contains("carol@example.com") && page.contains(CONTACT),
            "{page}"
        );

        self.browser
            .value("[...document.links].find(it => it.text == 'Use another account').click()")
            .await?;
        self.log_in("bob").await?;
        let request = self
            .browser
            .wait_for("body", r#""x-forwarded-user":["sso-bob"]"#)
            .await?;
        ensure!(
            !["__Host-", "ticket=", "code="]
                .iter()
                .any(|it| request.contains(it)),
            "{request}"
        );
        ensure!(self.browser.value("location.href").await? == url);
        ensure!(self.browser.value("document.cookie").await? == "");
        Ok(())
    }

    async fn five_tabs_of_a_second_site_need_no_password(&mut self) -> Result {
        // The tabs also reach the login host without a cookie.
        let urls = json!({"urls": [self.sites.url("login", "/")]});
        let found = self.browser.call("Network.getCookies", urls).await?;
        let name = found["cookies"][0]["name"].as_str().context("no cookie")?;
        self.delete_cookie("login", name).await?;
        let urls = Vec::from_iter(
            (0..5).map(|tab| self.sites.url("notes", &format!("{STYLES}?tab={tab}"))),
        );
        self.browser
            .value(&format!("void (tabs = {urls:?}.map(url => open(url)))"))
            .await?;
        let served = format!("path={STYLES} status=200");
        probe::until("five tabs", || {
            self.sites.logs().matches(&served).count() >= 5
        })
        .await?;
        let browser = Mutex::new(&mut self.browser);
        probe::eventually("each tab is at its own URL", || async {
            let tabs = browser
                .lock()
                .await
                .call("Target.getTargets", json!({}))
                .await?
                .to_string();
            ensure!(urls.iter().all(|url| tabs.contains(url)), "{tabs}");
            Ok(())
        })
        .await?;
        self.browser
            .value("tabs.forEach(tab => tab.close())")
            .await
            .map(drop)
    }

    async fn a_notebook_works_without_the_signer(&mut self) -> Result {
        self.sites.stop_signer()?;
        self.visit("docs", "/", 503).await?;
        self.visit("notes", "/tree", 200).await?;
        self.browser.until("Jupyter.notebook_list").await?;
        self.browser
            .value("Jupyter.notebook_list.contents.new_untitled('', {type: 'notebook'})")
            .await?;
        self.calculate(111).await?;
        for proxy in &mut self.sites.fleet.proxies {
            proxy.running()?.wait_for_log("path=/static/")?;
        }
        self.sites.start_signer()
    }

    async fn the_expiry_ends_a_websocket(&mut self) -> Result {
        const OPEN_SOCKET: &str = "fetch('/api/kernels').then(it => it.json()).then(([kernel]) => new Promise((opened, failed) => {
            socket = new WebSocket(`wss://${location.host}/api/kernels/${kernel.id}/channels`);
            [socket.onopen, socket.onerror] = [() => opened(), failed];
        }))";
        // On a busy machine, a ticket can expire before its first use.
        let mut opened = Ok(());
        for seconds in [5, 15, 45] {
            self.sites
                .configure_signer(&format!("lifetime = '{seconds}s'"))?;
            for cookie in ["__Host-mesh-ticket", "__Host-mesh-fresh"] {
                self.delete_cookie("notes", cookie).await?;
            }
            self.browser
                .visit(&self.sites.url("notes", &format!("{STYLES}?{seconds}")))
                .await?;
            opened = self.browser.value(OPEN_SOCKET).await.map(drop);
            if opened.is_ok() {
                break;
            }
        }
        opened?;
        self.browser
            .until("socket.readyState == WebSocket.CLOSED")
            .await?;
        ensure!(self.browser.value(API_STATUS).await? == 401);
        self.sites.configure_signer("")?;
        // With such a short lifetime, the mark of a recent login can outlast the ticket.
        self.delete_cookie("notes", "__Host-mesh-fresh").await?;
        self.visit("notes", "/api/status", 200).await
    }

    async fn one_proxy_is_enough(&mut self) -> Result {
        let mut proxy = self.sites.fleet.proxies[1]
            .process
            .take()
            .context("not running")?;
        proxy.signal("TERM")?;
        proxy.wait()?;
        self.sites.wait_for_agent("signer")?;
        self.visit("docs", "/", 200).await?;
        self.calculate(222).await
    }

    async fn a_denial_ends_a_websocket(&mut self) -> Result {
        self.browser
            .until("(socket = Jupyter.notebook.kernel.ws).readyState == WebSocket.OPEN")
            .await?;
        self.sites.admin("certs deny user:sso-bob", 0)?;
        self.browser
            .until("socket.readyState == WebSocket.CLOSED")
            .await?;
        ensure!(self.browser.value(API_STATUS).await? == 403);
        self.visit("wiki", "/", 403).await
    }

    /// Fills in the provider's forms, which must ask for a password.
    async fn log_in(&mut self, name: &str) -> Result {
        let browser = &mut self.browser;
        browser
            .until("document.readyState == 'complete' && document.forms[0].password")
            .await?;
        browser.value(&format!("form = document.forms[0]; form.login.value = form.password.value = '{name}'; form.submit()")).await?;
        browser
            .until(
                "document.readyState == 'complete' && document.forms[0].prompt.value == 'consent'",
            )
            .await?;
        browser.value("document.forms[0].submit()").await?;
        browser
            .until("document.readyState == 'complete' && location.hostname != 'localhost'")
            .await
    }

    /// Opens a page, which must have this status and not be the provider's.
    async fn visit(&mut self, name: &str, path: &str, status: u16) -> Result {
        self.browser.visit(&self.sites.url(name, path)).await?;
        let page = "[location.hostname, performance.getEntriesByType('navigation')[0].responseStatus, document.body.innerText]";
        let page = self.browser.value(page).await?;
        ensure!(
            page[0] != "localhost" && page[1] == status,
            "{name}{path}: {page}"
        );
        Ok(())
    }

    /// Opens the notebook, and lets its kernel square a number.
    async fn calculate(&mut self, number: u32) -> Result {
        self.visit("notes", NOTEBOOK, 200).await?;
        self.browser
            .until("Jupyter.notebook.kernel.info_reply.status == 'ok'")
            .await?;
        let script = format!(
            "onbeforeunload = null; Jupyter.notebook.get_cell(0).set_text('print({number} ** 2)'); Jupyter.notebook.execute_all_cells()"
        );
        self.browser.value(&script).await?;
        self.browser
            .wait_for(".output_stdout", &number.pow(2).to_string())
            .await
            .map(drop)
    }

    async fn delete_cookie(&mut self, host: &str, name: &str) -> Result {
        let cookie = json!({"name": name, "url": self.sites.url(host, "/")});
        self.browser
            .call("Network.deleteCookies", cookie)
            .await
            .map(drop)
    }
}
