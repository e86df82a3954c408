//! The public structs of a node's configuration.
//!
//! An application that embeds a node builds them in code, starting from `new`, which sets every documented
//! default, and converts them into [`Settings`](super::Settings).

pub use super::sections::admin::{AdminConfig, AdminListen, MetricsConfig};
pub use super::sections::agent::ServiceConfig;
pub use super::sections::auth::IngressAuth;
pub use super::sections::ingress_tls::IngressTls;
pub use super::sections::log::{LogConfig, LogFormat};
pub use super::sections::proxy::DuplicateNames;
pub use super::sections::quic::{Congestion, QuicConfig};
pub use super::sections::trust::TrustConfig;
pub use crate::compat::{
    AgentConfig, CommonConfig, IngressConfig, IngressKind, NodeConfig, ProxyConfig,
};
