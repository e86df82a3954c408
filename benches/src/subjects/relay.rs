//! Our own relays, as reference values: two hops that copy bytes, either plain, over TLS with one TCP connection per
//! stream, or over QUIC.

mod quic;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Builder;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Place, Subject, Tunnel};
use crate::process::Process;

/// The size of a copy buffer in bytes, one for each direction.
const BUFFER_BYTES: usize = 64 << 10;

const BACKLOG: u32 = 4096;

/// The name in the relay's certificate.
const SERVER_NAME: &str = "relay.test";

/// The files in the directory of a relay.
const CERT: &str = "cert.pem";
const KEY: &str = "key.pem";

/// A relay, whose hops are processes of this program.
#[derive(Debug)]
pub(crate) enum Relay {
    /// TCP between the hops.
    Plain,
    /// TLS between the hops.
    Tls,
    /// One QUIC connection between the hops.
    Quic,
}

impl Subject for Relay {
    fn name(&self) -> &str {
        match self {
            Self::Plain => "plain relay",
            Self::Tls => "TLS relay",
            Self::Quic => "QUIC relay",
        }
    }

    fn start(&self, place: &Place, dir: &Path) -> anyhow::Result<Tunnel> {
        let entry = SocketAddr::new(place.entry, place.port()?);
        let middle = SocketAddr::new(place.far, place.port()?);
        let (outer, inner) = match self {
            Self::Plain => ("plain", "plain"),
            Self::Tls => ("tls-near", "tls-far"),
            Self::Quic => ("quic-near", "quic-far"),
        };
        if !matches!(self, Self::Plain) {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
            let cert =
                rcgen::CertificateParams::new([SERVER_NAME.to_owned()])?.self_signed(&key)?;
            fs::write(dir.join(CERT), cert.pem())?;
            fs::write(dir.join(KEY), key.serialize_pem())?;
        }
        let this = std::env::current_exe()?;
        let mut near = place.near_command(&this);
        near.args(["relay", "--hop", outer])
            .args(["--listen", &entry.to_string()])
            .args(["--to", &middle.to_string()]);
        let mut far = place.far_command(&this);
        far.args(["relay", "--hop", inner])
            .args(["--listen", &middle.to_string()])
            .args(["--to", &place.target.to_string()]);
        Ok(Tunnel {
            entry,
            processes: [
                Process::start(near, dir, "near")?,
                Process::start(far, dir, "far")?,
            ],
            _link: None,
        })
    }
}

/// Arguments of one hop.
#[derive(Debug, Args)]
pub(crate) struct HopArgs {
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    to: SocketAddr,
    #[arg(long)]
    hop: Hop,
}

/// The role and protocol of a hop.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Hop {
    Plain,
    TlsNear,
    TlsFar,
    QuicNear,
    QuicFar,
}

/// Runs one hop until the process is killed. The working directory must contain its certificate.
pub(crate) fn serve(args: &HopArgs) -> anyhow::Result<()> {
    let (listen, to) = (args.listen, args.to);
    let cert = || CertificateDer::from_pem_file(CERT).context(CERT);
    let key = || PrivateKeyDer::from_pem_file(KEY).context(KEY);
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let tls = match args.hop {
            Hop::Plain => Tls::Plain,
            Hop::TlsNear => Tls::Out(TlsConnector::from(Arc::new(client_config(cert()?)?))),
            Hop::TlsFar => Tls::In(TlsAcceptor::from(Arc::new(server_config(cert()?, key()?)?))),
            Hop::QuicNear => return quic::near(bind(listen)?, to, cert()?).await,
            Hop::QuicFar => return quic::far(listen, to, cert()?, key()?).await,
        };
        let listener = bind(listen)?;
        loop {
            let (socket, _) = listener.accept().await?;
            let tls = tls.clone();
            // An error affects only one connection, and is detected by its measurement.
            tokio::spawn(async move {
                let _ = relay(socket, to, &tls).await;
            });
        }
    })
}

fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket.listen(BACKLOG)?)
}

fn client_config(cert: CertificateDer<'static>) -> anyhow::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(cert)?;
    Ok(ClientConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth())
}

fn server_config(
    cert: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
) -> anyhow::Result<ServerConfig> {
    Ok(ServerConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![cert], key)?)
}

#[derive(Clone)]
enum Tls {
    Plain,
    Out(TlsConnector),
    In(TlsAcceptor),
}

async fn relay(socket: TcpStream, to: SocketAddr, tls: &Tls) -> anyhow::Result<()> {
    socket.set_nodelay(true)?;
    match tls {
        Tls::Plain => copy(socket, connect(to).await?).await,
        Tls::Out(connector) => {
            let name = ServerName::try_from(SERVER_NAME)?;
            copy(socket, connector.connect(name, connect(to).await?).await?).await
        }
        Tls::In(acceptor) => {
            let socket = acceptor.accept(socket).await?;
            copy(socket, connect(to).await?).await
        }
    }
}

async fn connect(to: SocketAddr) -> anyhow::Result<TcpStream> {
    let socket = TcpStream::connect(to).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

async fn copy<A, B>(mut a: A, mut b: B) -> anyhow::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    copy_bidirectional_with_sizes(&mut a, &mut b, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}
