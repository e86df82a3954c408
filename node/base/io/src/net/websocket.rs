//! A stream of bytes in the binary messages of a WebSocket, which is the only upgrade that many load balancers pass.

use std::future::ready;
use std::io;

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
pub use tokio_tungstenite::tungstenite::handshake::client::generate_key;
pub use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
pub use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

use super::{BoxFuture, ByteStream};

/// The largest received message, and the most unsent bytes. A TLS record fits several times.
const MESSAGE_BYTES_MAX: usize = 128 << 10;

const READ_BUFFER_BYTES: usize = 8 << 10;

/// Wraps a socket whose upgrade is complete. Written bytes are sent at a flush.
pub fn byte_stream<'a>(
    socket: Box<dyn ByteStream + 'a>,
    role: Role,
) -> BoxFuture<'a, Box<dyn ByteStream + 'a>> {
    Box::pin(async move {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(MESSAGE_BYTES_MAX)
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX));
        let websocket = WebSocketStream::from_raw_socket(socket, role, Some(config)).await;
        let (sink, messages) = websocket.split();
        let reader = StreamReader::new(messages.map(payload));
        let sink = sink.sink_map_err(io::Error::other).with(message);
        let writer = SinkWriter::new(CopyToBytes::new(sink));
        Box::new(tokio::io::join(reader, writer)) as Box<dyn ByteStream + 'a>
    })
}

fn payload(received: tokio_tungstenite::tungstenite::Result<Message>) -> io::Result<Bytes> {
    match received.map_err(io::Error::other)? {
        Message::Binary(bytes) => Ok(bytes),
        Message::Text(_) => Err(io::Error::other("the WebSocket has a text message")),
        Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_) => {
            Ok(Bytes::new())
        }
    }
}

fn message(bytes: Bytes) -> std::future::Ready<io::Result<Message>> {
    ready(Ok(Message::Binary(bytes)))
}
