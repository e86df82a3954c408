//! Starts a command in a container, and carries its input and output over the API server's WebSocket.

use std::io;

use anyhow::{Context as _, anyhow};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::stream::SplitSink;
use futures_util::{SinkExt as _, StreamExt as _};
use http::{StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use mesh_api::tap::ContainerKind;
use mesh_io::net::{BoxFuture, Socket, pipe};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use super::client::{Client, KubernetesError, TIMEOUT, encode, refusal};

/// The versions of the protocol. In both, the first byte of a message is the number of its stream.
const PROTOCOLS: &str = "v5.channel.k8s.io, v4.channel.k8s.io";
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;

/// The largest message to the server and from it, in bytes. The server sends at most 32 KiB.
const SENT_BYTES_MAX: usize = 32 << 10;
const RECEIVED_BYTES_MAX: usize = 1 << 20;

/// The most bytes of a command's error output that are kept.
const ERROR_BYTES_MAX: usize = 1024;

/// A WebSocket with several numbered streams.
pub(super) type Channels = WebSocketStream<TokioIo<Upgraded>>;

/// A running command.
pub(crate) struct Exec {
    /// Its input and output. Dropping it ends the input.
    pub(crate) socket: Box<dyn Socket>,
    /// Must run while the socket is in use. It returns why the command has ended.
    pub(crate) relay: BoxFuture<'static, String>,
}

/// Starts the `exec` command of `kind` in a running container.
pub(super) async fn start(
    client: Client<'_>,
    pod: &str,
    container: &str,
    kind: &ContainerKind,
) -> Result<Exec, KubernetesError> {
    let resource = format!("pods/{}/exec", encode(pod));
    let command = kind.exec.map(|word| format!("&command={}", encode(word)));
    let query = format!(
        "?container={}&stdin=true&stdout=true&stderr=true{}",
        encode(container),
        command.concat()
    );
    let server = open_channels(client, &resource, &query).await?;
    let (socket, far) = pipe::pair();
    let relay = Box::pin(relay(server, far));
    Ok(Exec { socket, relay })
}

/// Upgrades a request for a subresource of a pod.
pub(super) async fn open_channels(
    client: Client<'_>,
    resource: &str,
    query: &str,
) -> Result<Channels, KubernetesError> {
    let request = client
        .request("api/v1", resource, query)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, generate_key())
        .header(header::SEC_WEBSOCKET_PROTOCOL, PROTOCOLS);
    let response = timeout(TIMEOUT, client.send(request, Bytes::new())).await??;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(timeout(TIMEOUT, refusal(response)).await?);
    }
    let upgraded = hyper::upgrade::on(response).await;
    let upgraded = upgraded.map_err(|error| KubernetesError::Unavailable(error.into()))?;
    let config = WebSocketConfig::default()
        .read_buffer_size(SENT_BYTES_MAX)
        .max_frame_size(Some(RECEIVED_BYTES_MAX))
        .max_message_size(Some(RECEIVED_BYTES_MAX));
    Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Client, Some(config)).await)
}

/// Sends `input` as the first stream, until it ends.
pub(super) async fn send_input(
    mut input: impl AsyncRead + Unpin,
    to_server: &mut SplitSink<Channels, Message>,
) -> anyhow::Result<()> {
    loop {
        let mut message = BytesMut::with_capacity(SENT_BYTES_MAX);
        message.put_u8(STDIN);
        if input.read_buf(&mut message).await? == 0 {
            return Ok(());
        }
        to_server.send(Message::Binary(message.freeze())).await?;
    }
}

async fn relay(server: Channels, socket: Box<dyn Socket>) -> String {
    socket.set_reset_on_close(true);
    let (mut to_server, mut from_server) = server.split();
    let (input, mut output) = tokio::io::split(socket);
    let mut errors = Vec::new();
    let receive = async {
        while let Some(message) = from_server.next().await {
            let Message::Binary(message) = message.context("the connection to the pod failed")?
            else {
                continue;
            };
            match message.split_first() {
                Some((&STDOUT, bytes)) => output.write_all(bytes).await?,
                Some((&STDERR, bytes)) => {
                    errors.extend(bytes.iter().take(ERROR_BYTES_MAX - errors.len()));
                }
                Some((_, status)) if !status.is_empty() => return Err(exit_status(status)),
                Some(_) | None => {}
            }
        }
        Err(io::Error::other("the API server closed the connection to the pod").into())
    };
    let ended = tokio::select! {
        biased;
        ended = receive => ended,
        ended = send_input(input, &mut to_server) => ended,
    };
    match ended {
        _ if !errors.is_empty() => String::from_utf8_lossy(&errors).trim().to_owned(),
        Ok(()) => "the agent closed the connection to the pod".into(),
        Err(error) => format!("{error:#}"),
    }
}

/// Reads the `Status` object with which a command ends.
fn exit_status(json: &[u8]) -> anyhow::Error {
    let status: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    let message = status["message"].as_str();
    anyhow!("{}", message.unwrap_or("the command in the pod has ended"))
}
