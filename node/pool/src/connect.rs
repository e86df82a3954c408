//! One attempt to connect: resolves addresses, dials them, and exchanges hellos with the proxy.

mod addresses;

use certs::{Credentials, ForeignAuthority};
use futures_util::TryFutureExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_config::AgentSpec;
use mesh_config::api::expiry::Lifetime;
use mesh_link::connect::{
    self, AddressUse, ClientRole, ConnectError, ConnectErrorKind, Connector, Dialled, FrameStream,
    HandshakeCertificates, HandshakeError, REFUSED_BY_CLOCK, Remote, fingerprint,
};
use mesh_link::denied;
use mesh_link::quic::endpoint::EndpointParts;
use mesh_link::quic::{CloseReason, Connection, ConnectionError, frames, identity};
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use mesh_proto::pool::RoundTrips;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    AgentFrame, AgentHello, Answer, Open, OpenControl, ProxyFrame, ProxyHello, Service, WireError,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use self::addresses::resolve_new;
use super::{PoolContext, PoolOwner};

/// The longest duration of one attempt, in multiples of `quic.handshake_timeout`, so that a proxy with many
/// unresponsive addresses does not delay dials of other proxies.
const ATTEMPT_TIMEOUTS: u32 = 4;

/// A connection whose hello has arrived from the proxy.
pub(super) struct NewProxyConnection {
    pub(super) dialled: Dialled,
    /// The address that has answered.
    pub(super) remote: Remote,
    pub(super) control: FrameStream,
    pub(super) hello: ProxyHello,
    /// The services that were announced to the proxy.
    pub(super) services: Vec<Service>,
    pub(super) certificates: HandshakeCertificates,
    /// The validity of the agent's certificate in the handshake.
    pub(super) lifetime: Lifetime,
}

/// A failed attempt, as it is counted and logged.
#[derive(Debug)]
pub(super) struct FailedAttempt {
    pub(super) kind: ConnectErrorKind,
    pub(super) message: String,
    /// Equal for all attempts with the same cause. The message may contain the time, if a certificate has expired.
    pub(super) cause: String,
    /// The `host:port` at which a proxy has answered, if the attempt was for others.
    pub(super) unwanted_at: Option<String>,
    /// It is the failure of a remembered address, which must not hide that of a configured one.
    is_remembered: bool,
}

impl FailedAttempt {
    fn new(kind: ConnectErrorKind, message: String) -> Self {
        let cause = message.clone();
        Self {
            kind,
            message,
            cause,
            unwanted_at: None,
            is_remembered: false,
        }
    }

    /// Adds the address, and the config keys that an agent's operator can check.
    fn at(connector: &Connector<'_>, error: &ConnectError) -> Self {
        let remote = &connector.remote;
        let message = if let ConnectError::Timeout { timeout } = error {
            let ((transports, protocols), port) = (connector.tried(), remote.port());
            format!(
                "no answer from {remote} over {transports} within quic.handshake_timeout ({timeout:?}): \
                 check that the proxy runs and that port {port} is open for {protocols}"
            )
        } else if error.kind() == ConnectErrorKind::Untrusted {
            format!(
                "{remote}: {error}; also check that no `tls.deny` names either of them and, for a tunnel, that each cluster has the other one in a [[trust]]"
            )
        } else {
            format!("{remote}: {error}")
        };
        Self::new(error.kind(), message)
    }

    fn closed(connector: &Connector<'_>, error: ConnectionError) -> Self {
        let (remote, reason) = (&connector.remote, CloseReason::of(&error));
        let mut failed = Self::at(connector, &connector.classify(error));
        if reason == REFUSED_BY_CLOCK {
            failed.cause = format!("{remote}: its certificate is not valid by this host's clock");
        } else if let CloseReason::Aborted(Some(alert)) = reason {
            failed.cause = format!("{remote}: sent the TLS alert {alert:?}");
        } else if let CloseReason::AbortedByPeer(Some(alert)) = reason {
            failed.cause = format!("{remote}: received the TLS alert {alert:?}");
        }
        failed
    }
}

/// Connects to the first address that responds and accepts this agent. Where a proxy is `expected`, any other fails the
/// handshake. A proxy for which `accepts` is false is left before it registers the agent.
pub(super) async fn connect<'a>(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    addresses: &[(String, AddressUse)],
    expected: &(dyn Fn(&Remote) -> Option<&'a NodeName> + Sync),
    accepts: &(dyn Fn(&NodeName) -> bool + Sync),
) -> Result<NewProxyConnection, FailedAttempt> {
    let (config, authority) = (context.config(), foreign_authority(context)?);
    let credentials = &config.common.credentials;
    let expected: &(dyn Fn(&Remote) -> Option<_> + Sync) = &|remote| expected(remote);
    let greet = |pending| greet_if_accepted(pending, context, owner, credentials, accepts);
    attempt(
        context,
        &config,
        authority.as_ref(),
        addresses,
        expected,
        greet,
    )
    .await
}

async fn greet_if_accepted(
    pending: PendingProxyConnection<'_>,
    context: &PoolContext,
    owner: &dyn PoolOwner,
    credentials: &Credentials,
    accepts: &(dyn Fn(&NodeName) -> bool + Sync),
) -> Result<NewProxyConnection, FailedAttempt> {
    match identity::identity(&pending.dialled.connection) {
        Ok(reached) if !accepts(&reached.name) => Err(pending.decline(&reached.name).await),
        Ok(_) | Err(_) => pending.greet(context, owner, credentials).await,
    }
}

/// Measures the round trip to `proxy`, or to any proxy at a configured address, and requests those to its peers. The
/// proxy does not register the agent.
pub(super) async fn measure(
    context: &PoolContext,
    proxy: Option<&NodeName>,
    addresses: &[(String, AddressUse)],
) -> Result<(NodeName, RoundTrips), FailedAttempt> {
    let (config, authority) = (context.config(), foreign_authority(context)?);
    let expected: &(dyn Fn(&Remote) -> Option<_> + Sync) =
        &move |remote| proxy.filter(|_| !remote.is_configured());
    let probe = PendingProxyConnection::probe;
    attempt(
        context,
        &config,
        authority.as_ref(),
        addresses,
        expected,
        probe,
    )
    .await
}

/// Returns the authority of the other cluster, if the pool is that of a tunnel.
fn foreign_authority(context: &PoolContext) -> Result<Option<ForeignAuthority>, FailedAttempt> {
    let untrusted = || {
        let message = format!(
            "the cluster {} is not trusted here any more (its [[trust]] was removed)",
            context.cluster
        );
        FailedAttempt::new(ConnectErrorKind::Untrusted, message)
    };
    let foreign = context.foreign.as_ref();
    foreign
        .map(|foreign| foreign.authority().ok_or_else(untrusted))
        .transpose()
}

/// Returns the result of `finish` for the first address at which it and the handshake succeed.
async fn attempt<'a, T, F: Future<Output = Result<T, FailedAttempt>>>(
    context: &'a PoolContext,
    config: &'a AgentSpec,
    authority: Option<&'a ForeignAuthority>,
    addresses: &[(String, AddressUse)],
    expected: &(dyn Fn(&Remote) -> Option<&'a NodeName> + Sync),
    finish: impl Fn(PendingProxyConnection<'a>) -> F,
) -> Result<T, FailedAttempt> {
    let parts = EndpointParts {
        network: &*context.network,
        random: &context.random,
        clock: &context.clock,
        credentials: &config.common.credentials,
        config: &config.common.quic,
        keys: &context.keys,
    };
    let role = authority.map_or(ClientRole::Agent, ClientRole::Tunnel);
    let timeout = parts.config.handshake_timeout;
    let end = Instant::now() + timeout * ATTEMPT_TIMEOUTS;
    let resolved = Mutex::default();
    let names: FuturesUnordered<_> = addresses
        .iter()
        .map(|(address, usage)| resolve_new(context, address, *usage, timeout, &resolved))
        .collect();
    let handshake = |remote: Remote| {
        let (proxy, is_remembered) = (expected(&remote), remote.is_remembered());
        let mut connector = Connector::new(&context.transports, parts, role, remote);
        connector.proxy = proxy;
        let until = end.min(Instant::now() + timeout);
        Box::pin(PendingProxyConnection::establish(context, connector, until)).map_err(
            move |failed| FailedAttempt {
                is_remembered,
                ..failed
            },
        )
    };
    let no_address =
        || FailedAttempt::new(ConnectErrorKind::Failed, "it advertises no address".into());
    connect::race_then_greet(names, handshake, finish)
        .await
        .map_err(|errors| {
            errors
                .into_iter()
                .max_by_key(|failed| (!failed.is_remembered, failed.unwanted_at.is_some()))
                .unwrap_or_else(no_address)
        })
}

/// A connection to a proxy that has not sent its hello yet.
struct PendingProxyConnection<'a> {
    connector: Connector<'a>,
    dialled: Dialled,
    /// The deadline for the hello.
    until: Instant,
}

impl<'a> PendingProxyConnection<'a> {
    async fn establish(
        context: &PoolContext,
        connector: Connector<'a>,
        until: Instant,
    ) -> Result<Self, FailedAttempt> {
        if Instant::now() >= until {
            return Err(FailedAttempt::at(&connector, &connector.timed_out()));
        }
        let remote = &connector.remote;
        let dialled = connector
            .connect(until)
            .await
            .map_err(|error| match error {
                HandshakeError::Closed(error) => FailedAttempt::closed(&connector, error),
                HandshakeError::Connect(error) => FailedAttempt::at(&connector, &error),
                HandshakeError::WebSocket(error) => {
                    FailedAttempt::new(error.kind(), format!("{remote}: {}", error.explain()))
                }
            })?;
        if let Ok(proxy) = identity::identity(&dialled.connection) {
            for earlier in context.connections.of(&proxy.name) {
                earlier.quic.record_successor(&dialled.connection);
                earlier.enforce_denial(&context.config());
            }
        }
        if let Err(why) = denied::check_connection(&context.config(), &dialled.connection) {
            connect::close(&dialled.endpoint, CloseCode::Untrusted, &why).await;
            let message = format!("rejected the proxy at {remote}: {why}");
            return Err(FailedAttempt::new(ConnectErrorKind::Untrusted, message));
        }
        Ok(Self {
            connector,
            dialled,
            until,
        })
    }

    /// Ends the connection as a check of the path, for which the proxy neither registers the agent nor logs a warning.
    async fn probe(self) -> Result<(NodeName, RoundTrips), FailedAttempt> {
        let connection = &self.dialled.connection;
        let open = frames::encode(&Open::Control(OpenControl::probe()))
            .map_err(|error| FailedAttempt::at(&self.connector, &ConnectError::protocol(error)))?;
        let result = match timeout_at(self.until, FrameStream::request(connection, &open)).await {
            Ok(Ok((_, Answer::Opened(opened)))) => Ok(RoundTrips {
                own: connection.min_rtt(),
                peers: opened.round_trips(),
            }),
            Ok(Ok((_, Answer::Refused(refused)))) => Err(ConnectError::Refused(refused.message)),
            Ok(Err(error)) => Err(ConnectError::protocol(error)),
            Err(_) => Err(self.connector.timed_out()),
        };
        let result = result.and_then(|round_trips| {
            let reached = identity::identity(connection).map_err(ConnectError::protocol)?;
            Ok((reached.name, round_trips))
        });
        let result = result.map_err(|error| FailedAttempt::at(&self.connector, &error));
        connect::close(&self.dialled.endpoint, CloseCode::Done, "").await;
        result
    }

    async fn decline(self, proxy: &NodeName) -> FailedAttempt {
        let unwanted_at = Some(self.connector.remote.authority.clone());
        let _ = self.probe().await;
        let message = format!("reached {proxy} while looking for another proxy");
        FailedAttempt {
            unwanted_at,
            ..FailedAttempt::new(ConnectErrorKind::Failed, message)
        }
    }

    async fn greet(
        self,
        context: &PoolContext,
        owner: &dyn PoolOwner,
        credentials: &Credentials,
    ) -> Result<NewProxyConnection, FailedAttempt> {
        let (connection, remote) = (&self.dialled.connection, &self.connector.remote);
        let services = owner.announced_services();
        let exchanged = timeout_at(
            self.until,
            exchange_hellos(context, owner, connection, &services),
        )
        .await;
        let failed = match (exchanged, connection.close_reason()) {
            (Ok(Ok((control, hello))), _) => {
                if context.foreign.is_none() {
                    context.remembered.connected(remote);
                    context
                        .address_evidence
                        .connected(&hello.name, remote, context);
                }
                return Ok(NewProxyConnection {
                    certificates: HandshakeCertificates::new(fingerprint(credentials), connection),
                    lifetime: Lifetime::of(credentials),
                    remote: remote.clone(),
                    dialled: self.dialled,
                    control,
                    hello,
                    services,
                });
            }
            (Ok(Err(_)), Some(reason)) => {
                // The close can overtake the refusal of the hello.
                if CloseReason::of(&reason) == CloseReason::Peer(Some(CloseCode::Superseded)) {
                    owner.on_name_in_use();
                }
                FailedAttempt::closed(&self.connector, reason)
            }
            (Ok(Err(error)), None) => {
                if let ConnectError::Protocol(why) = &error {
                    connection.close(CloseCode::ProtocolError.code().into(), why.as_bytes());
                } else {
                    connection.close(CloseCode::Done.code().into(), b"refused");
                }
                FailedAttempt::at(&self.connector, &error)
            }
            (Err(_), _) => {
                let message = format!(
                    "the proxy at {remote} accepted the connection and sent no hello within quic.handshake_timeout \
                     ({:?}); is it overloaded, or waiting for its peers?",
                    self.connector.config.handshake_timeout
                );
                FailedAttempt::new(ConnectErrorKind::Timeout, message)
            }
        };
        if failed.kind == ConnectErrorKind::Timeout {
            context.transports.stalled(connection);
        }
        connect::close(&self.dialled.endpoint, CloseCode::Done, "").await;
        Err(failed)
    }
}

async fn exchange_hellos(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    connection: &Connection,
    services: &[Service],
) -> Result<(FrameStream, ProxyHello), ConnectError> {
    let hello = hello_bytes(context, owner, services.to_vec()).map_err(ConnectError::protocol)?;
    let answered = FrameStream::request(connection, &hello).await;
    let (mut control, answer) = answered.map_err(ConnectError::protocol)?;
    if let Answer::Refused(refused) = answer {
        if refused.reason == Reason::NotAllowed {
            owner.on_name_in_use();
        }
        let why = format!("{}: {}", refused.reason, refused.message);
        return Err(ConnectError::Refused(why));
    }
    let ProxyFrame::Hello(hello) = control.next().await.map_err(ConnectError::protocol)? else {
        return Err(ConnectError::protocol("its first message is not a hello"));
    };
    let identity = identity::identity(connection).map_err(ConnectError::protocol)?;
    if identity.name != hello.name || identity.cluster != hello.cluster {
        return Err(ConnectError::Protocol(format!(
            "it claims to be {} of {}, but its certificate names {identity}",
            hello.name, hello.cluster
        )));
    }
    control.reader.skip_without_limit();
    Ok((control, hello))
}

fn hello_bytes(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    services: Vec<Service>,
) -> Result<Vec<u8>, WireError> {
    let mut bytes = context
        .hooks
        .encode(&Open::Control(OpenControl::default()))?;
    let mut hello = AgentHello {
        instance: context.instance,
        version: env!("CARGO_PKG_VERSION").into(),
        services,
        ext: Vec::new(),
    };
    if owner.is_share() {
        hello = hello.for_share();
    }
    // Its name does not identify the machine.
    if context
        .config()
        .common
        .credentials
        .terms()
        .enrolled_by
        .is_some()
        && let Some(host) = mesh_os::host::name()
    {
        hello = hello.with_host(&host.to_string_lossy());
    }
    hello = hello.with_streams_max(context.config().common.quic.streams_max);
    bytes.extend(context.hooks.encode(&AgentFrame::Hello(hello))?);
    Ok(bytes)
}
