//! One round of attempts to connect: tries the candidates, a short delay apart, until a proxy has accepted this user.

use std::net::SocketAddr;

use certs::Kind;
use futures_util::stream::FuturesUnordered;
use mesh_proto::close::CloseCode;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Answer, Open, OpenControl};

use super::ClientContext;
use super::candidates::Candidates;
use super::connection::UserConnection;
use super::event::ConnectFailure;
use crate::connect::{self, ClientRole, ConnectError, Connector, FrameStream};
use crate::net::race::Race;
use crate::quic::{Endpoint, frames, identity, transport};

/// The most streams that a proxy may open to a user. Proxies open none.
const INCOMING_STREAMS_MAX: u32 = 1;

/// A connection with its control stream.
pub(super) type Accepted = (UserConnection, FrameStream);

/// Returns the first connection that succeeds, or all failures. The other attempts are dropped, which closes their
/// sockets.
pub(super) async fn round(
    context: &ClientContext,
    candidates: &mut Candidates,
) -> Result<Accepted, Vec<ConnectFailure>> {
    candidates.begin();
    let config = &context.config;
    let names: FuturesUnordered<_> = config
        .proxies
        .iter()
        .map(|address| async move {
            connect::resolve(&*context.network, address, config.quic.handshake_timeout)
                .await
                .map_err(|error| failure(address.clone(), &error))
        })
        .collect();
    let attempt = |remote: SocketAddr| async move {
        let result = Box::pin(attempt(context, remote)).await;
        result.map_err(|error| failure(remote.to_string(), &error))
    };
    Race::QUIC.run(candidates, names, attempt).await
}

fn failure(at: String, error: &ConnectError) -> ConnectFailure {
    ConnectFailure {
        at,
        kind: error.kind(),
        message: error.to_string(),
    }
}

async fn attempt(context: &ClientContext, remote: SocketAddr) -> Result<Accepted, ConnectError> {
    let connector = Connector::new(context.endpoint_parts(), ClientRole::User, remote);
    let endpoint = connector.bind()?.endpoint;
    let timeout = context.config.quic.handshake_timeout;
    let result = tokio::time::timeout(timeout, establish(context, &connector, &endpoint))
        .await
        .unwrap_or_else(|_| Err(connector.timed_out()));
    if result.is_err() {
        connect::close(&endpoint, CloseCode::Done, "").await;
    }
    result
}

/// Shakes hands and opens the control stream. Users send no hello, but any answer proves that the proxy has accepted
/// the certificate. Older proxies answer that they do not support the stream.
async fn establish(
    context: &ClientContext,
    connector: &Connector<'_>,
    endpoint: &Endpoint,
) -> Result<Accepted, ConnectError> {
    let established = connector.start(endpoint, None)?.established().await;
    let connection = established.map_err(|error| connector.classify(error))?;
    let open = Open::Control(OpenControl::default());
    let open = frames::encode(&open).map_err(ConnectError::protocol)?;
    let answered = FrameStream::request(&connection, &open).await;
    let (mut control, answer) = answered.map_err(|error| match connection.close_reason() {
        Some(reason) => connector.classify(reason),
        None => ConnectError::protocol(error),
    })?;
    if let Answer::Refused(refused) = &answer {
        let (reason, message) = (refused.reason, &refused.message);
        if reason == Reason::Overloaded
            || (reason == Reason::Draining && !context.config.takes_leaving)
        {
            return Err(ConnectError::Refused(format!("{reason}: {message}")));
        }
    }
    let proxy = identity::identity(&connection).map_err(ConnectError::protocol)?;
    // The certificate verifier has already checked this; a second check costs nothing.
    if proxy.kind != Kind::Proxy {
        return Err(ConnectError::Protocol(format!("it is {proxy}")));
    }
    transport::admit(&connection, &context.config.quic, INCOMING_STREAMS_MAX);
    control.reader.skip_without_limit();
    let announces_leaving = matches!(answer, Answer::Opened(_));
    let connection =
        UserConnection::new(endpoint.clone(), connection, proxy.name, announces_leaving);
    Ok((connection, control))
}
