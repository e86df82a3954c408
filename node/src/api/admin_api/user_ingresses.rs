//! The types of `/api/v1/user-ingresses`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An `http` ingress with `auth.users`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct UserIngress {
    /// The port on which it listens.
    pub(crate) port: u16,
    /// Its `public_url`, without a final slash.
    pub(crate) public_url: Option<String>,
    /// Whether it presents the proxy's own certificate, because it has no `tls`.
    pub(crate) has_proxy_certificate: bool,
}
