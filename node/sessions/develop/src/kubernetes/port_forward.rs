//! Connects to a port on a pod's localhost, as `kubectl port-forward` does.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures_util::StreamExt as _;
use mesh_io::net::Socket;
use mesh_proto::name::NodeName;
use tokio::io::AsyncWriteExt as _;
use tokio::time::sleep;
use tokio_tungstenite::tungstenite::Message;
use tokio_util::sync::CancellationToken;

use super::KubernetesState;
use super::client::{Client, KubernetesError, encode};
use super::exec::{Channels, open_channels, send_input};

/// The numbers of the streams. Each begins with a message that has only the port.
const DATA: u8 = 0;
const ERRORS: u8 = 1;

/// The protocol cannot close one direction. After the client's last byte, a silence of this length ends the connection.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct PodConnection(Box<Channels>);

impl PodConnection {
    /// A closed port fails only in [`Self::relay`].
    pub(crate) async fn open(
        kubernetes: &Arc<KubernetesState>,
        namespace: &NodeName,
        pod: &str,
        port: u16,
    ) -> Result<Self, String> {
        let client = Client {
            kubernetes,
            namespace,
        };
        let resource = format!("pods/{}/portforward", encode(pod));
        match open_channels(client, &resource, &format!("?ports={port}")).await {
            Ok(channels) => Ok(Self(Box::new(channels))),
            Err(error @ KubernetesError::Rejected(_)) => Err(format!(
                "{error}; the agent's Role needs `get` and `create` on pods/portforward"
            )),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns whether the pod has closed the connection, so that the client has all its data.
    pub(crate) async fn relay(self, client: &mut Box<dyn Socket>) -> anyhow::Result<bool> {
        let (mut to_pod, mut from_pod) = (*self.0).split();
        let (input, mut output) = tokio::io::split(client);
        let sent = CancellationToken::new();
        let send = async {
            // After an error, the other direction may still have the pod's last response.
            let _ = send_input(input, &mut to_pod).await;
            sent.cancel();
            std::future::pending().await
        };
        let receive = async {
            let mut has_begun = [false; 2];
            loop {
                let message = tokio::select! {
                    biased;
                    message = from_pod.next() => message.context("the API server closed the connection")??,
                    () = async { sent.cancelled().await; sleep(HALF_CLOSE_TIMEOUT).await; } => return Ok(false),
                };
                let message = match message {
                    Message::Binary(message) => message,
                    Message::Close(_) => return Ok(true),
                    Message::Text(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {
                        continue;
                    }
                };
                match message.split_first() {
                    Some((&stream @ (DATA | ERRORS), _)) if !has_begun[usize::from(stream)] => {
                        has_begun[usize::from(stream)] = true;
                    }
                    Some((&DATA, bytes)) => {
                        output.write_all(bytes).await?;
                        output.flush().await?;
                    }
                    Some((&ERRORS, text)) => bail!("{}", String::from_utf8_lossy(text)),
                    Some(_) | None => {}
                }
            }
        };
        tokio::select! {
            biased;
            ended = receive => ended,
            never = send => never,
        }
    }
}
