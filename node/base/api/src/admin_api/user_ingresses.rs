//! The types of `/api/v1/user-ingresses`.

use serde::{Deserialize, Serialize};

/// An `http` ingress with `auth.users`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserIngress {
    /// The port on which it listens.
    pub port: u16,
    /// Its `public_url`, without a final slash.
    pub public_url: Option<String>,
    /// Whether it presents the proxy's own certificate, because it has no `tls`.
    pub has_proxy_certificate: bool,
}
