//! Nodes in their own directories, whose files change.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use certs::{Kind, Request, Validity};
use mesh_harness::binary::{Process, metrics};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::{Fleet, NodeBuilder};
use mesh_harness::{Result, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

pub(crate) const RELOADED: &str = "mesh_config_last_reload_successful";

/// A node in a directory that contains its certificate as `node.pem` and `node.key`.
pub(crate) struct Reloading {
    fleet: Fleet,
    kind: Kind,
    name: String,
    pub(crate) metrics: SocketAddr,
    pub(crate) process: Process,
}

impl Reloading {
    /// Starts a node. `sections` continues `[tls]`, and has no `[metrics]`; `files` are written beside it.
    pub(crate) fn start(
        pki: &Pki,
        kind: Kind,
        name: &str,
        sections: &str,
        files: &[(&str, &str)],
    ) -> Result<Self> {
        let (fleet, metrics) = (Fleet::of(pki.clone())?, free_port()?);
        let [cert, key] = issue(pki, kind, name, 60)?;
        for (file, text) in [("node.pem", cert.as_str()), ("node.key", key.as_str())]
            .iter()
            .chain(files)
        {
            fleet.write(file, text)?;
        }
        let process = Process::spawn(config(&fleet, kind, name, metrics, sections).command()?)?;
        Ok(Self {
            fleet,
            kind,
            name: name.to_owned(),
            metrics,
            process,
        })
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.fleet.dir().join(file)
    }

    /// Replaces a file atomically.
    pub(crate) fn replace_file(&self, file: &str, text: &str) -> Result {
        self.fleet.write(file, text)
    }

    /// Replaces the config's sections.
    pub(crate) fn configure(&self, sections: &str) -> Result {
        config(&self.fleet, self.kind, &self.name, self.metrics, sections)
            .write()
            .map(drop)
    }

    /// A new certificate for the same identity, and its key. The caller writes them to the directory.
    pub(crate) fn renewed(&self, pki: &Pki, days: u32) -> Result<[String; 2]> {
        issue(pki, self.kind, &self.name, days)
    }

    /// The value of one of the node's metrics.
    pub(crate) async fn metric(&self, series: &str) -> Result<f64> {
        metrics(self.metrics).await?.get(series)
    }

    /// Waits until one of the node's metrics has this value.
    pub(crate) async fn wait_for_metric(&self, series: &str, value: f64) -> Result {
        probe::eventually(&format!("{series} {value} at {}", self.name), || async {
            let shown = self.metric(series).await?;
            ensure!(shown.to_bits() == value.to_bits(), "{shown}");
            Ok(())
        })
        .await
        .with_context(|| self.process.log())
    }

    /// Stops the node; it must end successfully.
    pub(crate) fn stop(mut self) -> Result {
        self.process.signal("TERM")?;
        let status = self.process.wait()?;
        let log = self.process.log();
        ensure!(status.success() && !log.contains("panicked"), "{log}");
        Ok(())
    }
}

fn config<'a>(
    fleet: &'a Fleet,
    kind: Kind,
    name: &str,
    metrics: SocketAddr,
    sections: &str,
) -> NodeBuilder<'a> {
    fleet
        .node(kind, name)
        .files("node")
        .root(&format!("metrics.listen = \"{metrics}\""))
        .tls(sections)
}

fn issue(pki: &Pki, kind: Kind, name: &str, days: u32) -> Result<[String; 2]> {
    let request = Request::new(kind, name.parse()?, Validity::days(days)?);
    let issued = pki.authority().issue(&request)?;
    Ok([issued.cert_pem, issued.key_pem])
}

/// The sections of a proxy with a short drain deadline and an `http` ingress.
pub(crate) fn proxy(quic: SocketAddr, http: SocketAddr) -> String {
    format!(
        "[quic]\nlisten = \"{quic}\"\n[proxy]\ndrain_notice = \"0s\"\ndrain_deadline = \"5s\"\n\
         [[ingress]]\nkind = \"http\"\nlisten = \"{http}\"\n"
    )
}

/// A `tcp` ingress that leads to `target` through the agent a1.
pub(crate) fn port(listen: SocketAddr, target: SocketAddr) -> String {
    format!(
        "[[ingress]]\nkind = \"tcp\"\nlisten = \"{listen}\"\nagent = \"a1\"\ntarget = \"{target}\"\n"
    )
}

/// The section of an agent.
pub(crate) fn agent(proxies: &[SocketAddr], allow: &str) -> String {
    let proxies: Vec<String> = proxies.iter().map(ToString::to_string).collect();
    format!("[agent]\nproxies = {proxies:?}\nallow = [\"{allow}\"]\ndrain_deadline = \"5s\"\n")
}

/// An open connection to an echo service, which file changes must not interrupt.
pub(crate) struct EchoConnection(TcpStream);

impl EchoConnection {
    /// Connects as soon as the path works.
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self> {
        probe::eventually("a connection to the echo", || async {
            let mut connection = Self(TcpStream::connect(address).await?);
            connection.check().await?;
            Ok(connection)
        })
        .await
    }

    /// Sends bytes and checks the reply.
    pub(crate) async fn check(&mut self) -> Result {
        let mut back = [0; 5];
        self.0.write_all(b"still").await?;
        self.0.read_exact(&mut back).await?;
        ensure!(&back == b"still");
        Ok(())
    }

    /// Waits until the connection is reset. A normal end would be an error, because it looks complete.
    pub(crate) async fn expect_reset(mut self) -> Result {
        let read = tokio::time::timeout(probe::PATIENCE, self.0.read(&mut [0; 5])).await?;
        ensure!(read.is_err(), "{read:?}");
        Ok(())
    }
}
