//! A stream to the proxy's admin API.

use std::io;
use std::pin::Pin;
use std::sync::Weak;
use std::task::{Context, Poll};
use std::time::Duration;

use mesh_io::net::delegate;
use mesh_link::connect::FrameStream;
use mesh_link::dial::DialFailure;
use mesh_link::quic::{RecvStream, SendStream, frames, identity};
use mesh_proto::name::NodeName;
use mesh_proto::wire::{Answer, Open, OpenAdmin};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::ClientContext;
use super::dial::{self, DialError};

/// How long a proxy may take to open the stream.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// A stream to a proxy's admin API. It keeps its connection open.
#[derive(Debug)]
pub struct AdminStream {
    send: SendStream,
    recv: RecvStream,
    certificate: Vec<u8>,
    _in_use: TaskTrackerToken,
}

impl AdminStream {
    /// The certificate of the proxy, in DER.
    #[doc(hidden)]
    #[must_use]
    pub fn proxy_certificate(&self) -> &[u8] {
        &self.certificate
    }
}

pub(super) async fn administer(
    context: &ClientContext,
) -> Result<(NodeName, AdminStream), DialError> {
    let wait_max = context.config.wait_max;
    let (connection, _in_use) =
        tokio::time::timeout(wait_max, dial::acquire_for_request(context, &Weak::new()))
            .await
            .map_err(|_| DialError::NoProxy { waited: wait_max })??;
    let proxy = connection.proxy.clone();
    let request = async {
        let open =
            frames::encode(&Open::Admin(OpenAdmin::default())).map_err(DialFailure::Encode)?;
        match FrameStream::request(&connection.quic, &open).await? {
            (stream, Answer::Opened(_)) => Ok(stream),
            (_, Answer::Refused(refused)) => Err(DialFailure::Refused(refused)),
        }
    };
    let FrameStream { send, recv, .. } = tokio::time::timeout(ANSWER_DEADLINE, request)
        .await
        .unwrap_or(Err(DialFailure::Timeout))
        .map_err(|failure| DialError::of(failure, proxy.clone(), ANSWER_DEADLINE))?;
    connection.mark_answered();
    let certificate = identity::certificate(&connection.quic);
    Ok((
        proxy,
        AdminStream {
            send,
            recv,
            certificate: certificate.map(|der| der.to_vec()).unwrap_or_default(),
            _in_use,
        },
    ))
}

impl AsyncRead for AdminStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.recv), cx, buffer)
    }
}

impl AsyncWrite for AdminStream {
    delegate!(send: writes, poll_flush, poll_shutdown);
}
