//! Reloads of the keys of an ingress that restrict access, as open connections see them.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use certs::Kind;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mesh_harness::pki::Pki;
use mesh_harness::processes::CLUSTER;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe, web};
use rustls::{ClientConfig, HandshakeKind, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, site};

pub(super) const CLIENT_CA: &str = "auth = { client_ca = 'clients.pem' }";
pub(super) const INGRESS_FILE: &str = "conf.d/ingress.toml";

/// Returns an ingress for [`INGRESS_FILE`], from which the other files are one directory up.
pub(super) fn ingress(kind: &str, listen: SocketAddr, more: &str) -> String {
    let more = ["web.", "tokens.", "clients."]
        .iter()
        .fold(more.to_owned(), |more, file| {
            more.replace(file, &format!("../{file}"))
        });
    format!("[[ingress]]\nkind = '{kind}'\nlisten = '{listen}'\n{more}\n")
}

/// Starts a deployment whose `clients.pem` has the authority of the user `alice`.
fn start(ingress: impl FnOnce(&Websites) -> String) -> Result<Websites> {
    let mut mesh = Websites::new()?;
    mesh.fleet.issue(Kind::User, "alice")?;
    mesh.write("clients.pem", mesh.fleet.pki.authority().ca_pem())?;
    mesh.write(INGRESS_FILE, &ingress(&mesh))?;
    mesh.start(&[])?;
    Ok(mesh)
}

/// Replaces a file, and waits until the proxy has applied it.
pub(super) fn reload(mesh: &mut Websites, file: &str, text: &str) -> Result {
    mesh.nodes[0].reloads_after(|| mesh.write(file, text))
}

pub(super) async fn connect_tls(mesh: &Websites, as_alice: bool) -> Result<TlsStream<TcpStream>> {
    handshake(mesh, TcpStream::connect(mesh.secure).await?, as_alice).await
}

async fn handshake(
    mesh: &Websites,
    socket: TcpStream,
    as_alice: bool,
) -> Result<TlsStream<TcpStream>> {
    let name = "shop.example.localhost".try_into()?;
    Ok(connector(mesh, as_alice)?.connect(name, socket).await?)
}

fn connector(mesh: &Websites, as_alice: bool) -> Result<TlsConnector> {
    let certificate = |file| CertificateDer::from_pem_file(mesh.dir().join(file));
    let mut roots = RootCertStore::empty();
    roots.add(certificate("web.pem")?)?;
    let builder = ClientConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let config = if as_alice {
        let key = PrivateKeyDer::from_pem_file(mesh.dir().join("alice.key"))?;
        builder.with_client_auth_cert(vec![certificate("alice.pem")?], key)?
    } else {
        builder.with_no_client_auth()
    };
    Ok(Arc::new(config).into())
}

/// One HTTP connection, whose requests reach `target` through an `http` ingress and through the site `localhost`.
struct KeptConnection {
    sender: SendRequest<Empty<Bytes>>,
    path: String,
    _task: JoinSet<hyper::Result<()>>,
}

impl KeptConnection {
    async fn new(
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        target: SocketAddr,
    ) -> Result<Self> {
        let (sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok(Self {
            sender,
            path: format!("/client/a1/http/{target}/"),
            _task: task,
        })
    }

    async fn status(&mut self, token: Option<&str>) -> Result<u16> {
        let mut request = Request::get(&self.path).header("host", "localhost");
        if let Some(token) = token {
            request = request.header("x-mesh-token", token);
        }
        self.sender.ready().await?;
        let response = self
            .sender
            .send_request(request.body(Empty::new())?)
            .await?;
        let status = response.status().as_u16();
        response.collect().await?;
        Ok(status)
    }
}

pub(super) async fn echoes(socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<bool> {
    let exchange = async {
        socket.write_u8(7).await?;
        socket.flush().await?;
        socket.read_u8().await
    };
    Ok(tokio::time::timeout(probe::PATIENCE, exchange)
        .await?
        .is_ok())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_auth_applies_to_kept_connections() -> Result {
    let target = web::start().await?;
    let mut mesh = start(|mesh| ingress("http", mesh.plain, ""))?;
    let plain = mesh.plain;
    let mut client = KeptConnection::new(TcpStream::connect(plain).await?, target.addr).await?;
    assert_eq!(client.status(None).await?, 200);
    reload(&mut mesh, INGRESS_FILE, &ingress("http", plain, TOKEN_AUTH))?;
    assert_eq!(client.status(None).await?, 401);
    assert_eq!(client.status(Some(TOKEN)).await?, 200);

    // With TLS, the port serves no further request in the clear.
    let secured = ingress("http", plain, &format!("{TOKEN_AUTH}\n{TLS}"));
    reload(&mut mesh, INGRESS_FILE, &secured)?;
    assert!(client.status(Some(TOKEN)).await.is_err());
    let socket = handshake(&mesh, TcpStream::connect(plain).await?, false).await?;
    let mut client = KeptConnection::new(socket, target.addr).await?;
    assert_eq!(client.status(None).await?, 401);
    assert_eq!(client.status(Some(TOKEN)).await?, 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_connections_need_a_certificate_of_the_current_authorities() -> Result {
    let target = web::start().await?;
    let other = Pki::new(CLUSTER)?.authority().ca_pem().to_owned();
    for kind in ["http", "sites"] {
        let config = |mesh: &Websites, auth: &str| {
            ingress(kind, mesh.secure, &format!("{TLS}\n{auth}"))
                + &site("shop", target.addr, "").replace("shop.example.", "")
        };
        let mut mesh = start(|mesh| config(mesh, ""))?;
        let mut anonymous =
            KeptConnection::new(connect_tls(&mesh, false).await?, target.addr).await?;
        assert_eq!(anonymous.status(None).await?, 200);
        let protected = config(&mesh, CLIENT_CA);
        reload(&mut mesh, INGRESS_FILE, &protected)?;
        assert_eq!(anonymous.status(None).await?, 421, "{kind}");

        let both = format!("{}{other}", mesh.fleet.pki.authority().ca_pem());
        for (authorities, status) in [(&both, 200), (&other, 421)] {
            let mut alice =
                KeptConnection::new(connect_tls(&mesh, true).await?, target.addr).await?;
            assert_eq!(alice.status(None).await?, 200);
            reload(&mut mesh, "clients.pem", authorities)?;
            assert_eq!(alice.status(None).await?, status, "{kind}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_auth_ends_anonymous_connections_of_a_tcp_ingress() -> Result {
    let target = Service::echo().await?;
    let backend = format!("agent = 'a1'\ntarget = '{}'", target.addr);
    let config = |mesh: &Websites, of_plain: &str, of_secure: &str| {
        ingress("tcp", mesh.plain, &format!("{backend}\n{of_plain}"))
            + &ingress(
                "tcp",
                mesh.secure,
                &format!("{backend}\n{TLS}\n{of_secure}"),
            )
    };
    let mut mesh = start(|mesh| config(mesh, "", ""))?;
    let mut plain = TcpStream::connect(mesh.plain).await?;
    let mut secure = connect_tls(&mesh, false).await?;
    assert!(echoes(&mut plain).await? && echoes(&mut secure).await?);

    let protected = config(&mesh, &format!("{TLS}\n{CLIENT_CA}"), CLIENT_CA);
    reload(&mut mesh, INGRESS_FILE, &protected)?;
    probe::until("both connections end", || target.open() == 0).await?;
    assert!(!echoes(&mut plain).await? && !echoes(&mut secure).await?);
    let socket = TcpStream::connect(mesh.plain).await?;
    assert!(echoes(&mut handshake(&mesh, socket, true).await?).await?);
    assert!(echoes(&mut connect_tls(&mesh, true).await?).await?);

    // The handshake of this connection uses the authority from before the reload.
    let early = TcpStream::connect(mesh.secure).await?;
    let other = Pki::new(CLUSTER)?.authority().ca_pem().to_owned();
    reload(&mut mesh, "clients.pem", &other)?;
    if let Ok(mut late) = handshake(&mesh, early, true).await {
        assert!(!echoes(&mut late).await?);
    }
    assert_eq!(target.accepted(), 4);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_authorities_of_targets_are_reloaded() -> Result {
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    let key = PrivateKeyDer::from_pem_slice(issued.signing_key.serialize_pem().as_bytes())?;
    let tls = ServerConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key)?;
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let target = Service::start(move |stream, _| {
        let handshake = acceptor.accept(stream);
        async move {
            let mut stream = handshake.await?;
            while stream.read(&mut [0; 4096]).await? > 0 {
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
            }
            Ok(())
        }
    })
    .await?;
    let mut mesh = start(|mesh| ingress("http", mesh.plain, "upstream_ca = 'clients.pem'"))?;
    let mut client =
        KeptConnection::new(TcpStream::connect(mesh.plain).await?, target.addr).await?;
    client.path = client.path.replace("http", "https");
    assert_eq!(client.status(None).await?, 502);
    let unrelated = fs::read_to_string(mesh.dir().join("clients.pem"))?;
    for (authorities, status) in [(issued.cert.pem(), 204), (unrelated, 502)] {
        reload(&mut mesh, "clients.pem", &authorities)?;
        assert_eq!(client.status(None).await?, status);
    }
    Ok(())
}

/// Makes a request, which also receives the tickets, and returns whether the handshake was a resumed one.
async fn resumes(mesh: &Websites, client: &TlsConnector) -> Result<bool> {
    let socket = TcpStream::connect(mesh.secure).await?;
    socket.set_nodelay(true)?;
    let mut stream = client
        .connect("shop.example.localhost".try_into()?, socket)
        .await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    stream.read_u8().await?;
    Ok(stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_visitor_resumes_tls_until_a_certificate_is_required() -> Result {
    let config =
        |mesh: &Websites, auth: &str| ingress("http", mesh.secure, &format!("{TLS}\n{auth}"));
    let mut mesh = start(|mesh| config(mesh, ""))?;
    let (visitor, alice) = (connector(&mesh, false)?, connector(&mesh, true)?);
    assert!(!resumes(&mesh, &visitor).await? && !resumes(&mesh, &alice).await?);
    // More than the sessions that rustls keeps in memory.
    for _ in 0..300 {
        assert!(!resumes(&mesh, &connector(&mesh, false)?).await?);
    }
    assert!(resumes(&mesh, &visitor).await?);
    let [token, certificate] = [TOKEN_AUTH, CLIENT_CA].map(|auth| config(&mesh, auth));
    reload(&mut mesh, INGRESS_FILE, &token)?;
    assert!(resumes(&mesh, &visitor).await?);
    reload(&mut mesh, INGRESS_FILE, &certificate)?;
    assert!(resumes(&mesh, &visitor).await.is_err());
    for _ in 0..2 {
        assert!(!resumes(&mesh, &alice).await?);
    }
    Ok(())
}
