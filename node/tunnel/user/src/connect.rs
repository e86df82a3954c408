//! One round of attempts to connect: tries the candidates, a short delay apart, until a proxy has accepted this user.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use certs::{Credentials, Kind};
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use mesh_io::net::race::{Address as _, Race};
use mesh_link::connect::{
    self, AddressUse, ClientRole, ConnectError, ConnectErrorKind, Connector, FrameStream,
    HandshakeError, OutgoingConnection, Remote,
};
use mesh_link::quic::{CloseReason, frames, identity, transport};
use mesh_proto::close::CloseCode;
use mesh_proto::distance::is_near;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Answer, Open, OpenControl};
use tokio::time::{Instant, timeout_at};

use super::ClientContext;
use super::candidates::Candidates;
use super::connection::UserConnection;
use super::event::ConnectFailure;

/// The most streams that a proxy may open to a user. Proxies open none.
const INCOMING_STREAMS_MAX: u32 = 1;

/// A connection with its control stream.
pub(super) type Accepted = (Arc<UserConnection>, FrameStream);

/// The proxies that a round accepts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Acceptable<'a> {
    Any,
    NotIsolated,
    /// Not isolated, for a client that only measures the proxy, or uses it for detours.
    Probed,
    /// Not isolated, and the proxy of this connection or about as near.
    AsNearAs(&'a UserConnection),
    /// Neither isolated nor one of these.
    OtherThan(&'a [NodeName]),
}

impl<'a> Acceptable<'a> {
    /// Accepts no proxy that is worse than that of `current`.
    pub(super) fn as_good_as(current: &'a UserConnection) -> Self {
        if current.is_isolated() {
            Self::Any
        } else if current.is_selected_as_near {
            Self::AsNearAs(current)
        } else {
            Self::NotIsolated
        }
    }

    fn includes(self, new: &UserConnection) -> bool {
        match self {
            Self::Any => true,
            Self::NotIsolated | Self::Probed => !new.is_isolated(),
            Self::AsNearAs(old) => {
                let is_as_near = is_near(new.quic.min_rtt(), old.quic.min_rtt(), true);
                !new.is_isolated() && (new.proxy == old.proxy || is_as_near)
            }
            Self::OtherThan(old) => !new.is_isolated() && !old.contains(&new.proxy),
        }
    }
}

/// Returns the first connection that succeeds, or all failures. The other attempts are dropped, which closes their
/// sockets.
pub(super) async fn round(
    context: &ClientContext,
    candidates: &mut Candidates<Remote>,
    usage: AddressUse,
    acceptable: Acceptable<'_>,
) -> Result<Accepted, Vec<ConnectFailure>> {
    candidates.begin();
    let config = &context.config;
    let names: FuturesUnordered<_> = config
        .proxies
        .iter()
        .map(|address| async move {
            context
                .transports
                .resolve(address, usage, config.quic.handshake_timeout)
                .await
                .map_err(|error| failure(address.clone(), &error))
        })
        .collect();
    let attempt = |remote| Box::pin(attempt(context, remote, acceptable));
    Race::QUIC.run(candidates, names, attempt).await
}

/// Resolves the configured proxies within `limit`, and returns the addresses that may lead to another proxy than that
/// of `current`.
pub(super) async fn other_addresses(
    context: &ClientContext,
    current: &UserConnection,
    limit: Duration,
) -> Vec<Remote> {
    let mut names = Vec::new();
    for name in &context.config.proxies {
        names.push(
            context
                .transports
                .resolve(name, AddressUse::Configured, limit),
        );
    }
    let resolved = join_all(names).await.into_iter().flatten();
    let mut others = Vec::new();
    let used = &current.candidate;
    // A name with one address of each version of IP is that of one proxy.
    let is_used_proxy = |addresses: &[Remote]| {
        matches!(addresses, [a, b] if a.is_ipv4() != b.is_ipv4())
            && addresses.iter().any(|it| it.has_address_of(used))
    };
    for remote in resolved.filter(|it| !is_used_proxy(it)).flatten() {
        if !others.contains(&remote) && !remote.has_address_of(used) {
            others.push(remote);
        }
    }
    others
}

fn failure(at: String, error: &ConnectError) -> ConnectFailure {
    ConnectFailure {
        at,
        kind: error.kind(),
        message: error.to_string(),
    }
}

/// Connects to one address.
pub(super) async fn attempt(
    context: &ClientContext,
    remote: Remote,
    acceptable: Acceptable<'_>,
) -> Result<Accepted, ConnectFailure> {
    let credentials = context.credentials.now();
    let at = remote.to_string();
    let connector = Connector::new(
        &context.transports,
        context.endpoint_parts(&credentials),
        ClientRole::User,
        remote,
    );
    let until = Instant::now() + context.config.quic.handshake_timeout;
    let outgoing = match connector.connect(until).await {
        Ok(outgoing) => outgoing,
        Err(HandshakeError::Closed(error)) => {
            let is_clock = CloseReason::of(&error) == connect::REFUSED_BY_CLOCK;
            let mut failure = failure(at, &connector.classify(error));
            // A machine that enrols must not give up, because its clock may still be set.
            if is_clock && credentials.identity().kind == Kind::Agent {
                failure.kind = ConnectErrorKind::Failed;
            }
            return Err(failure);
        }
        Err(HandshakeError::Connect(error)) => return Err(failure(at, &error)),
        Err(HandshakeError::WebSocket(error)) => {
            return Err(ConnectFailure {
                at,
                kind: error.kind(),
                message: error.explain(),
            });
        }
    };
    let established = establish(context, &connector, &outgoing, &credentials, acceptable);
    let error = match timeout_at(until, established).await {
        Ok(Ok((new, _))) if !acceptable.includes(&new) => {
            let why = if matches!(acceptable, Acceptable::AsNearAs(_)) && !new.is_isolated() {
                "it is farther than the proxy in use"
            } else {
                "no peer and no agent responds to it"
            };
            ConnectError::Refused(why.into())
        }
        Ok(Ok(accepted)) => {
            context.head_start.give_way().await;
            return Ok(accepted);
        }
        Ok(Err(error)) => error,
        Err(_) => connector.timed_out(),
    };
    if error.kind() == ConnectErrorKind::Timeout {
        context.transports.stalled(&outgoing.connection);
    }
    let closed = outgoing.connection.close_reason();
    if closed.as_ref().map(CloseReason::of) == Some(CloseReason::Peer(Some(CloseCode::Overloaded)))
        && !matches!(acceptable, Acceptable::Probed)
    {
        context.has_reached_limit.store(true, Ordering::Relaxed);
    }
    connect::close(&outgoing.endpoint, CloseCode::Done, "").await;
    Err(failure(at, &error))
}

/// Opens the control stream. Users send no hello, but any answer proves that the proxy has accepted
/// the certificate.
async fn establish(
    context: &ClientContext,
    connector: &Connector<'_>,
    outgoing: &OutgoingConnection,
    credentials: &Arc<Credentials>,
    acceptable: Acceptable<'_>,
) -> Result<Accepted, ConnectError> {
    let connection = &outgoing.connection;
    let proxy = identity::identity(connection).map_err(ConnectError::protocol)?;
    // The certificate verifier has already checked this; a second check costs nothing.
    if proxy.kind != Kind::Proxy {
        return Err(ConnectError::Protocol(format!("it is {proxy}")));
    }
    let new = Arc::new(UserConnection::new(
        outgoing.clone(),
        connector.remote.clone(),
        proxy.name,
        credentials.clone(),
        matches!(acceptable, Acceptable::Probed | Acceptable::AsNearAs(_)),
    ));
    let open = Open::Control(OpenControl::default());
    let open = frames::encode(&open).map_err(ConnectError::protocol)?;
    // The control stream must be the first one, so it is opened before the offer.
    let offer = async { context.head_start.offer(&new) };
    let (answered, _has_dial) = join(FrameStream::request(connection, &open), offer).await;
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
    transport::admit(connection, &context.config.quic, INCOMING_STREAMS_MAX);
    control.reader.skip_without_limit();
    new.mark_accepted(&answer);
    Ok((new, control))
}
