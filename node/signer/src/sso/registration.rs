//! The mesh's two clients at the provider.
//!
//! Proxies see the codes of logins at sites. The route of a request therefore selects the client, and the provider and
//! the check of the token's audience both reject a code of the other one.

use mesh_config::{SecretFile, SsoKeys};

/// What the codes of a client yield.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientKind {
    /// The certificates of `mesh login`.
    Native,
    /// Tickets for sites.
    Web,
}

/// The mesh's registration at a provider.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Registration<'a> {
    pub(super) issuer: &'a str,
    pub(super) id: &'a str,
    pub(super) secret: Option<&'a SecretFile>,
}

impl ClientKind {
    /// Returns `None` if this client is not configured.
    pub(super) fn registration(self, keys: &SsoKeys) -> Option<Registration<'_>> {
        let issuer = keys.issuer.as_deref()?;
        Some(match self {
            Self::Native => Registration {
                issuer,
                id: keys.client_id.as_deref()?,
                secret: keys.client_secret_file.as_ref(),
            },
            Self::Web => Registration {
                issuer: keys.web_issuer.as_deref().unwrap_or(issuer),
                id: keys.web_client_id.as_deref()?,
                secret: keys.web_client_secret_file.as_ref(),
            },
        })
    }
}
