//! `mesh demo`: two proxies, an agent and a file server in this process, to try the mesh.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use axum::Router;
use bytes::Bytes;
use certs::{Access, Authority, Kind, NewFile, Request, Validity, write_new};
use clap::Args;
use http_body_util::Full;
use mesh_app::{Bound, Parts};
use mesh_config::join::JoinFile;
use mesh_config::{LogConfig, Settings, Sources};
use mesh_io::message::shell_word;
use mesh_proxy::{Phase, Proxy};
use rand::Rng as _;
use tokio::net::TcpStream;
use tower_http::services::ServeDir;

use crate::log_target;
use crate::process::logging::{init_log, report_dropped};
use crate::process::runtime::block_on;
use crate::terminal::error::CliError;
use crate::terminal::print::print;
use crate::terminal::program;

/// The time limit for the connection of the agent.
const CONNECT_DEADLINE: Duration = Duration::from_secs(15);

/// The time limit for one request of `--check`.
const REQUEST_DEADLINE: Duration = Duration::from_secs(30);

/// The size of the larger file, in bytes.
const LARGE_FILE_BYTES: usize = 8 << 20;

const PORTS_HINT: &str = "the demo needs the ports 8123 to 8127 (with --check it uses free ones)";

/// The sites of both proxies. Browsers and curl resolve names below `localhost` themselves (RFC 6761, section 6.3).
const SITES: &str = r#"
[[site]]
name = "files.localhost"
agent = "foo"
target = "service:files"

[[site]]
name = "*.localhost"
agent = "{}"
target = "service:share"
"#;

/// The grants of both proxies, whose ingresses listen only on the loopback address.
const GRANTS: &str = r#"
[[grant]]
who = ["ingress:*"]
may = ["dial"]
agents = ["*"]

[[grant]]
who = ["user:demo"]
may = ["dial", "read"]
"#;

/// Arguments of `mesh demo`.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Use free ports, send the requests, verify the answers, and exit.
    #[arg(long)]
    check: bool,
}

/// Runs the demo until Ctrl-C or SIGTERM, or with `--check` until all requests were verified.
///
/// # Errors
/// If a part cannot start, or an answer is wrong.
pub(crate) fn run(args: &DemoArgs) -> Result<(), CliError> {
    let filter = if args.check { "warn" } else { "info" };
    let _flush = crate::terminal::output::start(report_dropped)?;
    let mut log = LogConfig::default();
    log.filter = filter.into();
    init_log(&log)?;
    let failed = |error| CliError::Failed(format!("demo: {error:#}"));
    block_on(async {
        let mut signals = crate::process::runtime::Signals::new()?;
        let demo = Demo::start(args.check).await.map_err(failed)?;
        let outcome = if args.check {
            let checked = tokio::select! {
                checked = demo.check() => checked,
                signal = signals.next() => Err(anyhow!("interrupted by {signal}")),
            };
            checked.inspect_err(|error| {
                let _ = print(&format!("FAIL  {error:#}\n"));
            })
        } else {
            print(&demo.instructions().map_err(failed)?)?;
            tokio::select! {
                _ = signals.next() => {}
                // The listener of the page also serves the admin API, which accepts `mesh drain`.
                () = demo.nodes[0].drain_requested() => {}
            }
            Ok(())
        };
        demo.stop().await;
        outcome.map_err(failed)
    })
}

struct Demo {
    files: tempfile::TempDir,
    /// The identities and the config files. The file server does not serve them.
    identities: tempfile::TempDir,
    file_server: tokio::task::JoinHandle<()>,
    file_addr: SocketAddr,
    /// The proxies. The first one serves the status page.
    nodes: [Bound; 2],
    agent: Bound,
}

impl Demo {
    async fn start(free_ports: bool) -> Result<Self> {
        let port =
            |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, if free_ports { 0 } else { port }));
        let files = make_files().context("cannot create the files")?;
        let (file_addr, file_server) = serve_files(port(8125), files.path())?;
        let validity = Validity::days(1)?;
        // An authority near its end would cause warnings in the printed commands.
        let authority = Authority::create("demo.example.com".parse()?, &Validity::days(365)?)?;
        let identities = tempfile::Builder::new().prefix("mesh-demo-").tempdir()?;
        std::fs::write(identities.path().join("ca.pem"), authority.ca_pem())?;
        for (kind, name) in [
            (Kind::Proxy, "proxy-1"),
            (Kind::Proxy, "proxy-2"),
            (Kind::Agent, "foo"),
            (Kind::User, "demo"),
        ] {
            authority
                .issue(&Request::new(kind, name.parse()?, validity))?
                .save(identities.path())?;
        }
        let dir = identities.path();
        let ingress = |kind, number| {
            format!(
                "[[ingress]]\nkind = '{kind}'\nlisten = '{}'\n",
                port(number)
            )
        };
        let ingresses = ingress("http", 8123) + &ingress("sites", 8126) + SITES;
        let admin = format!("[admin]\nlisten = '{}'\n", port(8127));
        let first = start_proxy(dir, "proxy-1", &[], &(admin + &ingresses)).await?;
        let first_addr = proxy_of(&first)?.quic_addr();
        // The second proxy joins the first. The agent connects only to the first, and is reachable
        // through both.
        let addresses = vec![first_addr.to_string()];
        // It serves the same sites, at a free port, because proxies that differ in access report a problem.
        let ingresses = ingress("http", 8124) + &ingress("sites", 0) + SITES;
        let second = start_proxy(dir, "proxy-2", &addresses, &ingresses).await?;
        let laptop = authority.issue(&Request::new(Kind::Agent, "laptop".parse()?, validity))?;
        let join = JoinFile::new(
            addresses,
            authority.ca_pem().into(),
            laptop.cert_pem,
            laptop.key_pem,
        );
        write_new(&[NewFile {
            path: dir.join("laptop.join"),
            content: join.to_text("")?.as_bytes(),
            access: Access::Private,
        }])?;
        let agent = start_agent(dir, first_addr, file_addr).await?;
        let demo = Self {
            files,
            identities,
            file_server,
            file_addr,
            nodes: [first, second],
            agent,
        };

        let mut connected = demo.agent.agent().context("not an agent")?.connected();
        let one = connected.wait_for(|connected| *connected == 1);
        let Ok(result) = tokio::time::timeout(CONNECT_DEADLINE, one).await else {
            bail!(
                "the agent did not connect to its proxy within {CONNECT_DEADLINE:?}; is UDP on the loopback interface blocked?"
            );
        };
        result.context("the agent has stopped")?;
        for proxy in demo.proxies()? {
            let mut phase = proxy.readiness();
            let ready = phase.wait_for(|phase| *phase == Phase::Serving);
            // The proxy also starts to serve when its join deadline has passed.
            let _ = ready.await;
        }
        Ok(demo)
    }

    fn proxies(&self) -> Result<[&Proxy; 2]> {
        let [first, second] = &self.nodes;
        Ok([proxy_of(first)?, proxy_of(second)?])
    }

    fn url(&self, proxy: &Proxy, path: &str) -> String {
        let ingress = ingress(proxy);
        format!("http://{ingress}/client/foo/http/{}/{path}", self.file_addr)
    }

    /// Describes the parts and the commands to try.
    fn instructions(&self) -> Result<String> {
        let [first, second] = self.proxies()?;
        let page = self.nodes[0]
            .admin_addr()
            .context("the proxy has no admin listener")?;
        let proxies: String = [first, second]
            .iter()
            .map(|proxy| {
                let (name, users, quic) = (proxy.name(), ingress(proxy), proxy.quic_addr());
                format!("  {name}      users on http://{users}, agents on udp {quic}\n")
            })
            .collect();
        Ok(format!(
            "The mesh of cluster demo.example.com, all in this process:\n\
             \n\
             {proxies}\
             \x20 agent foo    connected to {first_name} alone, may reach {files}\n\
             \x20 files        {dir} on http://{files}\n\
             \n\
             Watch the mesh on its status page, in a browser:\n\
             \n\
             \x20 http://{page}/\n\
             \n\
             Reach the file server through the agent by its host name, also in a browser:\n\
             \n\
             \x20 curl {site}\n\
             \n\
             Or name agent and target in the path, at either proxy: the second forwards the dial to the first.\n\
             \n\
             \x20 curl {list}\n\
             \x20 curl {small}\n\
             \x20 curl -o /dev/null {large}\n\
             \n\
             A refused request, with its reason:\n\
             \n\
             \x20 curl -i {refused}\n\
             \n\
             Publish a port of your own as {shared}:\n\
             \n\
             \x20 {program} share 3000 --join {join}\n\
             \n\
             Open a shell in the agent's network, and there try `curl http://web/hello.txt; echo $GREETING`:\n\
             \n\
             \x20 {program} session exec foo/web --proxy {proxy} --identity {identity} -- sh\n\
             \n\
             Ctrl-C ends it.\n",
            program =
                shell_word(std::env::current_exe().unwrap_or_else(|_| program::name().into())),
            proxy = first.quic_addr(),
            identity = shell_word(self.identities.path().join("demo.pem")),
            site = site_url(first, "files"),
            shared = site_url(first, "laptop"),
            join = shell_word(self.identities.path().join("laptop.join")),
            first_name = first.name(),
            files = self.file_addr,
            dir = self.files.path().display(),
            list = self.url(first, ""),
            small = self.url(second, "hello.txt"),
            large = self.url(first, "large.bin"),
            refused = self.url(second, "").replace("/client/foo/", "/client/bar/"),
        ))
    }

    /// Sends the requests that [`Demo::instructions`] shows, and some more.
    async fn check(&self) -> Result<()> {
        let passed = |step: &str| print(&format!("ok    {step}\n"));
        passed("two proxies, agent foo and a file server are up")?;
        let download = async |url: String, file: &'static str| {
            let expected = std::fs::read(self.files.path().join(file)).context(file)?;
            let (status, body) = get(&url).await?;
            let bytes = body.len();
            if status != 200 || body != expected {
                bail!("GET {url}: status {status}, {bytes} bytes, not those of the file");
            }
            anyhow::Ok(passed(&format!(
                "GET {url}: {bytes} bytes, as in the file"
            ))?)
        };
        let proxies = self.proxies()?;
        download(site_url(proxies[0], "files"), "index.html").await?;
        for proxy in proxies {
            for file in ["hello.txt", "large.bin"] {
                download(self.url(proxy, file), file).await?;
            }
            let url = self.url(proxy, "").replace("/client/foo/", "/client/bar/");
            let (status, body) = get(&url).await?;
            let body = String::from_utf8_lossy(&body);
            if status != 502 || !body.starts_with("no_agent") {
                bail!("GET {url}: status {status} instead of 502 no_agent: {body}");
            }
            passed(&format!("GET {url}: refused as no_agent, as expected"))?;
            let dial = format!("dial of service:files at foo through {}", proxy.name());
            match proxy.dialer("foo")?.dial("service:files").await {
                Ok(_) => passed(&format!("{dial}: connected"))?,
                Err(error) => bail!("{dial}: {error}"),
            }
        }
        Ok(())
    }

    async fn stop(self) {
        let [first, second] = self.nodes;
        self.agent.shutdown().await;
        first.shutdown().await;
        second.shutdown().await;
        self.file_server.abort();
        let _ = self.file_server.await;
    }
}

fn proxy_of(node: &Bound) -> Result<&Proxy> {
    node.proxy().context("the node is not a proxy")
}

fn site_url(proxy: &Proxy, label: &str) -> String {
    let port = proxy.ingress_addrs().last().map_or(0, SocketAddr::port);
    format!("http://{label}.localhost:{port}/")
}

fn ingress(proxy: &Proxy) -> String {
    let address = proxy.ingress_addrs().first().map(ToString::to_string);
    address.unwrap_or_default()
}

/// Loads the config of the node `name`, whose identity is in `identities`.
fn load(identities: &Path, name: &str, config: &str) -> Result<Settings> {
    let path = identities.join(format!("{name}.toml"));
    let tls = format!(r#"tls = {{ ca = "ca.pem", cert = "{name}.pem", key = "{name}.key" }}"#);
    std::fs::write(&path, format!("{tls}\n{config}"))?;
    let loaded = mesh_config::resolve(&Sources {
        file: Some(path),
        ..Sources::default()
    })?;
    Ok(loaded.settings)
}

async fn start_proxy(
    identities: &Path,
    name: &str,
    peers: &[String],
    sections: &str,
) -> Result<Bound> {
    let config = format!(
        r#"role = "proxy"
        quic = {{ listen = "127.0.0.1:0" }}
        proxy = {{ group = "demo", peers = {peers:?}, drain_notice = "0s", drain_deadline = "2s" }}
        {sections}{GRANTS}"#
    );
    let settings = load(identities, name, &config)?;
    mesh_app::start(settings, Parts::current())
        .await
        .map_err(|error| anyhow!("{error}; {PORTS_HINT}"))
}

async fn start_agent(identities: &Path, proxy: SocketAddr, files: SocketAddr) -> Result<Bound> {
    let config = format!(
        r#"role = "agent"
        agent = {{ proxies = ["{proxy}"], connection_count = 1, drain_deadline = "2s" }}
        service = [{{ name = "files", address = "{files}", protocol = "http", port = 80, aliases = ["web"] }}]
        workload = [{{ name = "web", who = ["user:demo"], intercept = ["files"], intercept_all = true, expose = true, env = {{ GREETING = "Hello from the workload." }} }}]"#
    );
    let settings = load(identities, "foo", &config)?;
    mesh_app::start(settings, Parts::current())
        .await
        .context("cannot start the agent")
}

fn make_files() -> std::io::Result<tempfile::TempDir> {
    let dir = tempfile::Builder::new().prefix("mesh-demo-").tempdir()?;
    let file = |name: &str, content: &[u8]| std::fs::write(dir.path().join(name), content);
    file("index.html", INDEX.as_bytes())?;
    file("hello.txt", b"Hello from behind the agent.\n")?;
    // The data neither compresses nor repeats, so that a lost or duplicated part is noticed.
    let mut large = vec![0; LARGE_FILE_BYTES];
    mesh_quic::random::Random::system()
        .generator()
        .fill_bytes(&mut large);
    file("large.bin", &large)?;
    Ok(dir)
}

const INDEX: &str = "<!doctype html>\n<title>mesh demo</title>\n\
    <p>This page is served by a file server that only the agent <b>foo</b> is allowed to reach.</p>\n\
    <ul><li><a href=\"hello.txt\">hello.txt</a></li><li><a href=\"large.bin\">large.bin</a>, 8 MiB</li></ul>\n";

fn serve_files(
    address: SocketAddr,
    dir: &Path,
) -> Result<(SocketAddr, tokio::task::JoinHandle<()>)> {
    let listener = mesh_os::net::listen_tcp(address).map_err(|error| {
        anyhow!("the file server cannot listen on {address}: {error}; {PORTS_HINT}")
    })?;
    let address = listener.local_addr()?;
    let router = Router::new().fallback_service(ServeDir::new(dir));
    let server = tokio::spawn(async move {
        if let Err(error) = axum::serve(listener, router).await {
            tracing::error!(target: log_target::CLI, %error, "the file server has ended");
        }
    });
    Ok((address, server))
}

/// Sends a plain HTTP request to this host, as curl does.
async fn get(url: &str) -> Result<(u16, Bytes)> {
    let request = async {
        let uri: http::Uri = url.parse()?;
        let authority = uri.authority().map(ToString::to_string).unwrap_or_default();
        let stream =
            TcpStream::connect((Ipv4Addr::LOCALHOST, uri.port_u16().unwrap_or(80))).await?;
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let request = http::Request::get(path)
            .header(http::header::HOST, &authority)
            .body(Full::default())?;
        let (status, body) = mesh_io::http::fetch::exchange(stream, request).await?;
        anyhow::Ok((status.as_u16(), body))
    };
    match tokio::time::timeout(REQUEST_DEADLINE, request).await {
        Ok(response) => response.with_context(|| format!("GET {url}")),
        Err(_) => bail!("no response to {url} within {REQUEST_DEADLINE:?}"),
    }
}
