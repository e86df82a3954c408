//! TLS from the agent of `mesh share` to a shared server that speaks HTTPS.
//!
//! Requests arrive from the proxy as plain HTTP, so the agent is the TLS client. Development servers usually have
//! self-signed certificates, which are accepted only at a loopback address, where no third party is on the way. The
//! share calls [`ShareTls::connect`] for each new connection to the shared port.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use mesh_agent::targets::server_name;
use mesh_io::clock::WallClock;
use mesh_io::net::{Socket, delegate};
use mesh_link::web_client;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::Refused;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::{TlsConnector, TlsStream};

/// The TLS client of a share whose server speaks HTTPS.
///
/// It accepts any certificate at a loopback address, and only a valid one elsewhere.
#[derive(Debug)]
pub struct ShareTls {
    name: ServerName<'static>,
    loopback: Arc<ClientConfig>,
    verified: Arc<ClientConfig>,
}

impl ShareTls {
    /// `host` is the server's name, with an optional port. Blocks while it reads the authorities of the system.
    ///
    /// # Errors
    /// If `host` is not a valid name in TLS.
    pub fn new(host: &str, clock: &WallClock) -> anyhow::Result<Self> {
        Ok(Self {
            name: server_name(host)?,
            loopback: Arc::new(certs::unauthenticated_client_config()?),
            verified: Arc::new(web_client::tls_config(None, clock)?),
        })
    }

    /// Performs the TLS handshake on `socket`, a new connection to the shared port.
    pub(super) async fn connect(
        &self,
        socket: Box<dyn Socket>,
    ) -> Result<Box<dyn Socket>, Refused> {
        // The connected address decides, because any name can resolve to another machine.
        let is_loopback = socket
            .peer_addr()
            .is_some_and(|peer| peer.ip().to_canonical().is_loopback());
        let config = if is_loopback {
            &self.loopback
        } else {
            &self.verified
        };

        let stream = TlsConnector::from(config.clone())
            .connect(self.name.clone(), socket)
            .await
            .map_err(|error| self.refusal(&error))?;
        let socket: Box<dyn Socket> = Box::new(TlsStream::Client(stream));
        Ok(if is_loopback {
            Box::new(LoopbackTls { socket })
        } else {
            socket
        })
    }

    /// Turns a failed handshake into a refusal with a remedy.
    fn refusal(&self, error: &io::Error) -> Refused {
        let cause = error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>());
        let remedy = if matches!(cause, Some(rustls::Error::InvalidCertificate(_))) {
            "use a name of the certificate and set SSL_CERT_FILE to its CA, or share localhost on the server's machine"
        } else {
            "if the server does not speak HTTPS, share it with http://"
        };
        let message = format!(
            "the TLS handshake with {} failed: {error}; {remedy}",
            self.name.to_str()
        );
        Refused::new(Reason::Refused, &message)
    }
}

/// A TLS stream that treats an orderly end of TCP as the end of file, even without `close_notify`.
///
/// Python's servers end a body that has no length in this way. No third party can forge that end on loopback. A reset
/// remains an error.
#[derive(Debug)]
struct LoopbackTls {
    socket: Box<dyn Socket>,
}

impl AsyncRead for LoopbackTls {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(
            match ready!(Pin::new(&mut self.socket).poll_read(cx, buf)) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                read => read,
            },
        )
    }
}

impl AsyncWrite for LoopbackTls {
    delegate!(socket: writes, poll_flush, poll_shutdown);
}

impl Socket for LoopbackTls {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr, rehome);
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use mesh_io::net::adopt;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[tokio::test]
    async fn only_a_loopback_address_may_have_a_self_signed_certificate() {
        let tls = ShareTls::new("localhost", &WallClock::system()).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(certs::unauthenticated_server_config().unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // The socket only reports these addresses.
        for (peer, is_accepted) in [
            ("127.0.0.2:1", true),
            ("[::1]:1", true),
            ("192.0.2.1:1", false),
        ] {
            let client = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            let client = adopt(client, peer.parse::<SocketAddr>().unwrap());
            let (server, _) = listener.accept().await.unwrap();
            match tokio::join!(tls.connect(client), acceptor.accept(server)).0 {
                Ok(_) => assert!(is_accepted, "{peer}"),
                Err(refused) => assert!(
                    !is_accepted && refused.message.contains("SSL_CERT_FILE"),
                    "{refused:?}"
                ),
            }
        }
    }
}
