//! A proxy and agents of the real binary, and curl as their client.
//!
//! Sites have names below `localhost`, which curl and Chromium resolve to the loopback address without DNS.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::run;
use serde_json::Value;

/// The line of an ingress for the certificate of `*.example.localhost`.
pub(crate) const TLS: &str = "tls = { cert = 'web.pem', key = 'web.key' }";

/// The line of an ingress or a site that requires [`TOKEN`].
pub(crate) const TOKEN_AUTH: &str = "auth = { tokens_file = 'tokens.txt' }";

/// The token of `alice`.
pub(crate) const TOKEN: &str = "the-token-of-alice-0123456789";

/// Returns a `sites` ingress with further lines.
pub(crate) fn ingress(listen: SocketAddr, more: &str) -> String {
    format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\n{more}\n")
}

/// Returns the site `NAME.example.localhost` of the agent `a1`, with further lines.
pub(crate) fn site(name: &str, target: SocketAddr, more: &str) -> String {
    format!(
        "[[site]]\nname = '{name}.example.localhost'\nagent = 'a1'\ntarget = '{target}'\n{more}\n"
    )
}

/// Returns a `tcp` ingress.
pub(crate) fn tcp_port(listen: SocketAddr, agent: &str, target: SocketAddr) -> String {
    format!(
        "[[ingress]]\nkind = 'tcp'\nlisten = '{listen}'\nagent = '{agent}'\ntarget = '{target}'\n"
    )
}

/// A fleet with the ports, the web certificate and the tokens of sites.
pub(crate) struct Websites {
    /// The processes, in the order of their starts.
    pub(crate) nodes: Vec<Process>,
    /// Free ports for an ingress without TLS, and for one with it.
    pub(crate) plain: SocketAddr,
    pub(crate) secure: SocketAddr,
    pub(crate) quic: SocketAddr,
    pub(crate) metrics: SocketAddr,
    pub(crate) fleet: Fleet,
}

impl Websites {
    /// Creates the files for [`TLS`] and [`TOKEN_AUTH`], `ca.pem`, and the proxy's empty `conf.d`. Starts no node.
    pub(crate) fn new() -> Result<Self> {
        let fleet = Fleet::new(1, 0)?;
        let mesh = Self {
            nodes: Vec::new(),
            plain: free_port()?,
            secure: free_port()?,
            quic: fleet.proxies[0].quic,
            metrics: fleet.proxies[0].metrics,
            fleet,
        };
        mesh.certificate("web", "*.example.localhost")?;
        mesh.write("tokens.txt", &format!("alice:{TOKEN}\n"))?;
        fs::create_dir(mesh.dir().join("conf.d"))?;
        Ok(mesh)
    }

    /// Starts a proxy that serves `sites` with and without TLS, and the agent `a1`.
    pub(crate) fn serving(sites: &[String]) -> Result<Self> {
        let mut mesh = Self::new()?;
        mesh.start(&[
            ingress(mesh.plain, ""),
            ingress(mesh.secure, TLS),
            sites.concat(),
        ])?;
        Ok(mesh)
    }

    /// Starts the proxy with these tables, and the agent `a1`.
    pub(crate) fn start(&mut self, tables: &[String]) -> Result {
        self.start_proxy(&tables.concat())?;
        self.start_agent("a1", "")
    }

    /// Starts `proxy-1` with further tables.
    pub(crate) fn start_proxy(&mut self, tables: &str) -> Result {
        let proxy = self
            .fleet
            .proxy(0)
            .root("include = 'conf.d'")
            .listen("metrics", self.metrics)
            .table(
                "proxy",
                "group = 'test'\nstate_dir = 'state'\ndrain_notice = '0s'",
            )
            .text(tables)
            .start()?;
        self.nodes.push(proxy);
        Ok(())
    }

    /// Starts an agent with further tables, which allows all ports of 127.0.0.1, and waits until it is connected.
    pub(crate) fn start_agent(&mut self, name: &str, tables: &str) -> Result {
        let connected = self.nodes[0].log().matches("agent connected").count();
        let agent = self
            .fleet
            .agent(name, &[self.quic])
            .table("agent", "allow = ['127.0.0.1:1-65535']")
            .text(tables)
            .connect()?;
        self.nodes.push(agent);
        self.nodes[0].wait_for_logs("agent connected", connected + 1)
    }

    pub(crate) fn dir(&self) -> &Path {
        self.fleet.dir()
    }

    pub(crate) fn write(&self, file: &str, text: &str) -> Result {
        self.fleet.write(file, text)
    }

    /// Writes a self-signed certificate for `host` to `FILE.pem`, and its key to `FILE.key`.
    pub(crate) fn certificate(&self, file: &str, host: &str) -> Result {
        let issued = rcgen::generate_simple_self_signed([host.to_owned()])?;
        self.write(&format!("{file}.pem"), &issued.cert.pem())?;
        self.write(&format!("{file}.key"), &issued.signing_key.serialize_pem())
    }

    /// Returns a URL of a [`site`] at the port without TLS.
    pub(crate) fn http(&self, name: &str, path: &str) -> String {
        format!(
            "http://{name}.example.localhost:{}{path}",
            self.plain.port()
        )
    }

    /// Returns a URL of a [`site`] at the port with TLS.
    pub(crate) fn https(&self, name: &str, path: &str) -> String {
        format!(
            "https://{name}.example.localhost:{}{path}",
            self.secure.port()
        )
    }

    /// Returns the output of `mesh explain`, which must exit with `code`.
    pub(crate) fn explain(&self, admin: SocketAddr, args: &[&str], code: i32) -> Result<String> {
        let admin = format!("http://{admin}");
        let args = [&["explain", "--admin", &admin], args].concat();
        let output = binary::run(self.dir(), &args)?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        assert_eq!(output.status.code(), Some(code), "{text}");
        Ok(text)
    }

    /// Returns the errors for the proxy's config with further tables, which must be invalid.
    pub(crate) fn config_errors(&self, tables: &str) -> Result<String> {
        let config = fs::read_to_string(self.dir().join("proxy-1.toml"))?;
        self.write("invalid.toml", &(config + tables))?;
        let output = binary::run(self.dir(), &["config", "check", "--config", "invalid.toml"])?;
        assert!(!output.status.success(), "{tables}");
        Ok(String::from_utf8(output.stderr)?)
    }

    /// Runs curl in the directory, and blocks until it has the last response. It trusts `web.pem`.
    pub(crate) fn curl(&self, url: &str, args: &[&str]) -> Result<Reply> {
        const REPORT: &str = "%{stderr}[%{json}, %{header_json}]";
        let mut curl = curl([
            "--ipv4",
            "--max-time",
            "60",
            "--cacert",
            "web.pem",
            "--write-out",
            REPORT,
        ])?;
        let finished = run(curl.args(args).arg(url).current_dir(self.dir()))?.must()?;
        // curl 7.88 writes the number 0 of this field as 000.
        let report = finished
            .stderr
            .replace("\"http_connect\":000", "\"http_connect\":0");
        let [mut transfer, headers]: [Value; 2] =
            serde_json::from_str(&report).context(report.clone())?;
        transfer["certs"].take();
        Ok(Reply {
            status: transfer["http_code"].as_u64().context("no status")?,
            body: finished.text(),
            transfer,
            headers,
        })
    }
}

/// A response that curl received.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u64,
    pub(crate) body: String,
    /// The variables of `--write-out`, such as `url_effective`.
    pub(crate) transfer: Value,
    headers: Value,
}

impl Reply {
    /// Asserts the status.
    #[track_caller]
    pub(crate) fn expect(self, status: u64) -> Self {
        assert_eq!(
            self.status, status,
            "{}: {}",
            self.transfer["url"], self.body
        );
        self
    }

    /// Returns the first value of a field; empty if there is none. `name` is in lower case.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers[name][0].as_str().unwrap_or_default()
    }

    /// Returns the request as [`mesh_harness::web`] received it.
    #[track_caller]
    pub(crate) fn echoed(self) -> Value {
        serde_json::from_str(&self.expect(200).body).unwrap()
    }
}
