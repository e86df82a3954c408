//! The items that version 0.2.0 added to `node`.

use std::fmt::{Debug, Display};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use bytes::Bytes;
use certs::{Authority, Credentials, Identity};
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::control::Service;
use mesh_quic::udp::UdpBinding;
use node::admin_api::{AgentEnd, AgentState, Agents, AgentsQuery, Peer, Problem, Route, RouteEntry, ServiceReport, Status};
use node::agent::AgentParts;
use node::app::{Bound, BuildError, EnrolError, Parts, ReloadError};
use node::config::{ConfigErrors, HttpProxy, InvalidDenyEntry, Loaded, Reloaded, RenewalSettings, Role, RoleStartError, SessionsConfig, Settings,
    TransportMode, TransportSettings, WebSocketListen};
use node::config::model::{AgentConfig, CommonConfig, LogConfig, NodeConfig, ProxyConfig, QuicConfig};
use node::net::{BoxFuture, FlowSocket, Listener, Network, Socket, UdpPath};
use node::proxy::{AgentConnection, DisconnectReason, InvalidQuery, Proxy, ProxyParts, Reports};
use node::user::{OnTransport, OtherIdentity, ReplaceReason, TransportEvent, UserClient, UserConfig, UserDialer, UserParts};
use quinn::Runtime;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use crate::released::send;

mod node_admin_api {
    use super::*;

    const _: () = { // Agent
        fields!(node::admin_api::Agent { name: String, state: AgentState, expected: bool, holders: Vec<RouteEntry>, services: Vec<ServiceReport>,
            desired: Option<u32>, connected: Option<u32>, end: Option<AgentEnd>, host: Option<String>; .. });
    };
    const _: () = { // Problem
        fn kind_name(this: &Problem) -> &str { Problem::kind_name(this) }
    };
}

mod node_agent {
    use super::*;

    const _: () = { // Agent
        fn from_settings(settings: Settings, parts: AgentParts) -> Result<node::agent::Agent, RoleStartError<node::agent::StartError>> {
            node::agent::Agent::from_settings(settings, parts) }
    };
}

mod node_app {
    use super::*;

    const _: () = { // Bound
        fn apply(this: &mut Bound, settings: Settings) -> Result<Reloaded, ReloadError> { Bound::apply(this, settings) }
        fn reject(this: &Bound, errors: ConfigErrors) -> ReloadError { Bound::reject(this, errors) }
    };
    const _: () = { // EnrolError
        fn implements(this: EnrolError) -> impl Debug + Display + std::error::Error + Send + Sync + Unpin { this }
    };
    async fn enrol(settings: Settings, parts: &Parts) -> Result<Settings, EnrolError> { send(node::app::enrol(settings, parts)).await }
    async fn start(settings: Settings, parts: Parts) -> Result<Bound, BuildError> { send(node::app::start(settings, parts)).await }
}

mod node_config {
    use super::*;

    const _: () = { // Loaded
        fn into_settings(this: Loaded) -> Settings { Loaded::into_settings(this) }
    };
    const _: () = { // RenewalSettings
        fn set_grace(this: &mut RenewalSettings, grace: Duration) { RenewalSettings::set_grace(this, grace) }
    };
    const _: () = { // RoleStartError
        variants!(for[E] RoleStartError<E> { OtherRole(Role), Start(E); _ });
        fn implements(this: RoleStartError<std::io::Error>) -> impl Debug + Display + std::error::Error + Send + Sync + Unpin { this }
    };
    const _: () = { // Settings
        fn edit_config<T>(this: &mut Settings, edit: impl FnOnce(&mut NodeConfig) -> T) -> T { Settings::edit_config(this, edit) }
        fn role(this: &Settings) -> Role { Settings::role(this) }
        fn credentials(this: &Settings) -> &Arc<Credentials> { Settings::credentials(this) }
        fn quic(this: &Settings) -> &QuicConfig { Settings::quic(this) }
        fn log(this: &Settings) -> &LogConfig { Settings::log(this) }
        fn transport(this: &Settings) -> &TransportSettings { Settings::transport(this) }
        fn renewal(this: &Settings) -> &RenewalSettings { Settings::renewal(this) }
        fn sessions(this: &Settings) -> &SessionsConfig { Settings::sessions(this) }
        fn deny<'s>(this: &'s mut Settings, entry: &str) -> Result<&'s mut Settings, InvalidDenyEntry> { Settings::deny(this, entry) }
        fn set_transport_mode(this: &mut Settings, mode: TransportMode) -> &mut Settings { Settings::set_transport_mode(this, mode) }
        fn set_websocket_listen(this: &mut Settings, listen: WebSocketListen) -> &mut Settings { Settings::set_websocket_listen(this, listen) }
        fn set_http_proxy(this: &mut Settings, proxy: Option<HttpProxy>) -> &mut Settings { Settings::set_http_proxy(this, proxy) }
        fn set_signer(this: &mut Settings, signer: Option<NodeName>) -> &mut Settings { Settings::set_signer(this, signer) }
        fn serve_renewals(this: &mut Settings, authority: Arc<Authority>, days: u32) -> &mut Settings { Settings::serve_renewals(this, authority,
            days) }
        fn set_renewal_grace(this: &mut Settings, grace: Duration) -> &mut Settings { Settings::set_renewal_grace(this, grace) }
        fn set_renewal(this: &mut Settings, renewal: RenewalSettings) -> &mut Settings { Settings::set_renewal(this, renewal) }
        fn set_sessions(this: &mut Settings, sessions: SessionsConfig) -> &mut Settings { Settings::set_sessions(this, sessions) }
        fn set_rebalance(this: &mut Settings, rebalance: Option<bool>) -> &mut Settings { Settings::set_rebalance(this, rebalance) }
        fn set_agent_rebalance(this: &mut Settings, rebalance: bool) -> &mut Settings { Settings::set_agent_rebalance(this, rebalance) }
        fn implements(this: Settings) -> impl Clone + Debug + From<AgentConfig> + From<NodeConfig> + From<ProxyConfig> + Send + Sync + Unpin { this }
    };
}

mod node_config_model {
    use super::*;

    const _: () = { // NodeConfig
        fn common_mut(this: &mut NodeConfig) -> &mut CommonConfig { NodeConfig::common_mut(this) }
    };
}

mod node_net {
    use super::*;

    const _: () = { // FlowSocket
        #[derive(Debug)]
        struct Required;
        impl FlowSocket for Required {
            fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<std::io::Result<(Bytes, UdpPath)>> { unimplemented!() }
            fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> std::io::Result<()> { unimplemented!() }
            fn local_addr(&self) -> SocketAddr { unimplemented!() }
        }
        fn object(this: &dyn FlowSocket) {}
    };
    const _: () = { // Network
        #[derive(Debug)]
        struct Provided;
        impl Network for Provided {
            fn bind_udp(&self, address: SocketAddr, shards: u16) -> std::io::Result<UdpBinding> { unimplemented!() }
            fn datagram_bytes_max(&self, remote: SocketAddr) -> Option<u16> { unimplemented!() }
            fn quic_runtime(&self) -> Arc<dyn Runtime> { unimplemented!() }
            fn listen(&self, address: SocketAddr) -> std::io::Result<Box<dyn Listener>> { unimplemented!() }
            fn listen_unix(&self, path: &Path) -> std::io::Result<Box<dyn Listener>> { unimplemented!() }
            fn connect(&self, address: SocketAddr) -> BoxFuture<'_, std::io::Result<Box<dyn Socket>>> { unimplemented!() }
            fn connect_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, std::io::Result<Box<dyn Socket>>> { unimplemented!() }
            fn listen_flows(&self, address: SocketAddr) -> std::io::Result<Arc<dyn FlowSocket>> { unimplemented!() }
            fn connect_flow(&self, address: SocketAddr) -> std::io::Result<Box<dyn FlowSocket>> { unimplemented!() }
            fn resolve<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, std::io::Result<Vec<SocketAddr>>> { unimplemented!() }
        }
    };
    const _: () = { // Socket
        #[derive(Debug)]
        struct Provided<T>(T);
        impl<T> Socket for Provided<T> where Self: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin + 'static {
            fn set_reset_on_close(&self, reset: bool) { unimplemented!() }
            fn peer_addr(&self) -> Option<SocketAddr> { unimplemented!() }
            fn wrapped(&self) -> Option<&dyn Socket> { unimplemented!() }
            fn local_addr(&self) -> Option<SocketAddr> { unimplemented!() }
            fn broken(&self) -> BoxFuture<'static, ()> { unimplemented!() }
            fn sent(&self) -> BoxFuture<'static, ()> { unimplemented!() }
            fn tune_for_quic(&self) { unimplemented!() }
            fn limit_unsent_bytes(&self) { unimplemented!() }
            fn rehome(self: Box<Self>) -> std::io::Result<Box<dyn Socket>> { unimplemented!() }
        }
    };
    const _: () = { // UdpPath
        fields!(UdpPath { remote: SocketAddr, local: SocketAddr });
        fn implements(this: UdpPath) -> impl Clone + Copy + Debug + Eq + Ord + PartialEq + PartialOrd + Send + Sync + Unpin { this }
    };
}

mod node_proxy {
    use super::*;

    const _: () = { // AgentConnection
        fields!(AgentConnection { id: u64, agent: AgentName, proxy: Option<NodeName>, instance: [u8; 16], version: String, remote: SocketAddr,
            since: Instant; .. });
        fn transport(this: &AgentConnection) -> PacketTransport { AgentConnection::transport(this) }
        fn streams(this: &AgentConnection) -> usize { AgentConnection::streams(this) }
        fn is_leaving(this: &AgentConnection) -> bool { AgentConnection::is_leaving(this) }
        fn services(this: &AgentConnection) -> Vec<Service> { AgentConnection::services(this) }
        fn connections(this: &AgentConnection) -> Option<(u32, u32)> { AgentConnection::connections(this) }
        fn implements(this: AgentConnection) -> impl Debug + Send + Sync + Unpin { this }
    };
    const _: () = { // DisconnectReason
        variants!(DisconnectReason { Left, Drained, IdleTimeout, ClosedByAgent, Reset, ProtocolError, TransportError, Untrusted, Kicked });
        constant!(DisconnectReason::ALL: [DisconnectReason; 9]);
        fn as_str(this: DisconnectReason) -> &'static str { DisconnectReason::as_str(this) }
        fn implements(this: DisconnectReason) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // Proxy
        async fn from_settings(settings: Settings, parts: ProxyParts) -> Result<Proxy, RoleStartError<node::proxy::StartError>> {
            send(Proxy::from_settings(settings, parts)).await }
        fn agent_connections(this: &Proxy) -> Vec<Arc<AgentConnection>> { Proxy::agent_connections(this) }
        fn reports(this: &Proxy) -> Reports<'_> { Proxy::reports(this) }
    };
    const _: () = { // Reports
        fn status(this: &Reports<'_>) -> Status { Reports::status(this) }
        fn peers(this: &Reports<'_>) -> Vec<Peer> { Reports::peers(this) }
        fn route(this: &Reports<'_>, agent: &AgentName) -> Route { Reports::route(this, agent) }
        fn agents(this: &Reports<'_>, query: &AgentsQuery) -> Result<Agents, InvalidQuery> { Reports::agents(this, query) }
        fn implements<'a>(this: Reports<'a>) -> impl Clone + Copy + Debug + Send + Sync + Unpin { this }
    };
}

mod node_user {
    use super::*;

    const _: () = { // OtherIdentity
        fields!(OtherIdentity { was: Identity, is: Identity; .. });
        fn implements(this: OtherIdentity) -> impl Debug + Display + std::error::Error + Send + Sync + Unpin { this }
    };
    const _: () = { // ReplaceReason
        variants!(ReplaceReason { Isolated, NewCertificate, CannotResume; _ });
        fn implements(this: ReplaceReason) -> impl Clone + Copy + Debug + Eq + PartialEq + Send + Sync + Unpin { this }
    };
    const _: () = { // TransportEvent
        variants!(TransportEvent { Selected(PacketTransport), ReturnedToUdp { proxy: NodeName, remote: SocketAddr }, Replaced { from: NodeName,
            proxy: NodeName, remote: SocketAddr, transport: PacketTransport, why: ReplaceReason; .. }, Paused { why: String, timeout: Duration; .. },
            PauseEnded { after: Duration, resumed: u64, reset: u64, why: Option<String>; .. }; _ });
    };
    const _: () = { // UserClient
        fn start_with_transport(config: UserConfig, transport: TransportSettings, parts: UserParts, on_transport: OnTransport) -> Result<UserClient,
            node::user::StartError> { UserClient::start_with_transport(config, transport, parts, on_transport) }
        fn set_resume_timeout(this: &UserClient, timeout: Duration) { UserClient::set_resume_timeout(this, timeout) }
    };
    const _: () = { // UserDialer
        fn set_credentials(this: &UserDialer, credentials: &Credentials) -> Result<(), Box<OtherIdentity>> { UserDialer::set_credentials(this,
            credentials) }
    };
}
