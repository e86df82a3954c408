//! The authentication of ingresses, sites and the admin listener.
//!
//! An `auth` table becomes an [`IngressAuth`] in two steps, between which its ingress checks that the method fits:
//!
//! | file | step |
//! |---|---|
//! | `table.rs` | declares the keys, and finds the one method that they name |
//! | `files.rs` | loads the tokens or the authorities of that method |
//!
//! `node_certificates.rs` warns of authorities that admit more clients than they appear to.

pub(crate) mod files;
pub(super) mod node_certificates;
pub(super) mod table;

use std::sync::Arc;

use super::authorities::Authorities;
use super::login::LoginService;
use super::site_auth::SsoAuth;
use crate::secret::TokenTable;

/// The authentication of an ingress, a site or the admin listener. It is cloned and compared in constant time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressAuth {
    /// Every client is accepted.
    Open,
    /// Clients must present a token.
    Tokens(Arc<TokenTable>),
    /// Clients must present a certificate of one of these authorities. A listener without TLS accepts no client.
    ClientCa(Authorities),
    /// Only certificates of this cluster's users. A listener without TLS must accept no client.
    Users,
    /// A login service decides about each request. A listener that cannot query it must accept no client.
    Login(Arc<LoginService>),
    /// People who have logged in with single sign-on. Only a site can have it.
    Sso(Arc<SsoAuth>),
}

impl IngressAuth {
    pub fn sso(&self) -> Option<&SsoAuth> {
        match self {
            Self::Sso(sso) => Some(sso),
            Self::Open | Self::Tokens(_) | Self::ClientCa(_) | Self::Users | Self::Login(_) => None,
        }
    }

    /// The tokens that are accepted, alone or beside logins.
    pub fn tokens(&self) -> Option<&Arc<TokenTable>> {
        match self {
            Self::Tokens(tokens) => Some(tokens),
            Self::Sso(sso) => sso.tokens.as_ref(),
            Self::Open | Self::ClientCa(_) | Self::Users | Self::Login(_) => None,
        }
    }

    pub fn login(&self) -> Option<&Arc<LoginService>> {
        match self {
            Self::Login(service) => Some(service),
            Self::Open | Self::Tokens(_) | Self::ClientCa(_) | Self::Users | Self::Sso(_) => None,
        }
    }

    /// The key that selects the method. Peers compare these texts.
    pub(crate) fn method(&self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Tokens(_) => "tokens_file",
            Self::ClientCa(_) => "client_ca",
            Self::Users => "users",
            Self::Login(_) => "forward_auth",
            Self::Sso(_) => "sso",
        }
    }
}
