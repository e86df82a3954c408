//! One attempt to connect to a proxy: resolves addresses, tries them, and exchanges hellos.
//!
//! The pool calls [`connect()`] for a connection that registers the agent, and [`measure`] for a *probe*, which only
//! measures the round trip and closes again. The agent may also be a *tunnel*: a proxy that connects to another cluster
//! as if it were an agent there. Both functions take these steps:
//!
//! 1. All names are resolved in parallel (`connect/addresses.rs`).
//! 2. The handshakes with the resulting addresses race ([`mesh_link::connect::race_then_greet`]).
//! 3. The winner, a [`PendingProxyConnection`], opens the control stream, and sends its hello or its probe. If that
//!    fails, the race continues with the remaining addresses.
//!
//! If all addresses fail, one [`FailedAttempt`] describes the whole attempt.

mod addresses;

use std::sync::Arc;
use std::time::Duration;

use certs::{Credentials, ForeignAuthority};
use futures_util::TryFutureExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use mesh_api::expiry::Lifetime;
use mesh_config::AgentSpec;
use mesh_link::connect::{
    self, AddressUse, ClientRole, ConnectError, ConnectErrorKind, Connector, FrameStream,
    HandshakeCertificates, HandshakeError, OutgoingConnection, REFUSED_BY_CLOCK, Remote,
    fingerprint,
};
use mesh_link::denied;
use mesh_link::quic::endpoint::EndpointParts;
use mesh_link::quic::{CloseReason, Connection, ConnectionError, frames, identity};
use mesh_proto::close::CloseCode;
use mesh_proto::denials::Scope;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::pool::RoundTrips;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    AgentFrame, AgentHello, Answer, Open, OpenControl, ProxyFrame, ProxyHello, Service, WireError,
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use self::addresses::resolve_new;
use super::{PoolContext, PoolOwner};
use crate::log_target;

/// The longest duration of one attempt, in multiples of `quic.handshake_timeout`, so that a proxy with many
/// unresponsive addresses does not delay the attempts to connect to other proxies.
const ATTEMPT_TIMEOUTS: u32 = 4;

/// The time limit for the exchange of deny lists with a denied proxy.
const DENIED_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection on which the proxy's hello has arrived. The proxy has registered the agent, and may open streams.
pub(super) struct NewProxyConnection {
    pub(super) outgoing: OutgoingConnection,
    /// The address that has answered.
    pub(super) remote: Remote,
    /// The control stream, positioned after the proxy's hello.
    pub(super) control: FrameStream,
    pub(super) hello: ProxyHello,
    /// The services that were announced to the proxy.
    pub(super) services: Vec<Service>,
    /// The services that failed their health checks according to the hello.
    pub(super) failing: Arc<Vec<ServiceName>>,
    /// The certificates of both sides in the handshake. When one changes, the connection is replaced.
    pub(super) certificates: HandshakeCertificates,
    /// The validity of the agent's certificate in the handshake.
    pub(super) lifetime: Lifetime,
}

/// A failed attempt, as it is counted and logged.
#[derive(Debug)]
pub(super) struct FailedAttempt {
    pub(super) kind: ConnectErrorKind,
    pub(super) message: String,
    /// A text that is equal for all attempts with the same cause, by which repeated warnings are recognized. `message`
    /// is unfit for that, because it may contain the current time if a certificate has expired.
    pub(super) cause: String,
    /// If a proxy has answered, but the attempt does not accept it: the `host:port` at which it has answered. That may
    /// be a load balancer, which the caller can try again.
    pub(super) unwanted_at: Option<String>,
    /// Whether the address was tried only in case the attempt's own one fails, whose failure it must not hide.
    is_secondary: bool,
}

impl FailedAttempt {
    fn new(kind: ConnectErrorKind, message: String) -> Self {
        let cause = message.clone();
        Self {
            kind,
            message,
            cause,
            unwanted_at: None,
            is_secondary: false,
        }
    }

    /// Describes `error` with the address, and with the config keys that an agent's operator can check.
    fn at(connector: &Connector<'_>, error: &ConnectError) -> Self {
        let remote = &connector.remote;
        let message = if let ConnectError::Timeout { timeout } = error {
            let (transports, protocols) = connector.tried();
            let port = remote.port();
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

    /// Describes a connection that was closed before the hello. TLS failures get a `cause` that does not vary.
    fn closed(connector: &Connector<'_>, error: ConnectionError) -> Self {
        let remote = &connector.remote;
        let reason = CloseReason::of(&error);
        // Both certificates were valid, and the proxy has given its reason.
        if reason == CloseReason::Peer(Some(CloseCode::Untrusted))
            && let ConnectionError::ApplicationClosed(close) = &error
        {
            let why = String::from_utf8_lossy(&close.reason);
            let message = format!("{remote} refuses this node: {why}");
            return Self::new(ConnectErrorKind::Untrusted, message);
        }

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

/// Connects to the first address that responds and accepts this agent.
///
/// Two callbacks restrict which proxy may answer:
///
/// - `expected` returns the proxy that must answer at an address, if there is one. Any other proxy fails the handshake.
/// - `accepts` is called after the handshake. If it returns `false`, the connection is closed before the proxy
///   registers the agent, and the next address is tried.
pub(super) async fn connect<'a>(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    addresses: &[(String, AddressUse)],
    expected: &(dyn Fn(&Remote) -> Option<&'a NodeName> + Sync),
    accepts: &(dyn Fn(&NodeName) -> bool + Sync),
) -> Result<NewProxyConnection, FailedAttempt> {
    let config = context.config();
    let authority = foreign_authority(context)?;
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

/// Exchanges hellos, unless `accepts` rejects the proxy that the certificate names.
async fn greet_if_accepted(
    pending: PendingProxyConnection<'_>,
    context: &PoolContext,
    owner: &dyn PoolOwner,
    credentials: &Credentials,
    accepts: &(dyn Fn(&NodeName) -> bool + Sync),
) -> Result<NewProxyConnection, FailedAttempt> {
    match identity::identity(&pending.outgoing.connection) {
        // After one proxy has reported that another process has the name, this one must not register at the next.
        Ok(reached) if !accepts(&reached.name) || owner.has_given_up() => {
            Err(pending.decline(&reached.name).await)
        }
        // If the certificate has no valid identity, `greet` fails with that error.
        Ok(_) | Err(_) => pending.greet(context, owner, credentials).await,
    }
}

/// Measures the round trip to `proxy`, or to any proxy at a configured address, and requests that proxy's round trips
/// to its peers. Returns them with the name of the proxy that has answered. The proxy does not register the agent.
pub(super) async fn measure(
    context: &PoolContext,
    proxy: Option<&NodeName>,
    addresses: &[(String, AddressUse)],
) -> Result<(NodeName, RoundTrips), FailedAttempt> {
    let config = context.config();
    let authority = foreign_authority(context)?;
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

/// Returns the results of all configured addresses that can be resolved.
pub(super) async fn resolve_configured(context: &PoolContext) -> Vec<Remote> {
    let config = context.config();
    let timeout = config.common.quic.handshake_timeout;
    let resolved = Mutex::default();
    let names = config.proxies.iter();
    let usage = AddressUse::Configured;
    join_all(names.map(|name| resolve_new(context, name, usage, timeout, &resolved))).await;
    resolved.into_inner()
}

/// Merges the deny list with that of the proxy at `remote`, unless that is `unwanted`. The connection has a new source
/// port, and does not register the agent.
pub(super) async fn exchange_denials(
    context: &PoolContext,
    remote: Remote,
    unwanted: Option<&NodeName>,
) -> Result<(), FailedAttempt> {
    let config = context.config();
    let authority = foreign_authority(context)?;
    let connector = connector(context, &config, authority.as_ref(), remote);
    let until = Instant::now() + config.common.quic.handshake_timeout;
    let pending = PendingProxyConnection::establish(context, connector, until).await?;
    match identity::identity(&pending.outgoing.connection) {
        Ok(reached) if unwanted == Some(&reached.name) => Err(pending.decline(&reached.name).await),
        Ok(_) | Err(_) => pending.exchange_denials(context).await,
    }
}

/// Prepares the handshake with one address. `authority` is set for a tunnel.
fn connector<'a>(
    context: &'a PoolContext,
    config: &'a AgentSpec,
    authority: Option<&'a ForeignAuthority>,
    remote: Remote,
) -> Connector<'a> {
    let parts = EndpointParts {
        network: &*context.network,
        random: &context.random,
        clock: &context.clock,
        credentials: &config.common.credentials,
        config: &config.common.quic,
        keys: &context.keys,
    };
    let role = authority.map_or(ClientRole::Agent, ClientRole::Tunnel);
    Connector::new(&context.transports, parts, role, remote)
}

/// Returns the authority of the other cluster, if the pool is that of a tunnel. Fails if that cluster is not trusted.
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

/// Races the handshakes with all `addresses`, and calls `finish` for one established connection at a time, until it
/// succeeds. `authority` is set for a tunnel, and `expected` is as for [`connect()`].
async fn attempt<'a, T, F: Future<Output = Result<T, FailedAttempt>>>(
    context: &'a PoolContext,
    config: &'a AgentSpec,
    authority: Option<&'a ForeignAuthority>,
    addresses: &[(String, AddressUse)],
    expected: &(dyn Fn(&Remote) -> Option<&'a NodeName> + Sync),
    finish: impl Fn(PendingProxyConnection<'a>) -> F,
) -> Result<T, FailedAttempt> {
    let timeout = config.common.quic.handshake_timeout;
    let end = Instant::now() + timeout * ATTEMPT_TIMEOUTS;

    let resolved = Mutex::default();
    let names: FuturesUnordered<_> = addresses
        .iter()
        .map(|(address, usage)| resolve_new(context, address, *usage, timeout, &resolved))
        .collect();

    let handshake = |remote: Remote| {
        let proxy = expected(&remote);
        let is_secondary = remote.is_secondary();
        let mut connector = connector(context, config, authority, remote);
        connector.proxy = proxy;
        let until = end.min(Instant::now() + timeout);
        Box::pin(PendingProxyConnection::establish(context, connector, until)).map_err(
            move |failed| FailedAttempt {
                is_secondary,
                ..failed
            },
        )
    };

    // Choose the failure to report. Prefer the attempt's own address, which the warning names. Then prefer an address at
    // which an unwanted proxy has answered, because it works. The list of failures is empty only if there was no
    // address to try.
    let no_address =
        || FailedAttempt::new(ConnectErrorKind::Failed, "it advertises no address".into());
    connect::race_then_greet(names, handshake, finish)
        .await
        .map_err(|errors| {
            errors
                .into_iter()
                .max_by_key(|failed| (!failed.is_secondary, failed.unwanted_at.is_some()))
                .unwrap_or_else(no_address)
        })
}

/// A connection to a proxy whose handshake is complete, and on which no hello has been sent yet.
///
/// [`Self::establish`] creates it. Each other method consumes it, and only a successful [`Self::greet`]
/// leaves the connection open.
struct PendingProxyConnection<'a> {
    connector: Connector<'a>,
    outgoing: OutgoingConnection,
    /// The deadline for the hello.
    until: Instant,
}

impl<'a> PendingProxyConnection<'a> {
    /// Makes the handshake with one address, and rejects a proxy that is on the deny list.
    async fn establish(
        context: &PoolContext,
        connector: Connector<'a>,
        until: Instant,
    ) -> Result<Self, FailedAttempt> {
        // Earlier addresses may have used up the time of the whole attempt.
        if Instant::now() >= until {
            return Err(FailedAttempt::at(&connector, &connector.timed_out()));
        }
        let remote = &connector.remote;
        let outgoing = connector
            .connect(until)
            .await
            .map_err(|error| match error {
                HandshakeError::Closed(error) => FailedAttempt::closed(&connector, error),
                HandshakeError::Connect(error) => FailedAttempt::at(&connector, &error),
                HandshakeError::WebSocket(error) => {
                    FailedAttempt::new(error.kind(), format!("{remote}: {}", error.explain()))
                }
            })?;

        // The proxy may have a newer certificate than on the connections that are already open to it. If that
        // certificate is denied, those connections must end too, so each records it, and checks the deny list again.
        if let Ok(proxy) = identity::identity(&outgoing.connection) {
            for earlier in context.connections.of(&proxy.name) {
                earlier.quic.record_successor(&outgoing.connection);
                earlier.enforce_denial(&context.config());
            }
        }

        if let Err(why) = denied::check_connection(&context.config(), &outgoing.connection) {
            // The proxy may have the record that lifts its denial, which a later attempt then benefits from.
            let exchange = context
                .denials
                .exchange(&outgoing.connection, Scope::Signed);
            let _ = timeout(DENIED_EXCHANGE_TIMEOUT, Box::pin(exchange)).await;
            connect::close(&outgoing.endpoint, CloseCode::Untrusted, &why).await;
            let message = format!("rejected the proxy at {remote}: {why}");
            return Err(FailedAttempt::new(ConnectErrorKind::Untrusted, message));
        }
        Ok(Self {
            connector,
            outgoing,
            until,
        })
    }

    /// Requests the proxy's round trips to its peers, and closes the connection. For such a probe, the proxy neither
    /// registers the agent nor logs a warning.
    async fn probe(self) -> Result<(NodeName, RoundTrips), FailedAttempt> {
        let connection = &self.outgoing.connection;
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
        connect::close(&self.outgoing.endpoint, CloseCode::Done, "").await;
        result
    }

    /// Merges the signed records of the deny lists, and closes the connection.
    async fn exchange_denials(self, context: &PoolContext) -> Result<(), FailedAttempt> {
        let denials = &context.denials;
        let exchange = denials.exchange(&self.outgoing.connection, Scope::Signed);
        let is_complete = exchange.await;
        connect::close(&self.outgoing.endpoint, CloseCode::Done, "").await;
        let failed = || FailedAttempt::new(ConnectErrorKind::Failed, "the exchange failed".into());
        is_complete.then_some(()).ok_or_else(failed)
    }

    /// Ends the connection to a proxy that is not wanted. It ends as a probe, so that the proxy logs no warning.
    async fn decline(self, proxy: &NodeName) -> FailedAttempt {
        tracing::trace!(target: log_target::POOL, %proxy, remote = %self.connector.remote, "declining a proxy that the attempt is not looking for");
        let unwanted_at = Some(self.connector.remote.authority.clone());
        let _ = self.probe().await;
        let message = format!("reached {proxy} while looking for another proxy");
        FailedAttempt {
            unwanted_at,
            ..FailedAttempt::new(ConnectErrorKind::Failed, message)
        }
    }

    /// Exchanges hellos, with which the proxy registers the agent. Closes the connection if that fails.
    async fn greet(
        self,
        context: &PoolContext,
        owner: &dyn PoolOwner,
        credentials: &Credentials,
    ) -> Result<NewProxyConnection, FailedAttempt> {
        let connection = &self.outgoing.connection;
        let remote = &self.connector.remote;
        let services = owner.announced_services();
        let failing = owner.failing_services();
        let exchanged = timeout_at(
            self.until,
            exchange_hellos(context, owner, connection, &services, &failing),
        )
        .await;

        let failed = match (exchanged, connection.close_reason()) {
            (Ok(Ok((control, hello))), _) => {
                // An agent records the address, as a fallback for later attempts, and as evidence of whether its
                // configured addresses work. A tunnel needs neither.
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
                    outgoing: self.outgoing,
                    control,
                    hello,
                    services,
                    failing,
                });
            }
            // The exchange has failed because the connection was closed. The reason of the close explains more.
            (Ok(Err(_)), Some(reason)) => {
                // If another process has the name, the proxy refuses the hello and closes the connection. The close
                // can arrive first.
                if CloseReason::of(&reason) == CloseReason::Peer(Some(CloseCode::Superseded)) {
                    owner.on_name_in_use();
                }
                FailedAttempt::closed(&self.connector, reason)
            }
            // The connection is open, but the proxy has refused the agent, or has violated the protocol.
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

        // A firewall may have let the handshake pass, and dropped the later packets. That is evidence against UDP,
        // which the choice between UDP and WebSocket takes into account.
        if failed.kind == ConnectErrorKind::Timeout {
            context.transports.stalled(connection);
        }
        connect::close(&self.outgoing.endpoint, CloseCode::Done, "").await;
        Err(failed)
    }
}

/// Opens the control stream, sends the agent's hello, and checks the proxy's hello against its certificate.
async fn exchange_hellos(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    connection: &Connection,
    services: &[Service],
    failing: &[ServiceName],
) -> Result<(FrameStream, ProxyHello), ConnectError> {
    let hello =
        hello_bytes(context, owner, services.to_vec(), failing).map_err(ConnectError::protocol)?;
    let answered = FrameStream::request(connection, &hello).await;
    let (mut control, answer) = answered.map_err(ConnectError::protocol)?;
    if let Answer::Refused(refused) = answer {
        // In answer to a hello, this reason means that another process has the agent's name.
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
    // Before the hello, only a few unknown frames are tolerated. From now on, a newer proxy may send any number.
    control.reader.skip_without_limit();
    Ok((control, hello))
}

/// Encodes the two frames that begin the control stream: `Open::Control` and the agent's hello.
fn hello_bytes(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    services: Vec<Service>,
    failing: &[ServiceName],
) -> Result<Vec<u8>, WireError> {
    let mut bytes = context
        .hooks
        .encode(&Open::Control(OpenControl::default()))?;
    let mut hello = AgentHello {
        instance: context.instance,
        version: env!("CARGO_PKG_VERSION").into(),
        services,
        ext: Vec::new(),
    }
    .keeping_denials();
    if owner.is_share() {
        hello = hello.for_share();
    }
    // The name of an agent that got its identity by enrolment does not identify the machine, so the host name is added.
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
    hello = hello.with_failing(failing);
    bytes.extend(context.hooks.encode(&AgentFrame::Hello(hello))?);
    Ok(bytes)
}
