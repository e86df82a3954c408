//! Requests that h2 rejects, also behind Caddy and HAProxy. The proxy finds them by the texts of h2's events,
//! which an update of h2 can change.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use mesh_harness::ports::free_port;
use mesh_harness::probe::{self, PATIENCE};
use mesh_harness::programs::{Daemon, command};
use mesh_harness::{Result, binary};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::support::{Websites, site};

const LATIN_1: &[u8] = b"/find?name=M\xfcller";
const QUOTED: &[u8] = b"/find?name=\"x\"";

#[tokio::test(flavor = "multi_thread")]
async fn resets_are_counted_and_logged_once() -> Result {
    let mut mesh = Websites::serving(&[site("shop", free_port()?, "")])?;
    let quoted = mesh.https("shop", "/?key=\"hunter2\"");
    for _ in 0..3 {
        assert!(mesh.curl(&quoted, &["--http2"]).is_err());
    }
    let plain = mesh.https("shop", "/");
    let length = ["--http2", "-HContent-Length: 5"];
    assert!(mesh.curl(&plain, &length).is_err());
    fs::write(
        mesh.dir().join("latin-1"),
        b"request-target = /?key=hunter2\xfc\n",
    )?;
    for _ in 0..2 {
        assert!(
            mesh.curl(&plain, &["--http2", "--config", "latin-1"])
                .is_err()
        );
    }
    mesh.curl(&quoted, &["--http1.1"])?.expect(502);
    mesh.curl(&plain, &["--http2"])?.expect(502);
    probe::eventually("the resets are counted", || async {
        let text = mesh.curl(&format!("http://{}/metrics", mesh.metrics), &[])?;
        let metrics = probe::Metrics::parse(&text.body)?;
        let count = |reason| {
            metrics.get(&format!(
                "mesh_ingress_http2_resets_total{{reason=\"{reason}\"}}"
            ))
        };
        let counts = [count("url")?, count("other")?, count("undecodable")?];
        ensure!(counts == [3.0, 1.0, 2.0], "{counts:?}");
        Ok(())
    })
    .await?;
    mesh.nodes[0].wait_for_log("h2=debug")?;
    mesh.nodes[0].wait_for_log("not UTF-8")?;
    let log = mesh.nodes[0].log();
    assert_eq!(log.matches("reset a malformed HTTP/2 request").count(), 2);
    assert_eq!(log.matches("with all its requests").count(), 1);
    assert!(log.contains("percent-encode") && !log.contains("hunter2"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_caddy_protects_other_visitors() -> Result {
    let mut site = FrontedSite::start().await?;
    let recipe = site.recipe("caddyfile")?;
    let caddy = site.start_caddy(&recipe)?;
    for path in [LATIN_1, QUOTED] {
        site.assert_forwarded_beside_a_download(path).await?;
    }
    drop(caddy);

    site.front = free_port()?;
    let _caddy = site.start_caddy(&recipe.replace("versions 1.1", "versions 2"))?;
    site.assert_rejected(LATIN_1, "undecodable").await
}

/// HAProxy itself answers a URL in Latin-1 with 400.
#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_haproxy_forwards_quotes() -> Result {
    let mut site = FrontedSite::start().await?;
    let recipe = site.recipe("haproxy")?;
    let haproxy = site.start_haproxy(&recipe)?;
    site.assert_forwarded_beside_a_download(QUOTED).await?;
    drop(haproxy);

    site.front = free_port()?;
    let _haproxy = site.start_haproxy(&recipe.replace("alpn http/1.1", "alpn h2"))?;
    site.assert_rejected(QUOTED, "url").await
}

/// A site behind another HTTP proxy. The test is both its visitors and its target.
struct FrontedSite {
    mesh: Websites,
    target: TcpListener,
    front: SocketAddr,
}

impl FrontedSite {
    async fn start() -> Result<Self> {
        let target = TcpListener::bind("127.0.0.1:0").await?;
        Ok(Self {
            mesh: Websites::serving(&[site("shop", target.local_addr()?, "")])?,
            target,
            front: free_port()?,
        })
    }

    /// Returns the manual's block in `language`, with the names and addresses of this site.
    fn recipe(&self, language: &str) -> Result<String> {
        let page = include_str!("../../../docs/reference/http.md");
        let (_, rest) = page
            .split_once(&format!("```{language}\n"))
            .context("no recipe")?;
        let (block, _) = rest.split_once("```").context("no end")?;
        Ok(block
            .replace("10.0.0.5:443", &self.mesh.secure.to_string())
            .replace("example.com", "example.localhost")
            .replace("/etc/ssl/certs/ca-certificates.crt", "web.pem"))
    }

    fn start_caddy(&self, recipe: &str) -> Result<Daemon> {
        let port = self.front.port();
        let config = format!("{{\nadmin off\n}}\nhttp://:{port} {{\nbind 127.0.0.1\n{recipe}}}\n");
        self.mesh.write("Caddyfile", &config)?;
        let mut caddy = command("caddy")?;
        caddy
            .args(["run", "--config", "Caddyfile"])
            .env("SSL_CERT_FILE", "web.pem")
            .env("XDG_CONFIG_HOME", self.mesh.dir())
            .env("XDG_DATA_HOME", self.mesh.dir())
            .current_dir(self.mesh.dir());
        Daemon::start(caddy, self.front)
    }

    fn start_haproxy(&self, recipe: &str) -> Result<Daemon> {
        let config = format!(
            "global\n maxconn 16\nfrontend web\n mode http\n bind {}\n default_backend mesh\n{recipe}",
            self.front
        );
        self.mesh.write("haproxy.cfg", &config)?;
        let mut haproxy = command("haproxy")?;
        haproxy
            .args(["-db", "-f", "haproxy.cfg"])
            .current_dir(self.mesh.dir());
        Daemon::start(haproxy, self.front)
    }

    /// Requests `path` at the front, and returns the visitor's connection.
    async fn request(&self, path: &[u8]) -> Result<TcpStream> {
        let rest = b" HTTP/1.1\r\nHost: shop.example.localhost\r\nConnection: close\r\n\r\n";
        let mut visitor = TcpStream::connect(self.front).await?;
        visitor.write_all(&[b"GET ", path, rest].concat()).await?;
        Ok(visitor)
    }

    /// Requests `path`, and sends the first half of the response. Returns the connections of visitor and target.
    async fn begin_download(&self, path: &[u8]) -> Result<(TcpStream, TcpStream)> {
        let visitor = self.request(path).await?;
        let (mut target, _) = tokio::time::timeout(PATIENCE, self.target.accept()).await??;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(target.read_u8().await?);
        }
        assert!(
            head.starts_with(&[b"GET ", path, b" "].concat()),
            "{}",
            head.escape_ascii()
        );
        target
            .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 10\r\n\r\nfirst")
            .await?;
        Ok((visitor, target))
    }

    async fn assert_forwarded_beside_a_download(&self, path: &[u8]) -> Result {
        let other = self.begin_download(b"/download").await?;
        let own = self.begin_download(path).await?;
        for (mut visitor, mut target) in [own, other] {
            target.write_all(b"-last").await?;
            let mut response = String::new();
            visitor.read_to_string(&mut response).await?;
            assert!(response.ends_with("first-last"), "{response}");
        }
        Ok(())
    }

    /// Shows that the recipe is needed.
    async fn assert_rejected(&self, path: &[u8], reason: &str) -> Result {
        let _visitor = self.request(path).await?;
        let series = format!("mesh_ingress_http2_resets_total{{reason=\"{reason}\"}}");
        probe::eventually(&series, || async {
            ensure!(binary::metrics(self.mesh.metrics).await?.get(&series)? > 0.0);
            Ok(())
        })
        .await
    }
}
