//! One reverse connection: its upgrade, and the answer to the agent's `CONNECT`.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use mesh_api::admin_api::ApiError;
use mesh_api::workload::{
    EARLIER_CONNECTIONS_HEADER, SERVICE, TAP_HEADER, UPGRADE, WARNING_HEADER, read_head,
};
use mesh_io::net::{Socket, pipe};
use mesh_io::tasks::Tasks;
use mesh_proto::wire::clean_message;
use percent_encoding::percent_decode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::Intercept;
use crate::api::{ApiFailure, WorkloadApi};

/// The longest wait for the agent's response, after the dial.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for the orderly end of an unused connection.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

const ERROR_BYTES_MAX: u64 = 4096;

/// An upgraded stream to the workload API. Volumes and the ports of pods use it too.
pub(crate) struct WorkloadStream {
    pub(crate) socket: Box<dyn Socket>,
    /// Moves the bytes between `socket` and the tunnel.
    forwarding: Tasks,
}

/// The traffic that an intercept misses.
pub(crate) struct Gaps {
    /// The number of connections from before it.
    pub(super) earlier: u64,
    /// Whether it misses the connections from inside a pod.
    pub(super) is_by_taps: bool,
    /// The agent's description of anything else.
    pub(super) warning: Option<String>,
}

impl WorkloadStream {
    /// Opens a reverse connection. Also returns what the intercept does not apply to.
    pub(super) async fn open(api: &WorkloadApi, uri: &str) -> Result<(Self, Gaps), ApiFailure> {
        Self::upgrade(api, uri, UPGRADE).await
    }

    /// Like [`Self::open`], for any protocol.
    pub(crate) async fn upgrade(
        api: &WorkloadApi,
        uri: &str,
        protocol: &str,
    ) -> Result<(Self, Gaps), ApiFailure> {
        let request = format!(
            "GET {uri} HTTP/1.1\r\nHost: {SERVICE}\r\nConnection: upgrade\r\nUpgrade: {protocol}\r\n\r\n"
        );
        let (connection, head) = Self::request(api, &request).await?;
        let mut headers = [httparse::EMPTY_HEADER; 16];
        let mut response = httparse::Response::new(&mut headers);
        let status = response.parse(head.as_bytes()).ok().and(response.code);
        if status != Some(101) {
            return Err(failure(
                api.agent.as_str(),
                status.unwrap_or(502),
                &connection.close().await,
            ));
        }
        let header = |name: &str| {
            let mut headers = response.headers.iter();
            let value = headers
                .find(|header| header.name.eq_ignore_ascii_case(name))?
                .value;
            Some(clean_message(&percent_decode(value).decode_utf8_lossy()))
        };
        let earlier = header(EARLIER_CONNECTIONS_HEADER).and_then(|count| count.parse().ok());
        let gaps = Gaps {
            earlier: earlier.unwrap_or(0),
            is_by_taps: header(TAP_HEADER).is_some(),
            warning: header(WARNING_HEADER),
        };
        Ok((connection, gaps))
    }

    /// Ends an intercept at the agent. If that fails, the intercept expires there.
    pub(super) async fn delete(api: &WorkloadApi, uri: &str) {
        let request = format!("DELETE {uri} HTTP/1.1\r\nHost: {SERVICE}\r\n\r\n");
        if let Ok((connection, _)) = Self::request(api, &request).await {
            connection.close().await;
        }
    }

    /// Waits for `CONNECT`. Returns `false` if the connection ends instead. After a cancellation, only close it.
    pub(super) async fn is_requested(&mut self) -> bool {
        read_head(&mut self.socket)
            .await
            .is_ok_and(|head| head.starts_with("CONNECT "))
    }

    /// Answers `CONNECT`. The destination is always the intercept's port, whichever the agent has named.
    pub(super) async fn serve(mut self, intercept: Arc<Intercept>) {
        let program = match intercept.local.connect().await {
            Ok(program) => program,
            Err(error) => return self.refuse(&intercept, &error).await,
        };
        if self.send("HTTP/1.1 200 OK\r\n\r\n").await.is_ok() {
            let recorder = &intercept.context.recorder;
            Box::pin(recorder.serve(&intercept.route(), self.socket, program)).await;
            self.forwarding.join_all().await;
        }
    }

    /// Forwards a connection to its end. After an error, the client gets a reset.
    pub(crate) async fn relay(mut self, client: Box<dyn Socket>) {
        if mesh_io::forward::sockets(client, self.socket).await.is_ok() {
            self.forwarding.shutdown(CLOSE_GRACE).await;
        }
    }

    /// Closes in order, and returns the last bytes from the agent.
    pub(crate) async fn close(mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        let finish = async {
            let _ = self.socket.shutdown().await;
            let _ = (&mut self.socket)
                .take(ERROR_BYTES_MAX)
                .read_to_end(&mut rest)
                .await;
            self.forwarding.join_all().await;
        };
        let _ = timeout(CLOSE_GRACE, finish).await;
        rest
    }

    async fn refuse(mut self, intercept: &Intercept, error: &io::Error) {
        let port = format!(
            "{}'s port {}",
            intercept.context.flag.user(),
            intercept.local.port
        );
        let reason = if error.kind() == ErrorKind::ConnectionRefused {
            format!("nothing listens on {port}")
        } else {
            format!("cannot connect to {port}: {error}")
        };
        let response = format!(
            "HTTP/1.1 502 Bad Gateway\r\nContent-Length: {}\r\n\r\n{reason}",
            reason.len()
        );
        let _ = self.send(&response).await;
        intercept
            .context
            .recorder
            .failed(&intercept.route(), &reason);
        intercept.warn(format!(
            "a request to {} failed: {reason}",
            intercept.service
        ));
        self.close().await;
    }

    /// Sends a request on a new connection, and returns the head of the response.
    async fn request(api: &WorkloadApi, request: &str) -> Result<(Self, String), ApiFailure> {
        let (socket, forward) = pipe::from_tunnel(Box::pin(api.dial()).await?);
        let mut forwarding = Tasks::new("reverse connection");
        // The socket returns the errors too.
        forwarding.spawn(async { drop(forward.await) });
        let exchange = Box::pin(async {
            let socket = Box::new(api.handshake(socket).await?);
            let mut connection = Self { socket, forwarding };
            connection.send(request).await?;
            let head = read_head(&mut connection.socket).await?;
            anyhow::Ok((connection, head))
        });
        timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| {
                ApiFailure::Temporary(format!("the request to {} failed: {error:#}", api.agent))
            })
    }

    async fn send(&mut self, text: &str) -> io::Result<()> {
        self.socket.write_all(text.as_bytes()).await?;
        self.socket.flush().await
    }
}

fn failure(agent: &str, status: u16, body: &[u8]) -> ApiFailure {
    let message = match serde_json::from_slice(body) {
        Ok(ApiError { error }) => clean_message(&error),
        Err(_) if status == 404 => format!("{agent} does not support intercepts: upgrade it"),
        Err(_) => format!("{agent} responded with status {status}"),
    };
    match status {
        408 | 429 | 500.. => ApiFailure::Temporary(message),
        _ => ApiFailure::Final(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_is_retried_but_refusals_are_not() {
        let body = br#"{"error": "no"}"#;
        for status in [429, 503] {
            assert_eq!(
                failure("a1", status, body),
                ApiFailure::Temporary("no".into())
            );
        }
        for status in [400, 403, 404, 409, 410] {
            assert_eq!(failure("a1", status, body), ApiFailure::Final("no".into()));
        }
        assert!(failure("a1", 404, b"").to_string().ends_with("upgrade it"));
    }
}
