//! The subjects of HTTPS loads. A front accepts TLS for its sites, writes an access log, and forwards requests over an
//! encrypted hop to a target of its own.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;

use super::agents::Fleet;
use super::node::Node;
use super::rathole::Rathole;
use super::{Place, START_PATIENCE, Subject as _, TRY_PATIENCE, Tunnel, haproxy, nginx};
use crate::compare::over::OpenPath;
use crate::loads::https::Case;
use crate::loads::https::clients::Client;
use crate::process::{CpuMeter, CpuUse, Process};

pub(crate) const NGINX_RATHOLE: &str = "nginx and rathole";
pub(crate) const TWO_NGINX: &str = "two nginx";

/// The path of the file that the target serves.
pub(crate) const PATH: &str = "/body";

/// With more concurrent requests, `quic.streams_max` is raised.
const STREAMS_BY_DEFAULT: usize = 4_096;

pub(crate) fn site_name(number: usize) -> String {
    format!("s{number}.site.test")
}

/// A kind of front.
#[derive(Debug)]
pub(crate) enum Front {
    /// A proxy with a `sites` ingress, and an agent.
    Node(Node),
    /// nginx in front of rathole.
    NginxRathole(Rathole),
    /// Two nginx, with TLS between them.
    TwoNginx,
    /// Two processes of this binary of HAProxy.
    Haproxy(PathBuf),
}

impl Front {
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Node(node) => node.name(),
            Self::NginxRathole(_) => NGINX_RATHOLE,
            Self::TwoNginx => TWO_NGINX,
            Self::Haproxy(_) => haproxy::HAPROXY,
        }
    }
}

/// A front that forwards requests.
pub(crate) struct RunningFront {
    pub(crate) entry: SocketAddr,
    /// Trusts the front's certificate.
    pub(crate) tls: TlsConnector,
    /// Whether the front has had the load of its case.
    pub(crate) is_warm: bool,
    /// The processes near the user.
    near: Vec<Process>,
    /// The process near the target.
    far: Process,
    target: Process,
    // Declared last, so that it is dropped after the processes that write to it.
    dir: TempDir,
}

impl RunningFront {
    /// Starts a front for the case, and waits until it forwards requests. Without a number of `threads`, `node` has
    /// its default, and the others have one for each core.
    pub(crate) async fn start(
        front: &Front,
        case: &Case,
        threads: Option<usize>,
        path: &OpenPath,
    ) -> anyhow::Result<Self> {
        let temp = tempfile::Builder::new().prefix("mesh-benches-").tempdir()?;
        let dir = temp.path();
        let tls = certificate(dir)?;
        fs::create_dir(dir.join("www"))?;
        fs::write(
            dir.join(format!("www{PATH}")),
            vec![b'x'; case.body_bytes()],
        )?;
        let place = path.place(SocketAddr::new(
            path.service_ip(),
            Fleet::free_port()?.port(),
        ));
        let binary = nginx::binary()?;
        let target = nginx::start(
            Command::new(&binary),
            dir,
            "target",
            &nginx::target(place.target),
        )
        .await?;
        let workers = threads.unwrap_or(std::thread::available_parallelism()?.get());
        let (mut entry, mut near, far) = match front {
            Front::Node(node) => parts(start_node(node, case, threads, &place, dir)?),
            Front::NginxRathole(rathole) => parts(rathole.start(&place, dir)?),
            Front::Haproxy(binary) => parts(haproxy::start(binary, &place, workers, dir)?),
            Front::TwoNginx => {
                let listen = SocketAddr::new(place.far, place.port()?);
                let back = nginx::start(
                    place.far_command(&binary),
                    dir,
                    "back",
                    &nginx::back(listen, place.target),
                )
                .await?;
                (listen, Vec::new(), back)
            }
        };
        if matches!(front, Front::NginxRathole(_) | Front::TwoNginx) {
            let next = std::mem::replace(&mut entry, SocketAddr::new(place.entry, place.port()?));
            let config = nginx::front(entry, case.sites, next, matches!(front, Front::TwoNginx));
            for worker in 0..workers {
                near.push(
                    nginx::start(
                        place.near_command(&binary),
                        dir,
                        &format!("front-{worker}"),
                        &config,
                    )
                    .await?,
                );
            }
        }
        let mut running = Self {
            entry,
            tls,
            is_warm: false,
            near,
            far,
            target,
            dir: temp,
        };
        running.forwards(case).await?;
        Ok(running)
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The file that the target serves at `path`.
    pub(crate) fn file(&self, path: &str) -> PathBuf {
        self.dir().join(format!("www{path}"))
    }

    /// The ids of a process near the user, and of the one near the target.
    pub(crate) fn ends(&self) -> Vec<u32> {
        let ends = self.near.iter().take(1).chain([&self.far]);
        ends.map(Process::id).collect()
    }

    /// Waits for `time`, and returns the use of the CPUs near the user and near the target.
    pub(crate) async fn cpu_during(&self, time: Duration) -> anyhow::Result<[CpuUse; 2]> {
        let near: Vec<u32> = self.near.iter().map(Process::id).collect();
        let (near, far) = (CpuMeter::start(&near)?, CpuMeter::start(&[self.far.id()])?);
        tokio::time::sleep(time).await;
        Ok([near.stop()?, far.stop()?])
    }

    /// Reports a process that has ended as the cause of an error.
    pub(crate) fn explain(&mut self, error: anyhow::Error) -> anyhow::Error {
        self.must_run().err().unwrap_or(error)
    }

    fn must_run(&mut self) -> anyhow::Result<()> {
        let mut processes = self
            .near
            .iter_mut()
            .chain([&mut self.far, &mut self.target]);
        processes.try_for_each(Process::must_run)
    }

    async fn forwards(&mut self, case: &Case) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let tried = tokio::time::timeout(TRY_PATIENCE, Client::connect(self, *case)).await;
            match tried.context("no response").and_then(|tried| tried) {
                Ok(_) => return Ok(()),
                Err(error) if started.elapsed() > START_PATIENCE => {
                    return Err(error.context("the front does not forward requests"));
                }
                Err(_) => self.must_run()?,
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn parts(tunnel: Tunnel) -> (SocketAddr, Vec<Process>, Process) {
    let [near, far] = tunnel.processes;
    (tunnel.entry, vec![near], far)
}

fn start_node(
    node: &Node,
    case: &Case,
    threads: Option<usize>,
    place: &Place,
    dir: &Path,
) -> anyhow::Result<Tunnel> {
    let mut node = node.clone();
    if let Some(threads) = threads {
        node = node.shards(threads);
    }
    if case.concurrency() > STREAMS_BY_DEFAULT {
        node = node.streams_max(case.concurrency() * 2);
    }
    let target = place.target;
    let mut ingress = "kind = 'sites'\ntls = { cert = 'web.pem', key = 'web.key' }\n".to_owned();
    for name in (0..case.sites).map(site_name) {
        writeln!(
            ingress,
            "[[site]]\nname = '{name}'\nagent = 'a1'\ntarget = '{target}'"
        )?;
    }
    node.start_with(place, dir, &ingress)
}

/// Writes a self-signed certificate for all sites, and returns a connector that trusts it.
fn certificate(dir: &Path) -> anyhow::Result<TlsConnector> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let cert = rcgen::CertificateParams::new(["*.site.test".to_owned()])?.self_signed(&key)?;
    fs::write(dir.join("web.pem"), cert.pem())?;
    fs::write(dir.join("web.key"), key.serialize_pem())?;
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone())?;
    let config = ClientConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}
