//! The types of `/api/v1/acme`.

use serde::{Deserialize, Serialize};

/// The body of `POST /api/v1/acme/retry`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AcmeRetryRequest {
    /// The names of sites. Without any, all sites whose certificate this proxy lacks or could not renew.
    #[serde(default)]
    pub sites: Vec<String>,
}

/// The response to `POST /api/v1/acme/retry`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcmeRetry {
    /// The name of the proxy.
    pub proxy: String,
    /// The results, sorted by site.
    pub orders: Vec<AcmeOrder>,
}

/// The result of a retry for one site.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AcmeOrder {
    /// The name of the site.
    pub site: String,
    /// The state of its order.
    #[serde(flatten)]
    pub state: AcmeOrderState,
}

/// The state of an order after a retry.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum AcmeOrderState {
    /// The site has a certificate that is not due for renewal.
    Valid,
    /// The order continues after the response.
    Pending,
    /// The order has failed again.
    Failed {
        /// The cause.
        error: String,
        /// When the proxy tries again, in RFC 3339.
        next_order: String,
    },
}
