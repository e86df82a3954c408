//! The items that version 0.5.0 added to `node`.

use std::error::Error;
use std::fmt::{Debug, Display};
use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use http::Uri;
use hyper_util::client::legacy::connect::Connection;
use hyper_util::rt::TokioIo;
use mesh_proto::name::{InvalidName, ServiceName};
use mesh_proto::principal::Principal;
use mesh_proto::{InvalidTarget, Target};
use node::admin_api::{Expiry, FleetAgent, Status};
use node::agent::{Agent, Caller, DialerError, ListenError, Listener, ServiceStream};
use node::config::Settings;
use node::net::BoxFuture;
use node::proxy::Proxy;
use node::proxy::router::DialError;
use node::{Connector, ConnectorError, ConnectorStream};
use tokio::io::{AsyncRead, AsyncWrite};
use crate::released::send;

mod node_root {
    use super::*;

    same_types!(node = node::agent: Agent);
    same_types!(node = node::proxy: Proxy);
    const _: () = { // Connector
        fn enforce_http(this: Connector, is_enforced: bool) -> Connector { Connector::enforce_http(this, is_enforced) }
        fn target(this: Connector, target: Target) -> Connector { Connector::target(this, target) }
        fn implements(this: Connector) -> impl
            Clone + Debug + From<node::agent::Dialer> + From<node::proxy::Dialer> + Send + Sync + Unpin +
            tower::Service<Uri, Response = TokioIo<ConnectorStream>, Error = ConnectorError,
                Future = BoxFuture<'static, Result<TokioIo<ConnectorStream>, ConnectorError>>> { this }
    };
    const _: () = { // ConnectorError
        variants!(ConnectorError { Scheme, Target(InvalidTarget), Proxy(DialError), Agent(DialerError); _ });
        fn implements(this: ConnectorError) -> impl
            Debug + Display + Error + From<DialError> + From<DialerError> + From<InvalidTarget> + Send + Sync + Unpin { this }
    };
    const _: () = { // ConnectorStream
        fn implements(this: ConnectorStream) -> impl AsyncRead + AsyncWrite + Connection + Debug + Send + Unpin { this }
    };
}

mod node_admin_api {
    use super::*;

    const _: () = { // Agent
        fields!(node::admin_api::Agent { problems: Vec<String>, last_seen: Option<String>, last_certificate: Option<Expiry>; .. });
    };
    const _: () = { // FleetAgent
        fields!(FleetAgent { last_seen: Option<String>, problems: Vec<String>; .. });
    };
    const _: () = { // Status
        fields!(Status { config_loads: Option<u64>; .. });
    };
}

mod node_agent {
    use super::*;

    const _: () = { // Agent
        fn listen(this: &Agent, name: &str) -> Result<Listener, ListenError> { Agent::listen(this, name) }
    };
    const _: () = { // Caller
        fields!(Caller { principal: Principal; .. });
        fn implements(this: Caller) -> impl
            Clone + Debug + Send + Sync + Unpin + for<'a> Connected<IncomingStream<'a, Listener>> { this }
    };
    const _: () = { // ListenError
        variants!(ListenError { Name(InvalidName), InUse(ServiceName), TooMany; _ });
        fn implements(this: ListenError) -> impl Debug + Display + Error + From<InvalidName> + Send + Sync + Unpin { this }
    };
    const _: () = { // Listener
        async fn accept(this: &mut Listener) -> Option<(ServiceStream, Caller)> { send(Listener::accept(this)).await }
        fn implements(this: Listener) -> impl
            Debug + Send + Sync + Unpin + axum::serve::Listener<Io = ServiceStream, Addr = Caller> { this }
    };
    const _: () = { // ServiceStream
        fn implements(this: ServiceStream) -> impl AsyncRead + AsyncWrite + Debug + Send + Unpin { this }
    };
}

mod node_config {
    use super::*;

    const _: () = { // Settings
        fn set_end_revoked(this: &mut Settings, ends: bool) -> &mut Settings { Settings::set_end_revoked(this, ends) }
    };
}

mod node_proxy {
    use super::*;

    const _: () = { // Proxy
        async fn wait_for(this: &Proxy, agent: &str) -> Result<(), InvalidName> { send(Proxy::wait_for(this, agent)).await }
    };
}
