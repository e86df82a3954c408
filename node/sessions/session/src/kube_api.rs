//! `--kube-api`: an HTTPS server that in-cluster clients use as their API server. It forwards to `service:kube`, so
//! Kubernetes sees the user. Its token and its authority are valid only in this session.

mod relay;
mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use mesh_api::kube;
use mesh_api::workload::{Workload, is_host_name, sha256};
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{self, BoxFuture, Listener, Socket};
use mesh_quic::random::Random;
use mesh_user::forward::{ConnectionRelay, Forwarder};
use mesh_user::spec::Local;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::relay::KubeRelay;
use super::api::WorkloadApi;
use super::control::SessionInfo;
use super::isolation::Mode;
use super::listener::OwnerListener;
use super::network::{Side, Sides};
use super::services::{LocalService, hosts_entries};

/// Not 127.0.0.1, whose ports the session mirrors on the host.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 30, 43);

const HTTPS_PORT: u16 = 443;

/// The names of the API server in a pod.
const NAMES: [&str; 3] = [
    "kubernetes.default",
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
];

/// The most connections at one time. Each watch needs one.
const CONNECTIONS_MAX: usize = 1024;

/// The server. Dropping it cuts its connections.
pub(super) struct KubeApi {
    service: LocalService,
    /// The token and the authority's certificate, by path.
    pub(super) files: BTreeMap<PathBuf, Bytes>,
    _forwarder: Forwarder,
    _cut: DropGuard,
}

impl KubeApi {
    /// `directory` is that of the session, and `own_ports` are those of the developer's program. `rejected` is notified
    /// of connections of other users.
    pub(super) async fn start(
        api: &WorkloadApi,
        cluster_domain: &str,
        mode: Mode,
        directory: &Path,
        own_ports: &[u16],
        rejected: Arc<Notify>,
    ) -> Result<Self> {
        let is_reserved = own_ports.contains(&HTTPS_PORT);
        let wanted = SocketAddr::from((ADDRESS, if is_reserved { 0 } else { HTTPS_PORT }));
        let listener = listen(wanted, mode, directory, rejected).await?;
        let address = listener.local_addr()?;
        let mut names = Vec::from(NAMES.map(String::from));
        let full = format!("kubernetes.default.svc.{cluster_domain}");
        names.extend(Some(full).filter(|name| is_host_name(name)));
        names.dedup();
        let (acceptor, authority) =
            tls::generate(names.clone()).context("cannot create a certificate for --kube-api")?;
        let token = HEXLOWER.encode(&Random::system().bytes::<32>());
        let request = api.dial_request(kube::SERVICE.parse()?)?;
        let cut = CancellationToken::new();
        let relay = KubeRelay {
            acceptor,
            token_sha256: sha256(token.as_bytes()),
            dialer: api.dialer.clone(),
            request: request.clone(),
            executor: TrackedExecutor::new(cut.clone()),
        };
        let serve: ConnectionRelay = Arc::new(move |client| Box::pin(relay.clone().serve(client)));
        let bound = vec![((listener, Local::Tcp(address)), request)];
        let account = Path::new(kube::SERVICE_ACCOUNT);
        Ok(Self {
            service: LocalService {
                name: kube::SERVICE.parse()?,
                address,
                local: address,
                names,
                is_udp: false,
            },
            files: BTreeMap::from([
                (account.join("token"), Bytes::from(token)),
                (account.join("ca.crt"), Bytes::from(authority)),
            ]),
            _forwarder: Forwarder::with_listeners(
                api.dialer.clone(),
                bound,
                CONNECTIONS_MAX,
                Some(serve),
            ),
            _cut: cut.drop_guard(),
        })
    }

    /// Adds the variables by which clients find this server, and removes what its files and names replace.
    pub(super) fn add_to(&self, workload: &mut Workload) {
        let port = self.service.address.port();
        for (name, value) in [
            ("KUBERNETES_SERVICE_HOST", ADDRESS.to_string()),
            ("KUBERNETES_SERVICE_PORT", port.to_string()),
            ("KUBERNETES_SERVICE_PORT_HTTPS", port.to_string()),
        ] {
            workload.withheld.remove(name);
            workload.variables.insert(name.into(), value);
        }
        (workload.withheld).retain(|name, _| {
            name != kube::SERVICE_ACCOUNT && !self.files.contains_key(Path::new(name))
        });
        (workload.file_versions).retain(|path, _| !self.files.contains_key(path));
        // An agent that offers the namespace `default` has a service with these names.
        for service in &mut workload.services {
            service
                .names
                .retain(|name| !self.service.names.contains(name));
        }
    }

    /// Returns the lines for a hosts file.
    pub(super) fn hosts_entries(&self, origin: &str) -> String {
        hosts_entries(std::slice::from_ref(&self.service), origin)
    }

    /// Adds the URL to `info`. Fails if a file is withheld, because clients would use other credentials or none.
    pub(super) fn describe(&self, info: &mut SessionInfo) -> Result<()> {
        let mut withheld = info.withheld_files.iter();
        if let Some((path, why)) =
            withheld.find(|(path, _)| self.files.contains_key(Path::new(path.as_str())))
        {
            bail!(
                "--kube-api cannot create {path} ({why}): use a kubeconfig from `mesh kube login` instead"
            );
        }
        info.kube_api = Some(format!("https://{}", self.service.address));
        Ok(())
    }
}

/// Returns a listener that other local accounts cannot use.
async fn listen(
    address: SocketAddr,
    mode: Mode,
    directory: &Path,
    rejected: Arc<Notify>,
) -> Result<Box<dyn Listener>> {
    let failed = || {
        format!("--kube-api cannot listen on {address} (--reserve-port 443 selects another port)")
    };
    match mode {
        Mode::Namespace => {
            let sides = Sides::new(directory);
            let listener = sides.listen(Side::Namespace, address).await;
            Ok(Box::new(NamespaceListener(listener.with_context(failed)?)))
        }
        Mode::Container => {
            let listener = OwnerListener::bind(address, rejected).with_context(failed)?;
            Ok(Box::new(listener))
        }
        Mode::Host => {
            bail!("--kube-api needs files, and --names creates none: leave out one of them")
        }
    }
}

/// A listener that only the commands of the session can reach.
#[derive(Debug)]
struct NamespaceListener(TcpListener);

impl Listener for NamespaceListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let (stream, peer) = self.0.accept().await?;
            Ok(net::adopt(stream, peer))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}
